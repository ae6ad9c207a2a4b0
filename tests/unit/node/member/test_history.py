"""The ring buffers behind the console's charts."""

from __future__ import annotations

from math import inf
from typing import Any

from esker.node.member.history import RINGS, STEP_SECONDS, History, Reading


def points(history: History, ring: str) -> list[dict[str, Any]]:
    page: Any = history.page(0)
    return [dict(zip(page["columns"], point, strict=True)) for point in page[ring]]


def test_a_point_describes_only_its_own_interval() -> None:
    history = History()
    for step in range(13):
        burst = 100 if step >= 2 else 0
        fsyncs = {0.1: 500, 0.2: 500 + burst, inf: 500 + burst}
        history.add(
            Reading(10 * step, {"writes": 7 + 6 * burst}, {"fsync": fsyncs}, {"file": step})
        )
    assert points(history, "hour")[:3] == [
        {"time": 10, "writes": 0, "fsync": None, "file": 1},
        {"time": 20, "writes": 60, "fsync": 0.199, "file": 2},
        {"time": 30, "writes": 0, "fsync": None, "file": 3},
    ]
    assert points(history, "day") == [{"time": 120, "writes": 5, "fsync": 0.199, "file": 12}]


def test_the_rings_keep_an_hour_and_a_day() -> None:
    history, end = History(), 25 * 3600
    for now in range(0, end + 1, STEP_SECONDS // 2):
        if history.is_due(now):
            history.add(Reading(now, {}, {}, {}))
    for ring, seconds in (("hour", 3600), ("day", 86_400)):
        step = RINGS[ring][0] * STEP_SECONDS
        times = [point["time"] for point in points(history, ring)]
        assert times == list(range(end - seconds + step, end + 1, step))
