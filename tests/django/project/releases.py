"""What another release of the site does with stored tasks, for test_life.py and test_policy.py."""

from datetime import timedelta
from unittest import TestCase

import shop
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from shop import echo, reach, reindex, wait_for_once

from esker.django.framework import task_backends
from esker.django.options import Options


def read_the_result_of_a_deleted_task(task_id):
    result = task_backends["default"].get_result(task_id)
    result.refresh()
    assert (result.task.module_path, result.task.name) == ("shop.novelty", "novelty")
    assert (result.status, result.return_value) == ("SUCCESSFUL", "new")


def enqueue_mail():
    print(echo.using(queue_name="mail").enqueue("mail").id)


def share_a_key():
    first, other = reindex.enqueue(1), reindex.enqueue(2)
    with transaction.atomic():
        again = reindex.enqueue(number=1, reason="another")
    assert len({first.id, other.id, again.id}) == 3
    assert reindex.get_backend().client.queue("tasks/default.default").count() == 2
    print(again.id)


def reuse_a_key():
    with transaction.atomic():
        result = reindex.enqueue(1)
        result.refresh()
        assert result.status == "READY"
    assert reach(result, "SUCCESSFUL").return_value == 1


def follow_a_running_task():
    reach(wait_for_once.enqueue("go"), "RUNNING")
    for _ in range(3):
        wait_for_once.enqueue("go")


def write_schedules_as_for_celery():
    def options(**entry):
        schedules = {"poll": {"task": "shop.echo", **entry}}
        return Options.of("default", {"DIRECTORY": "kv", "SCHEDULES": schedules})

    assert options(every=timedelta(minutes=1)).schedules["poll"].every == 60
    for mistake in {"schedule": 60}, {"every": "60"}:
        with TestCase().assertRaisesRegex(ImproperlyConfigured, "'poll'"):
            options(**mistake)


def enqueue_what_the_worker_lacks():
    result = shop.novelty.enqueue()
    while not result.errors:
        result.refresh()
    assert not result.is_finished
    print(result.id)
