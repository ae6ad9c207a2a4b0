"""Tests the summary of a run: recovery after faults, and growth during a soak."""

from __future__ import annotations

import json
from pathlib import Path

from tests.chaos.history import History, Operation
from tests.chaos.model import Response, get, put
from tests.chaos.report import Injected, Report, recoveries
from tests.chaos.run import complaints
from tests.chaos.soak import Sample, grown
from tests.chaos.verdict import Anomaly, Findings

SECOND = 1_000_000_000


def history() -> History:
    """Writes that return at 1, 5 and 9 seconds, a read at 3, and an unknown outcome at 6."""
    done = Response(True, (None,))
    operations = [
        Operation(n, "w", "n1", request, at * SECOND, False, at * SECOND + SECOND // 2, "ok", done)
        for n, (at, request) in enumerate(
            [(1, put(b"k", b"1")), (3, get(b"k")), (5, put(b"k", b"2")), (9, put(b"k", b"3"))]
        )
    ]
    return History([*operations, Operation(4, "w", "n1", put(b"k", b"4"), 6 * SECOND)])


def test_recovery_is_until_the_next_write_that_began_and_succeeded() -> None:
    faults = [
        Injected("cut", 2 * SECOND, 6 * SECOND),
        Injected("cut", 9 * SECOND, 10 * SECOND),
        Injected("full", skipped="not here"),
    ]
    assert recoveries(faults, history()) == {
        "cut": {"times": 2, "began": [3.5, 0.5], "ended": [3.5]}
    }


def test_each_protocol_has_its_own_recovery_time() -> None:
    faults, recorded = [Injected("cut", 2 * SECOND, 6 * SECOND)], history()
    recorded.operations[2].client = "w1-grpc"
    over_grpc = recoveries(faults, recorded, grpc=True)
    assert over_grpc == {"cut": {"times": 1, "began": [3.5], "ended": []}}
    over_json = recoveries(faults, recorded, grpc=False)
    assert over_json == {"cut": {"times": 1, "began": [7.5], "ended": [3.5]}}


def test_a_report_is_saved_with_its_history(tmp_path: Path) -> None:
    findings = Findings([Anomaly("stale", "a get of the past")])
    report = Report(7, 60, [Injected("cut", 2 * SECOND, 6 * SECOND)], findings)
    report.save(tmp_path, history())
    saved = json.loads((tmp_path / "report.json").read_text())
    assert (saved["seed"], saved["verdict"]) == (7, "illegal")
    assert saved["anomalies"] == [{"check": "stale", "text": "a get of the past"}]
    assert "stale: a get of the past" in (tmp_path / "report.txt").read_text()
    assert len(History.load(tmp_path / "history.jsonl").operations) == 5


def test_an_unknown_verdict_is_not_a_pass() -> None:
    assert Report(1, 1, findings=Findings(unknown=1)).verdict == "unknown"
    assert Report(1, 1, failure="a member ended").verdict == "illegal"


def test_a_member_that_crashes_is_reported() -> None:
    full = "level=fatal msg='data/wal: No space left on device'"
    assert complaints(f"level=info msg=started\n{full}\n") == []
    broken = ["level=fatal msg='hole in the log'", "Traceback (most recent call last):"]
    assert complaints("\n".join([full, *broken, "  File x"])) == broken


def samples(memory: int) -> list[Sample]:
    """Forty samples; the memory grows by `memory` KiB from one to the next."""
    return [
        Sample(5.0 * n, 600, 2.0, 9.0, {"n1": {
            "memory": 50_000 + memory * n, "mapped": 17_000,
            "descriptors": 30 + n % 3, "threads": 6, "disk": 600, "wal": 128 << 10,
        }})
        for n in range(40)
    ]  # fmt: skip


def test_growth_is_reported_and_noise_is_not() -> None:
    assert grown(samples(0)) == []
    assert grown(samples(100)) == []
    assert grown(samples(1000)) == ["n1: memory grew from 64500 to 84500 KiB"]


def test_the_wal_may_grow_by_a_segment_but_not_without_limit() -> None:
    found = samples(0)
    for each in found[-10:]:
        each.members["n1"]["wal"] = 192 << 10
    assert grown(found) == []
    found[-1].members["n1"]["wal"] = 384 << 10
    assert grown(found) == ["n1: the WAL grew to 393216 KiB"]
