"""Runs the traces in `raft/` and `queue/`; datadriven.py describes the format."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.traces.datadriven import run_file
from tests.traces.queue_env import QueueEnv
from tests.traces.raft_env import RaftEnv

RAFT_TRACES = sorted((Path(__file__).parent / "raft").glob("*.txt"))
QUEUE_TRACES = sorted((Path(__file__).parent / "queue").glob("*.txt"))


@pytest.mark.parametrize("path", RAFT_TRACES, ids=lambda path: path.stem)
def test_raft(path: Path) -> None:
    run_file(path, RaftEnv().run)


@pytest.mark.parametrize("path", QUEUE_TRACES, ids=lambda path: path.stem)
def test_queue(path: Path) -> None:
    run_file(path, QueueEnv().run)


def test_all_traces_are_found() -> None:
    assert len(RAFT_TRACES) >= 25 and len(QUEUE_TRACES) >= 10
