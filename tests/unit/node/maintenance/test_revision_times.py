"""A member's samples of the current revision: gaps, clock steps, thinning and the file."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from esker.node.api.timeline import DAY, HOUR, Timeline, thin
from esker.node.maintenance import revision_times
from esker.node.maintenance.revision_times import RevisionTimes, SampleFile
from esker.node.runtime.callbacks import Done
from esker.protocol import errors


class Member:
    """A clock, a revision and a consensus whose reads take `delay` and end with `result`."""

    def __init__(self, path: Path) -> None:
        self.now, self.revision, self.leader, self.delay = 0.0, 1, 1, 0.0
        self.result: Exception | None = None
        self.file = SampleFile(str(path), 7)
        consensus: Any = self
        self.times = RevisionTimes(self.file, consensus, lambda: self.revision, lambda: self.now)

    def linearizable(self, done: Done) -> None:
        self.now += self.delay
        done(self.result)

    async def live(self, *moments: tuple[float, int]) -> None:
        for self.now, self.revision in moments:
            await self.times.sample()
            await self.times.save()


async def started(path: Path) -> Member:
    member = Member(path)
    await member.times.load()
    return member


async def test_an_idle_member_writes_nothing_but_keeps_the_end_of_the_idle_period(
    tmp_path: Path,
) -> None:
    member = await started(tmp_path / "times")
    await member.live((10, 5), (11, 5), (12, 5), (13, 5))
    assert member.times.samples == [(10, 5), (13, 5)] and member.file.read() == [(10, 5)]
    await member.live((14, 8))
    assert member.file.read() == [(10, 5), (13, 5), (14, 8)]


@pytest.mark.parametrize(
    "fault", [{"leader": 0}, {"result": errors.UnsupportedForLearner()}, {"delay": 3}]
)
async def test_a_revision_that_is_not_promptly_confirmed_leaves_a_gap(
    fault: dict[str, Any], tmp_path: Path
) -> None:
    member = await started(tmp_path / "times")
    await member.live((10, 5))
    vars(member).update(fault)
    await member.live((20, 5))
    assert member.times.samples == [(10, 5)]


@pytest.mark.parametrize(
    ("sample", "kept"),
    [((100.5, 9), [(100, 5), (101, 6)]), ((-DAY, 9), [(-DAY, 9)]), ((102, 2), [(102, 2)])],
)
async def test_going_backwards(
    sample: tuple[float, int], kept: list[tuple[float, int]], tmp_path: Path
) -> None:
    member = await started(tmp_path / "times")
    await member.live((100, 5), (101, 6), sample)
    assert member.times.samples == member.file.read() == kept


async def test_a_time_that_the_clock_shows_twice_has_no_revision(tmp_path: Path) -> None:
    member = await started(tmp_path / "times")
    await member.live((100, 5), (110, 6), (50, 7), (105, 8), (111, 9))
    assert member.times.samples == member.file.read() == [(111, 9)]


async def test_a_restart_drops_damaged_and_torn_samples(tmp_path: Path) -> None:
    path = tmp_path / "times"
    await (await started(path)).live((10, 1), (11, 2), (12, 3), (13, 4))
    data = bytearray(path.read_bytes())
    data[25] ^= 1
    path.write_bytes(data[:-3])
    member = await started(path)
    await member.live((20, 9), (21, 10))
    assert member.file.read() == [(10, 1), (12, 3), (20, 9), (21, 10)]
    assert SampleFile(str(path), cluster_id=8).read() == []


async def test_a_failed_write_is_logged_once_and_made_up_for(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    member = await started(tmp_path / "missing/times")
    await member.live((10, 1), (11, 2))
    assert caplog.text.count("cannot save") == 1
    (tmp_path / "missing").mkdir()
    await member.live((12, 3))
    assert member.file.read() == [(10, 1), (11, 2), (12, 3)]


async def test_the_file_is_thinned_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revision_times, "SAMPLES_MAX", 4)
    member = await started(tmp_path / "times")
    await member.live((0, 1), (1, 2), (2, 3), (3, 4), (2 * HOUR, 5))
    assert member.file.read() == [(0, 1), (3, 4), (2 * HOUR, 5)]


def test_thinning_keeps_the_documented_precision() -> None:
    now = 40 * DAY
    times = [*range(0, now - 2 * DAY, 600), *range(now - 2 * DAY, now - HOUR, 10)]
    kept = thin([(each, each) for each in (*times, *range(now - HOUR, now))], now)
    assert len(kept) <= 7800
    for (before, _), (after, _) in pairwise(kept):
        age = now - before
        assert age > 30 * DAY or after - before <= (
            1 if age <= HOUR else 60 if age <= DAY else HOUR
        )
    assert Timeline(kept).at(now - 600.5) == (now - 601, now - 601)
