"""The benchmark runs to the end at a tiny size, and its own checks pass."""

import subprocess
import sys

import pytest

from tests.cluster.harness import ROOT

pytestmark = pytest.mark.compat


@pytest.mark.parametrize(
    "row",
    [
        "Kubernetes",
        "lone write",
        "JSON list",
        "asyncio txn",
        "eskerctl undo",
        "revocation",
        "recipe: take",
        "jobs: done,",
    ],
)
def test_a_row_gives_figures(row):
    command = [sys.executable, "-m", "tests.bench", row, "--alone", "--size=30", "--rounds=1"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert f"\n| {row}" in done.stdout
