"""Runs the baseline's code, which is taken from the git history."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests import baseline
from tests.cluster.eskerctl import environment
from tests.cluster.harness import ROOT


def check_out(directory: Path) -> dict[str, str]:
    """Return the environment variables with which a process runs the previous release."""
    archive = directory / "source.tar"
    command = ["git", "archive", f"--output={archive}", baseline.COMMIT]
    try:
        subprocess.run([*command, "esker", "raft", "mvcc", "node"], cwd=ROOT, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"commit {baseline.COMMIT[:7]} is not in the git history")
    with tarfile.open(archive) as source:
        source.extractall(directory)
    variables = {"PYTHONPATH": str(directory)}
    where = [sys.executable, "-P", "-c", "import esker.node; print(esker.node.__file__)"]
    assert str(directory) in subprocess.check_output(where, env=environment(**variables), text=True)
    return variables
