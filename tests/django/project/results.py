"""Tasks and their results, for test_tasks.py and test_life.py."""

import asyncio
import time
from datetime import timedelta

from django.db import transaction
from django.utils import timezone
from shop import echo, fail_with, flaky, leave, query, raises, reach, unstorable

from esker.django.framework import TaskResultDoesNotExist


def succeed_and_expire():
    value = {"a": [2**70, float("inf"), None, "é"]}
    result = reach(echo.enqueue(value), "SUCCESSFUL")
    assert (result.return_value, result.args, result.attempts) == (value, [value], 1)
    assert result.enqueued_at <= result.started_at <= result.finished_at <= timezone.now()

    retried = reach(asyncio.run(flaky.aenqueue(failures=1)), "SUCCESSFUL")
    assert retried.return_value == retried.attempts == 2
    assert [each.exception_class for each in retried.errors] == [ConnectionError]
    assert retried.task.queue_name == "mail"

    with raises(TaskResultDoesNotExist):
        reach(result, "never")


def enqueue_with_options():
    later = timezone.now() + timedelta(seconds=3)
    print(echo.using(run_after=later, priority=-9).enqueue("later").id)
    print(echo.using(queue_name="mail").enqueue("mail").id)
    echo.using(priority=-1).enqueue("low")
    echo.using(priority=1).enqueue("high")


def follow_their_options(deferred, in_another_queue):
    result = reach(echo.get_result(deferred), "SUCCESSFUL")
    assert result.task.run_after <= result.started_at <= timezone.now()
    assert echo.get_result(in_another_queue).status == "READY"


def cannot_be_stored():
    with transaction.atomic():
        raises(TypeError, echo.enqueue, object())
        raises(ValueError, echo.enqueue, "x" * 300_000)
    for kind, error in ("type", TypeError), ("size", ValueError):
        result = reach(unstorable.enqueue(kind), "FAILED")
        assert [each.exception_class for each in result.errors] == [error]
    reach(echo.enqueue("x" * 260_000), "SUCCESSFUL")


def fail_once():
    print(reach(flaky.enqueue(failures=1), "FAILED").id)


def go_on_after_an_exit(retried):
    assert reach(leave.enqueue(), "FAILED").errors[0].exception_class is SystemExit
    for _ in range(2):
        assert reach(query.enqueue(), "SUCCESSFUL").return_value is False
    result = flaky.get_result(retried)
    assert result.status != "FAILED" and reach(result, "SUCCESSFUL").attempts == 2


def fail_with_a_surrogate():
    assert reach(fail_with.enqueue(chr(0xDCFF)), "FAILED").errors[0].exception_class is OSError
    queue = echo.get_backend().client.queue("tasks/default.default")
    while not (letters := list(queue.list("dead"))):
        time.sleep(0.02)
    assert "OSError" in letters[0].error


def print_statuses(*ids):
    print(*(echo.get_backend().get_result(each).status for each in ids))
