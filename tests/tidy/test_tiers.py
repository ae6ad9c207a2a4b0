"""The tiers keep their promises: green means that nothing failed, and fresh seeds are fresh."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import explore
from tests.tidy.source import ROOT

pytestmark = pytest.mark.gate

FAILS_ONCE = """
from pathlib import Path

def test_passes():
    pass

def test_fails_only_on_its_first_run():
    marker = Path(__file__).with_name("has-run")
    has_run = marker.exists()
    marker.touch()
    assert has_run, "an acknowledged write is missing"
"""
PRINTS_EXAMPLES = """
import tests.conftest
from hypothesis import given, strategies

print("examples", end="")
given(strategies.binary())(lambda data: print(data, end=""))()
"""


def test_a_test_that_fails_only_once_fails_its_tier(tmp_path: Path) -> None:
    (tmp_path / "test_once.py").write_text(FAILS_ONCE)
    pytest_arguments = "-c pyproject.toml --rootdir=$SCRATCH $SCRATCH/test_once.py"
    script = f". .ci/lib.sh; suite once run_pytest_with_processes {pytest_arguments}; finish"
    variables = {"BIN": str(Path(sys.executable).parent), "SCRATCH": str(tmp_path), "WORKERS": "0"}
    done = subprocess.run(
        ["bash", "-c", script],
        cwd=ROOT,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, "1 passed, 1 failed"), done


@pytest.mark.parametrize(("profile", "distinct"), [("fixed", 1), ("explore", 2)])
def test_only_exploring_draws_new_examples(profile: str, distinct: int) -> None:
    command = [sys.executable, "-c", PRINTS_EXAMPLES]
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
