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
    project.script("""
        import asyncio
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
    """)


@pytest.mark.parametrize("clock", [{}, {"NAIVE": ""}], ids=["aware", "naive"])
def test_priorities_delays_and_queues(project: Project, clock: dict[str, str]) -> None:
    ids = project.script(
        """
        later = timezone.now() + timedelta(seconds=3)
        print(echo.using(run_after=later, priority=-9).enqueue("later").id)
        print(echo.using(queue_name="mail").enqueue("mail").id)
        echo.using(priority=-1).enqueue("low")
        echo.using(priority=1).enqueue("high")
        """,
        **clock,
    ).split()
    project.worker("default", "--concurrency=1", **clock)
    project.script(
        f"""
        result = reach(echo.get_result({ids[0]!r}), "SUCCESSFUL")
        assert result.task.run_after <= result.started_at <= timezone.now()
        assert echo.get_result({ids[1]!r}).status == "READY"
        """,
        **clock,
    )
    assert project.notes() == ["echo high", "echo low", "echo later"]


def test_what_cannot_be_stored(project: Project) -> None:
    project.worker()
    project.script("""
        with transaction.atomic():
            raises(TypeError, echo.enqueue, object())
            raises(ValueError, echo.enqueue, "x" * 300_000)
        for kind, error in ("type", TypeError), ("size", ValueError):
            result = reach(unstorable.enqueue(kind), "FAILED")
            assert [each.exception_class for each in result.errors] == [error]
        reach(echo.enqueue("x" * 260_000), "SUCCESSFUL")
    """)
    assert project.notes()[:-1] == ["unstorable type", "unstorable size"]


def test_signals_connections_and_a_dead_letter(project: Project) -> None:
    project.options = {"MAX_ATTEMPTS": 1}
    project.worker("--concurrency=1", SIGNALS="")
    result_id = project.script("print(reach(flaky.enqueue(failures=1), 'FAILED').id)", SIGNALS="")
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
    project.script(f"""
        assert reach(leave.enqueue(), "FAILED").errors[0].exception_class is SystemExit
        for _ in range(2):
            assert reach(query.enqueue(), "SUCCESSFUL").return_value is False
        result = flaky.get_result({result_id!r})
        assert result.status != "FAILED" and reach(result, "SUCCESSFUL").attempts == 2
    """)


def test_an_error_that_is_not_unicode(project: Project) -> None:
    project.options = {"MAX_ATTEMPTS": 1}
    project.worker()
    project.script("""
        import esker
        assert reach(fail_with.enqueue(chr(0xDCFF)), "FAILED").errors[0].exception_class is OSError
        queue = esker.connect_blocking("./kv").queue("tasks/default.default")
        while not (letters := list(queue.list("dead"))):
            time.sleep(0.02)
        assert "OSError" in letters[0].error
    """)
