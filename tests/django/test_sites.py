"""A task runs only against the database that has enqueued it."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

import esker
from tests.cluster.harness import Member
from tests.django.conftest import Project
from tests.waiting import wait_until

SITE_TESTS = Path(__file__).with_name("project") / "site_tests.py"


@pytest.mark.parametrize("runner", ["django", "pytest"])
def test_a_sites_tests_stay_out_of_the_queue(project: Project, runner: str) -> None:
    project.worker()
    elsewhere = {"NOTES": "notes of the tests"}
    if runner == "django":
        runs = [
            project.manage("test", name, **elsewhere) for name in ("site_tests", "site_tests.Plain")
        ]
    else:
        own = "--config-file=/dev/null", "--noconftest", "-p", "no:cacheprovider"
        runs = [project.run("-m", "pytest", *own, str(SITE_TESTS), **elsewhere)]
    assert not any(done.returncode for done in runs), [done.stdout + done.stderr for done in runs]
    # The worker sweeps the oldest rows first, so it would have taken those of the tests by then.
    project.call("commits.other_code_raises")
    project.wait_for_note("echo after a callback")
    assert len(project.notes()) == 3


def test_a_second_site_is_refused(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    first = project.enqueue("echo", "first")

    def database(path: str) -> dict[str, str]:
        (project.home / path).parent.mkdir(exist_ok=True)
        return {"DATABASE": json.dumps({"NAME": str(project.home / path)})}

    namesake, copy, moved = map(database, ("second/default.db", "staging.db", "moved/default.db"))
    project.migrate(**namesake)
    for path in ("staging.db", "moved/default.db"):
        shutil.copy(project.home / "default.db", project.home / path)
    unmigrated = database("unmigrated/default.db")
    for other in (namesake, copy, unmigrated):
        worker = project.manage("esker_worker", **other)
        advice = "manage.py migrate` first" if other is unmigrated else "--adopt"
        assert worker.returncode == 1 and advice in worker.stderr
        site = project.run("-m", "drive", "enqueue", "echo", "second", **other)
        assert site.returncode == 1 and "--adopt" in site.stderr
    with esker.connect_blocking(alone.client_url) as kv:
        assert [job.id for job in kv.queue("tasks/default.default").list()] == [first]

    worker = project.worker(**moved)
    project.reach(first, "SUCCESSFUL")
    worker.terminate()
    worker.wait(30)
    project.enqueue("echo", "adopted")
    project.worker("--adopt", **namesake)
    project.wait_for_note("echo adopted")
    assert project.manage("esker_worker").returncode == 1

    project.options["CLIENT"] = {"namespace": "staging/"}
    project.variables = copy
    project.worker()
    project.reach(project.enqueue("take_a_lock"), "SUCCESSFUL")


def test_sites_with_one_database_keep_their_own_tasks(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "CLIENT": {"namespace": "a/"}}
    project.run("-m", "drive", "call", "commits.die_after_the_commit")
    project.options["CLIENT"] = {"namespace": "b/"}
    project.call("commits.other_code_raises")
    project.worker()
    project.wait_for_note("echo after a callback")
    project.options["CLIENT"] = {"namespace": "a/"}
    project.worker(NOTES="notes of a")
    wait_until("its own worker runs it", (project.home / "notes of a").exists)
    assert "echo not put" not in project.notes()
