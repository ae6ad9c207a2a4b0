"""Django's contract for a backend."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.django.conftest import Project
from tests.docs.pages import ROOT, steps


def test_results(project: Project) -> None:
    project.options = {"RESULT_TTL": 2}
    project.worker()
    project.call("results.succeed_and_expire")


@pytest.mark.parametrize("clock", [{}, {"NAIVE": ""}], ids=["aware", "naive"])
def test_priorities_delays_and_queues(project: Project, clock: dict[str, str]) -> None:
    project.variables = clock
    ids = project.call("results.enqueue_with_options").split()
    project.worker("default", "--concurrency=1")
    project.call("results.follow_their_options", *ids)
    assert project.notes() == ["echo high", "echo low", "echo later"]


def test_what_cannot_be_stored(project: Project) -> None:
    project.worker()
    project.call("results.cannot_be_stored")
    assert project.notes()[:-1] == ["unstorable type", "unstorable size"]


def test_signals_connections_and_a_dead_letter(project: Project) -> None:
    project.options = {"MAX_ATTEMPTS": 1}
    project.worker("--concurrency=1", SIGNALS="")
    result_id = project.call("results.fail_once", SIGNALS="")
    project.wait_for_note("task_finished FAILED ConnectionError")
    assert {"task_enqueued READY None", "task_started RUNNING None"} < set(project.notes())
    output = ""
    for step in steps(ROOT / "docs/django.md", "tests/django/test_tasks.py"):
        if step.kind == "run" and step.text.startswith("eskerctl"):
            script = step.text.replace("eskerctl", f"{sys.executable} -m esker.ctl")
            script = script.replace(" ID ", f" {result_id} ").replace("/var/lib/mysite", ".")
            output += subprocess.check_output(["sh", "-ec", script], cwd=project.home, text=True)
    assert "the mail server is down" in output and "retried 1" in output
    assert "shop.flaky" in output.splitlines()[1]
    project.call("results.go_on_after_an_exit", result_id)


def test_an_error_that_is_not_unicode(project: Project) -> None:
    project.options = {"MAX_ATTEMPTS": 1}
    project.worker()
    project.call("results.fail_with_a_surrogate")
