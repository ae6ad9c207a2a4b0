"""A task's own rules, and those of a schedule."""

from __future__ import annotations

from pathlib import Path

import esker
from esker.client import BlockingClient, read_schedule
from tests.cluster.harness import Member
from tests.django.conftest import Project
from tests.waiting import wait_until


def wait_for_ticks(kv: BlockingClient, name: str, count: int) -> None:
    seen = set()

    def has_seen_enough() -> bool:
        pair = kv.get(f"tasks/default/schedules/{name}.ticks/{name}")
        seen.add(pair and read_schedule(pair).last)
        return len(seen - {None}) > count

    wait_until(f"{count} ticks of {name}", has_seen_enough)


def test_a_task_decides_about_its_retries(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    project.worker(LOG_TO_DATABASE="")
    patient, impatient = (project.enqueue("ask_for_a_retry", each) for each in ("5000", "0"))
    assert [kind for kind, _ in project.reach(impatient, "FAILED")["errors"]] == ["Retry"] * 3
    ((kind, traceback),) = project.reach(project.enqueue("give_up"), "FAILED")["errors"]
    assert kind == "DoNotRetry" and "no such customer" in traceback
    with esker.connect_blocking(alone.client_url) as kv:
        job = kv.queue("tasks/default.default").get(patient)
    assert job.attempts == 1 and 5000 <= (job.time - job.history[0].started).total_seconds() < 5100
    # The last failure of each is logged by the backend, and by Django.
    project.wait_for_note("logged ERROR DoNotRetry child", 2)
    assert project.notes().count("logged ERROR Retry child") == 2


def test_lost_workers_count_against_a_tasks_own_limit(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    task_id = project.enqueue("charge")
    for attempt in (1, 2):
        worker = project.worker("--ttl=2")
        project.wait_for_note("charging", attempt)
        worker.kill()
    project.worker()
    project.reach(task_id, "FAILED")
    assert project.notes() == ["charging"] * 2


def test_lost_workers_leave_a_task_its_higher_limit(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    project.enqueue("export")
    for attempt in (1, 2, 3):
        worker = project.worker("--ttl=2")
        project.wait_for_note("exporting", attempt)
        worker.kill()


def test_a_retry_ends_the_processes_of_its_attempt(project: Project) -> None:
    project.worker()
    project.enqueue("convert")
    wait_until("it has started one", project.notes)
    wait_until("that has ended", lambda: not Path("/proc", project.notes()[0]).exists())


def test_a_key_makes_a_task_unique_while_it_waits(project: Project) -> None:
    merged = project.call("releases.share_a_key")
    project.worker("--concurrency=1")
    assert project.reach(merged, "SUCCESSFUL")["value"] == 1
    project.call("releases.reuse_a_key")
    assert project.notes() == ["reindex 1", "reindex 2", "reindex 1"]


def test_a_call_follows_a_running_task_with_its_key(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    project.worker()
    project.call("releases.follow_a_running_task")
    with esker.connect_blocking(alone.client_url) as kv:
        queue = kv.queue("tasks/default.default")
        assert queue.stats()[:3] == (0, 1, 1)
        (project.home / "go").touch()
        wait_until("both have run", lambda: not queue.count())
    assert project.notes() == ["waiting go"] * 2


def test_a_mistake_in_a_schedule_names_it(new_project: Project) -> None:
    new_project.call("releases.write_schedules_as_for_celery")


def test_periodic_tasks_do_not_overlap_or_pile_up(project: Project, alone: Member) -> None:
    schedules = {
        "slow": {"task": "shop.wait_for", "args": ["go"], "every": 0.3},
        "failing": {"task": "shop.fail_with", "args": ["down"], "every": 0.3},
        "unserved": {"task": "shop.flaky", "args": [0], "every": 0.3},
    }
    project.options = {"ENDPOINTS": [alone.client_url], "SCHEDULES": schedules}
    project.options["MAX_ATTEMPTS"] = 1000
    project.worker("default")
    with esker.connect_blocking(alone.client_url) as kv:
        default, mail = kv.queue("tasks/default.default"), kv.queue("tasks/default.mail")
        # Without the ticks, these attempts would be minutes apart.
        wait_until("ticks retry it", lambda: any(job.attempts >= 8 for job in default.list()))
        wait_for_ticks(kv, "slow", 3)
        assert (default.count(), mail.count(), project.notes()) == (2, 1, ["waiting go"])
    (project.home / "go").touch()
    project.wait_for_note("waiting go", 3)
