"""The results that release 0.4 has stored, for test_baseline.py."""

import json
from pathlib import Path

from shop import raises, reach

from esker.django.framework import TaskResultDoesNotExist, task_backends

IDS = json.loads(Path("django/ids.json").read_text())


def result(name):
    return task_backends["default"].get_result(IDS[name])


def are_whole():
    assert {name: result(name).status for name in IDS} == {
        "successful": "SUCCESSFUL",
        "failed": "FAILED",
        "running": "RUNNING",
        "retrying": "READY",
        "ready": "READY",
        "deferred": "READY",
    }
    assert result("successful").return_value == {"a": [1, None]}
    assert result("successful").finished_at.year == 2023
    assert [each.exception_class for each in result("failed").errors] == [OSError]
    assert [each.exception_class for each in result("retrying").errors] == [ConnectionError]
    assert result("ready").task.priority == 5
    assert result("deferred").task.run_after.year == 2200


def are_run():
    assert reach(result("ready"), "SUCCESSFUL").return_value == "ready"
    assert reach(result("retrying"), "SUCCESSFUL").attempts == 2
    assert reach(result("running"), "SUCCESSFUL").attempts == 2
    assert (result("deferred").status, result("failed").status) == ("READY", "FAILED")


def have_expired():
    raises(TaskResultDoesNotExist, result, "ready")
