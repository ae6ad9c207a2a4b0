"""Deploys, crashes, schedules and web servers."""

from __future__ import annotations

import json
import re
import subprocess
from contextlib import suppress
from urllib.request import urlopen

import pytest

import esker
from esker.client import rpcs
from esker.protocol.messages import LeaseTimeToLiveRequest
from tests.cluster.harness import ROOT, Member, free_port
from tests.django.conftest import Project
from tests.docs.pages import steps
from tests.waiting import Overdue, wait_until


def test_other_commands_start_no_member_and_report_mistakes(project: Project) -> None:
    project.options = {"SCHEDULES": {"nightly": {"task": "shop.crash", "cron": "0 3 * * *"}}}
    assert project.run("-m", "django", "migrate").returncode == 0
    assert not (project.home / "kv").exists()
    for options, word in (
        ({"SCHEDULES": {"nightly": {"task": "os.getpid", "every": 1}}}, "esker.E001"),
        ({"SCHEDULES": {"nightly": {"task": "shop.echo", "cron": "0 25 * * *"}}}, "0 25"),
        ({"SCHEDULES": {"nightly": {"task": "shop.echo", "every": 1}}}, "'value'"),
        ({"RESULT_TLL": 1}, "RESULT_TLL"),
    ):
        project.options = options
        done = project.run("-m", "django", "check")
        assert done.returncode and word in done.stderr


def test_a_task_waits_for_a_worker_that_knows_it(project: Project) -> None:
    old = project.worker(OLD_RELEASE="")
    result_id = project.call("releases.enqueue_what_the_worker_lacks")
    old.terminate()
    project.worker()
    project.reach(result_id, "SUCCESSFUL")


def test_tasks_outlive_their_code_and_their_queue(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    old = project.worker("default")
    project.reach(deleted := project.enqueue("novelty"), "SUCCESSFUL")
    old.terminate()
    waiting = project.call("releases.enqueue_mail")
    project.variables = {"OLD_RELEASE": "", "QUEUES": "default email"}
    project.call("releases.read_the_result_of_a_deleted_task", deleted)
    project.reach(waiting, "READY")
    project.worker("mail")
    assert project.reach(waiting, "SUCCESSFUL")["value"] == "mail"


def test_expired_tasks_leave_no_leases(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "RESULT_TTL": 1}
    worker = project.worker()
    project.enqueue("next_year")
    project.enqueue("echo", "a")
    project.wait_for_note("echo a")
    with esker.connect_blocking(alone.client_url) as kv:
        queue = kv.queue("tasks/default.default")
        wait_until("one is deferred", lambda: queue.stats()[:3] == (0, 1, 0))
        queue.remove(next(queue.list()).id)
    worker.terminate()
    assert worker.wait(30) == 0
    with esker.connect_blocking(alone.client_url) as kv:

        def longest() -> int:
            ids = [each.ID for each in kv.call(rpcs.LEASE_LEASES).leases]
            asked = (kv.call(rpcs.LEASE_TIME_TO_LIVE, LeaseTimeToLiveRequest(each)) for each in ids)
            return max((each.grantedTTL for each in asked), default=0)

        # A child does not revoke the lease of its receipts, which lasts for three minutes.
        assert longest() <= 180
        wait_until("the results expire", lambda: not kv.count("tasks/default.", prefix=True))


def test_the_health_file_follows_the_cluster(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    project.worker("--concurrency=1", f"--health-file={(file := project.home / 'alive')}")
    project.reach(project.enqueue("wait_for", "ever"), "RUNNING")
    file.unlink(missing_ok=True)
    wait_until("a busy worker is healthy", file.exists)
    alone.kill()
    file.unlink()
    with pytest.raises(Overdue):
        wait_until("it is touched during an outage", file.exists, 7)
    alone.start()
    wait_until("it is healthy again", file.exists)


def test_sigterm_lets_tasks_finish_and_gives_back_the_rest(project: Project) -> None:
    project.options = {"MAX_ATTEMPTS": 1}
    worker = project.worker("--drain=2")
    quick, slow = (project.enqueue("wait_for", name) for name in "ab")
    project.wait_for_note("waiting a")
    project.wait_for_note("waiting b")
    worker.terminate()
    (project.home / "a").touch()
    assert worker.wait(30) == 0
    assert project.call("results.print_statuses", quick, slow) == "SUCCESSFUL READY"
    (project.home / "b").touch()
    project.worker()
    project.reach(slow, "SUCCESSFUL")


def test_the_task_of_a_dead_worker_does_not_stay_running(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "MAX_ATTEMPTS": 1}
    task_id = project.enqueue("wait_for", "ever")
    for attempt in (1, 2):  # The first loss never makes it a dead letter.
        worker = project.worker("--ttl=2")
        project.wait_for_note("waiting ever", attempt)
        worker.kill()
        assert project.reach(task_id, "READY")["attempts"] == attempt
    project.worker()
    result = project.reach(task_id, "FAILED")
    assert (result["attempts"], [kind for kind, _ in result["errors"]]) == (2, ["JobLost"] * 2)
    assert project.notes() == ["waiting ever"] * 2


def test_a_worker_stops_during_an_outage(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    worker = project.worker()
    project.enqueue("wait_for", "a")
    project.wait_for_note("waiting a")
    alone.kill()
    (project.home / "a").touch()
    worker.terminate()
    assert worker.wait(40) == 0


def test_two_workers_enqueue_a_periodic_task_once(project: Project) -> None:
    schedule = {"task": "shop.echo", "every": 1, "args": ["tick"]}
    project.options = {"SCHEDULES": {"often": schedule}}
    project.worker()
    project.worker()
    project.wait_for_note("echo tick", 4)
    with esker.connect_blocking(str(project.home / "kv")) as kv:
        prefix = b"tasks/default.default/result:"
        ids = [pair.key.removeprefix(prefix).decode() for pair in kv.range(prefix, prefix=True)]
        jobs = map(kv.queue("tasks/default.default").get, ids)
        seconds = sorted(json.loads(job.value)["enqueued_at"] for job in jobs)
    assert seconds[-1] - seconds[0] > len(seconds) - 2.5


@pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["plain", "preload"])
def test_gunicorn(project: Project, preload: list[str]) -> None:
    address = f"127.0.0.1:{free_port()}"
    options = "--workers=2", "--max-requests=3", f"--bind={address}", *preload
    project.start("gunicorn", *options, "web", ENQUEUE_AT_IMPORT="", HOME=str(project.home))

    def get(path: str) -> str:
        with suppress(OSError), urlopen(f"http://{address}/{path}", timeout=30) as response:
            return response.read().decode()
        return ""

    wait_until("gunicorn serves", lambda: get("put/first"))
    ids = [get(f"put/{number}") for number in range(8)]
    project.worker()
    wait_until("all are done", lambda: all(get(f"get/{each}") == "SUCCESSFUL" for each in ids))
    assert [project.notes().count(f"echo {number}") for number in range(8)] == [1] * 8


def test_the_first_example_of_the_manual(new_project: Project) -> None:
    project, page = new_project, ROOT / "docs/django.md"
    setting, tasks, *_ = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    if project.run("-c", "import django.tasks").returncode:
        tasks = tasks.replace("django.tasks", "django_tasks")
    command = [project.python, "-m", "django", "startproject", "mysite", "."]
    subprocess.run(command, cwd=project.home, check=True)
    with (project.home / "mysite/settings.py").open("a") as file:
        file.write(setting.replace("/var/lib/mysite", str(project.home)))
    (project.home / "mysite/tasks.py").write_text(tasks)
    project.variables = {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
    (step,) = steps(page, "tests/django/test_life.py")
    migrate, worker = (line.split()[2:] for line in step.text.splitlines())
    assert project.manage(*migrate).returncode == 0
    project.start("django", *worker)
    code = (
        "from mysite.tasks import send_receipt; result = send_receipt.enqueue(17)\n"
        "while not result.is_finished: result.refresh()\n"
        "print(result.status)"
    )
    assert "SUCCESSFUL" in project.manage("shell", "-c", code).stdout
