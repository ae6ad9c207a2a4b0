"""The tiers keep their promises: green means that nothing failed, and fresh seeds are fresh."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests import explore
from tests.cluster.harness import Cluster
from tests.scripts import script
from tests.tidy.source import ROOT
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def fails_once() -> None:
    from pathlib import Path

    def test_passes():
        pass

    def test_fails_only_on_its_first_run():
        marker = Path(__file__).with_name("has-run")
        has_run = marker.exists()
        marker.touch()
        assert has_run, "an acknowledged write is missing"


def does_not_run() -> None:
    import pytest

    def test_skipped():
        pytest.skip("a tool is missing")

    @pytest.mark.xfail
    def test_expected_to_fail():
        assert False


def has_no_tier() -> None:
    import pytest

    @pytest.mark.slow
    def test_slow():
        pass


def prints_examples() -> None:
    from hypothesis import given, strategies

    import tests.conftest  # noqa: F401 - it loads the profile

    print("examples", end="")
    given(strategies.binary())(lambda data: print(data, end=""))()


@pytest.mark.parametrize(
    ("tests", "last_line"),
    [
        pytest.param(fails_once, "1 passed, 1 failed", id="fails once"),
        pytest.param(does_not_run, "0 passed, 2 failed", id="skipped or expected to fail"),
        pytest.param(has_no_tier, "0 passed, 1 failed", id="no tier"),
    ],
)
def test_a_tier_is_red(tests: Callable[[], None], last_line: str, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(script(tests))
    options = "-p tests.conftest --fail-on-skip -c pyproject.toml --rootdir=$SCRATCH"
    commands = (
        f". .ci/lib.sh; suite it run_pytest_with_processes {options} $SCRATCH/test_it.py; finish"
    )
    variables = {"BIN": str(Path(sys.executable).parent), "SCRATCH": str(tmp_path), "WORKERS": "0"}
    done = subprocess.run(
        ["bash", "-c", commands],
        cwd=ROOT,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, last_line), done


def test_a_crash_fails_a_test_that_has_not_noticed_it(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="n1 exited with"), Cluster(tmp_path, 1) as cluster:
        cluster.start()[0].send_signal(signal.SIGKILL)
        wait_until("it is down", lambda: not cluster.running())
        cluster.start()


@pytest.mark.parametrize(("profile", "distinct"), [("fixed", 1), ("explore", 2)])
def test_only_exploring_draws_new_examples(profile: str, distinct: int) -> None:
    command = [sys.executable, "-c", script(prints_examples)]
    variables = os.environ | {"HYPOTHESIS_PROFILE": profile, "CI": "true"}
    outputs = {subprocess.check_output(command, cwd=ROOT, env=variables) for _ in range(2)}
    assert len(outputs) == distinct


def test_exploring_reports_the_command_that_failed() -> None:
    kinds = {
        "good": lambda seed: "python -c pass",
        "bad": lambda seed: f"python -c 'raise SystemExit(\"broke at {seed}\")'",
    }
    rounds = explore.explore(kinds, seconds=1.0, jobs=2)
    bad = [each for each in rounds if each.failure]
    assert 0 < len(bad) < len(rounds)
    assert explore.run_round(bad[0].command).failure == bad[0].failure


def test_exploring_reports_a_command_that_hangs() -> None:
    hung = explore.run_round("python -c 'import signal; signal.pause()'", limit=1.0)
    assert hung.failure.endswith("still running after 1 s")
