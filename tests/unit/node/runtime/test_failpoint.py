"""Failpoints: arming, counting hits, exiting and sleeping."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from esker.node.runtime import failpoint
from esker.node.runtime.failpoint import EXIT_CODE, UnknownFailpoint, ignore, read_failpoints
from tests.scripts import script


def hit_in_turns() -> None:
    import os

    from esker.node.runtime.failpoint import read_failpoints

    hit = read_failpoints(os.environ)
    for turn in range(1, 6):
        print(turn, flush=True)
        hit("wal.before_sync")
        hit("wal.after_sync")


def survived(failpoints: str) -> tuple[int, int]:
    """(exit code, number of iterations started) with `failpoints` armed."""
    done = subprocess.run(
        [sys.executable, "-c", script(hit_in_turns)],
        env={**os.environ, "ESKER_FAILPOINTS": failpoints},
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    return done.returncode, len(done.stdout.split())


DEATHS = [
    ("", (0, 5)),
    ("wal.before_sync=exit", (EXIT_CODE, 1)),
    ("wal.after_sync=exit@3", (EXIT_CODE, 3)),
    ("wal.before_sync=sleep(0); wal.after_sync=exit@2;", (EXIT_CODE, 2)),
]


@pytest.mark.gate
@pytest.mark.parametrize(("failpoints", "expected"), DEATHS)
def test_exit_ends_the_process_at_the_chosen_hit(
    failpoints: str, expected: tuple[int, int]
) -> None:
    assert survived(failpoints) == expected


def test_hit_is_a_no_op_without_failpoints() -> None:
    assert read_failpoints({}) is ignore
    assert read_failpoints({"ESKER_FAILPOINTS": " ; "}) is ignore


def test_sleep_waits_at_every_hit_or_at_one(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    monkeypatch.setattr(failpoint.time, "sleep", slept.append)
    actions = "wal.before_sync=sleep(200);wal.after_sync=sleep(7)@2"
    hit = read_failpoints({"ESKER_FAILPOINTS": actions})
    for _ in range(3):
        hit("wal.before_sync")
        hit("wal.after_sync")
        hit("wal.before_cut")
    assert slept == [0.2, 0.2, 0.007, 0.2]


WRONG = ["nowhere=exit", "wal.before_sync", "wal.before_sync=die", "wal.before_sync=exit@0"]


@pytest.mark.parametrize("failpoints", WRONG)
def test_unknown_names_and_actions_are_rejected(failpoints: str) -> None:
    with pytest.raises(UnknownFailpoint) as caught:
        read_failpoints({"ESKER_FAILPOINTS": failpoints})
    assert failpoints.partition("=")[0] in str(caught.value)
