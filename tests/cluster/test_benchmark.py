"""The benchmark runs to the end at a tiny size, and its own checks pass."""

import subprocess
import sys

import pytest

from tests.cluster.etcd_programs import needs_reference
from tests.cluster.harness import ROOT
from tests.cluster.programs.kubernetes import PROGRAM

pytestmark = pytest.mark.compat
needs_api_server = pytest.mark.skipif(
    not PROGRAM, reason="KUBE_APISERVER does not name an API server"
)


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
        pytest.param("switch", marks=[needs_reference, needs_api_server]),
    ],
)
def test_a_row_gives_figures(row):
    command = [sys.executable, "-m", "tests.bench", row, "--alone", "--size=30", "--rounds=1"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert f"\n| {row}" in done.stdout
