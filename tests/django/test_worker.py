"""What the worker adds to the client's pool, which `tests/cluster/client/recipes` covers."""

from __future__ import annotations

import signal

import esker
from tests.cluster.harness import Member
from tests.django.conftest import Project
from tests.waiting import wait_until


def test_time_limits_and_removal(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    project.worker("--time-limit=1", SIGNALS="")
    plain, coroutine = project.enqueue("wait_for", "ever"), project.enqueue("hang")
    patient, waiting = project.enqueue("be_patient"), project.enqueue("next_year")
    for task_id, place in ((plain, "wait_for"), (coroutine, "hang")):
        ((kind, traceback),) = project.reach(task_id, "FAILED")["errors"]
        assert kind == "TimeLimitExceeded" and f"in {place}" in traceback
    assert "cleaned up" in project.notes()
    project.reach(patient, "RUNNING")
    later = project.reach(waiting, "SUCCESSFUL")["value"]
    with esker.connect_blocking(alone.client_url) as kv:
        assert all(map(kv.queue("tasks/default.default").remove, [patient, later]))
    ((kind, traceback),) = project.reach(patient, "FAILED")["errors"]
    assert kind == "JobRemoved" and "in be_patient" in traceback
    assert project.reach(later, "FAILED")["attempts"] == 0
    project.wait_for_note("task_finished FAILED ChildFailed", 3)


def test_a_task_that_kills_its_process_fails_alone(project: Project) -> None:
    project.options = {"MAX_ATTEMPTS": 1}
    project.worker()
    neighbor = project.enqueue("wait_for", "go")
    ((kind, _),) = project.reach(project.enqueue("crash"), "FAILED")["errors"]
    (project.home / "go").touch()
    assert (kind, project.reach(neighbor, "SUCCESSFUL")["attempts"]) == ("ChildProcessError", 1)


def test_a_task_starts_with_the_sites_defaults(project: Project) -> None:
    project.worker("--concurrency=1", "--max-tasks=2")
    ids = [project.enqueue("localize") for _ in range(3)]
    first, second, third = (project.reach(each, "SUCCESSFUL")["value"] for each in ids)
    assert first == second and first[1:] == third[1:] == ["en-us", "Europe/Berlin"]
    assert first[0] != third[0]


def test_only_a_second_interrupt_ends_the_drain(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    worker = project.worker("--drain=600")
    quick, slow = project.enqueue("wait_for", "a"), project.enqueue("wait_for", "b")
    project.reach(slow, "RUNNING")
    for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGINT, signal.SIGTERM):
        worker.send_signal(number)
    project.reach(slow, "RUNNING")
    (project.home / "a").touch()
    project.reach(quick, "SUCCESSFUL")
    worker.send_signal(signal.SIGINT)
    assert worker.wait(30) == 0 and project.reach(slow, "READY")["attempts"] == 0


def test_log_handlers_run_in_a_child(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    worker = project.worker(LOG_TO_DATABASE="")
    project.enqueue("fail_with", "a mistake")
    project.wait_for_note("logged ERROR OSError child")
    project.wait_for_note("logged WARNING None child")
    assert worker.poll() is None and not any("parent" in each for each in project.notes())


def test_a_log_handler_that_blocks_is_stopped(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    project.worker("--concurrency=1", LOG_TO_DATABASE="")
    project.reach(project.enqueue("fail_with", "it blocks"), "FAILED")
    project.reach(project.enqueue("echo", "next"), "SUCCESSFUL")


def test_failed_tasks_expire(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1, "FAILURE_TTL": 2}
    project.enqueue("fail_with", "a mistake")
    project.worker()
    with esker.connect_blocking(alone.client_url) as kv:
        queue = kv.queue("tasks/default.default")
        wait_until("it is dead", lambda: queue.stats().dead)
        wait_until("it is gone", lambda: not kv.count("tasks/default.default/p", prefix=True))


def test_a_result_is_found_if_queues_are_not_listed(project: Project) -> None:
    project.variables = {"QUEUES": ""}
    task_id = project.enqueue("echo", "a")
    project.reach(task_id, "READY")
    project.worker("default")
    assert project.reach(task_id, "SUCCESSFUL")["value"] == "a"
