"""A site's own tests, which test_sites.py runs with `manage.py test` and with pytest-django."""

from datetime import timedelta
from unittest import TestCase as PlainTestCase

from asgiref.sync import sync_to_async
from django.core.management import CommandError, call_command
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from django.utils import timezone
from shop import echo, fail_with, flaky, next_year, reindex, take_a_lock

from esker.django.testing import run_tasks


class Usual(TestCase):
    def test_order(self):
        later = echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue("later")
        echo.enqueue("plain")
        with self.captureOnCommitCallbacks(execute=True):
            echo.using(priority=1).enqueue("urgent")
        with self.assertRaises(KeyError), transaction.atomic():
            echo.enqueue("rolled back")
            raise KeyError
        assert [each.return_value for each in run_tasks()] == ["urgent", "plain", "later"]
        later.refresh()
        assert (later.status, later.attempts, run_tasks()) == ("SUCCESSFUL", 1, [])

    def test_a_deferred_successor_needs_another_call(self):
        next_year.enqueue()
        assert [each.task.name for each in run_tasks() + run_tasks()] == ["next_year", "echo"]

    def test_an_error_is_passed_on(self):
        result = fail_with.enqueue("a mistake")
        self.assertRaises(OSError, run_tasks)
        result.refresh()
        assert result.status == "FAILED" and result.errors[0].exception_class is OSError

    def test_a_key_a_coroutine_and_a_lock(self):
        _, again = reindex.enqueue(1), reindex.enqueue(1)
        flaky.enqueue(failures=0)
        take_a_lock.enqueue()
        assert [each.return_value for each in run_tasks()] == [1, 1, "locked"]
        again.refresh()
        assert again.status == "SUCCESSFUL"

    async def test_a_coroutine_uses_the_test_s_transaction(self):
        result = echo.enqueue("from a coroutine")
        assert echo.get_result(result.id).status == "READY"
        assert [each.id for each in await sync_to_async(run_tasks)()] == [result.id]

    def test_no_worker_starts(self):
        self.assertRaises(CommandError, call_command, "esker_worker")

    def test_leave_a_task(self):
        assert echo.enqueue("left").status == "READY"


class Committing(TransactionTestCase):
    def test_only_its_own_tasks_run(self):
        echo.enqueue("outside")
        with transaction.atomic():
            echo.enqueue("inside")
        assert [each.return_value for each in run_tasks()] == ["outside", "inside"]


class WithoutDatabase(SimpleTestCase):
    def test_enqueue(self):
        assert echo.enqueue("simple").status == "READY"


class Plain(PlainTestCase):
    """On its own, this gets the real database from `manage.py test`."""

    def test_enqueue(self):
        assert echo.enqueue("from a plain test").status == "READY"
