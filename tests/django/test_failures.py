"""Failures show in the admin and in Sentry."""

from __future__ import annotations

import json

from tests.cluster.harness import Member, free_port
from tests.django.conftest import Project
from tests.waiting import wait_until


def test_the_admin(new_project: Project, alone: Member) -> None:
    project = new_project
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    project.variables = {"ADMIN": ""}
    project.migrate()
    worker = project.worker("default")
    project.call("staff.look_retry_and_cancel")
    project.call("staff.act_on_a_replaced_call")
    worker.terminate()
    worker.wait(30)
    alone.kill()
    project.call("staff.look_during_an_outage")


def test_sentry_gets_each_failure_once(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 2}
    sentry = {"SENTRY": f"http://key@127.0.0.1:{free_port()}/1"}
    lost = project.enqueue("be_patient")
    doomed = project.worker("--ttl=2")
    project.reach(lost, "RUNNING")
    doomed.kill()
    worker = project.worker("--time-limit=1", **sentry)
    tasks = ("fail_with", "a mistake"), ("crash",), ("wait_for", "ever"), ("unstorable", "type")
    for task_id in [project.enqueue(*each) for each in tasks]:
        project.reach(task_id, "FAILED")
    project.reach(project.enqueue("echo", "fine"), "SUCCESSFUL")
    file = project.home / "events"
    wait_until("they arrive", lambda: file.exists() and len(file.read_text().splitlines()) >= 8)
    worker.terminate()
    worker.wait(30)
    events = [json.loads(line) for line in file.read_text().splitlines()]
    assert sorted(event["transaction"] for event in events) == [
        *("shop.be_patient", "shop.crash", "shop.crash", "shop.fail_with", "shop.fail_with"),
        *("shop.unstorable", "shop.wait_for", "shop.wait_for"),
    ]
    mistake = next(event for event in events if event["tags"]["task"] == "shop.fail_with")
    (exception,) = mistake["exception"]["values"]
    assert (exception["type"], exception["value"]) == ("OSError", "a mistake")
    assert exception["stacktrace"]["frames"][-1]["function"] == "fail_with"
