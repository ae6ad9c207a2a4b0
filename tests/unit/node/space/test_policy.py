"""Compaction by space, against a model of a database whose revisions all have the same size."""

from __future__ import annotations

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.config.settings import FLOOR_MS
from esker.node.space.policy import CHECK_MS, URGENT_FLOOR_MS, BySpace
from tests.unit.node.lone_member import LoneMember

MIB = 1 << 20
QUOTA = 64 * MIB


class Database:
    """`live` bytes, and `row` bytes for each revision that is not compacted. Time passes in
    `run`.
    """

    def __init__(
        self, *, live: int, row: int = 300, share: float = 0.5, floor_ms: int | None = None
    ) -> None:
        self.live, self.row = live, row
        self.revision, self.compacted, self.now_ms = 1, -1, 0.0
        self.most_used = 0
        self.ages: list[float] = []
        self._written: list[tuple[float, int]] = []
        self.policy = BySpace(
            quota=lambda: QUOTA,
            share=share,
            floor_ms=floor_ms,
            used=lambda: self.used,
            compacted=lambda: self.compacted,
            idle=lambda: True,
        )
        self.policy.paused = False

    @property
    def used(self) -> int:
        return self.live + self.row * (self.revision - max(0, self.compacted))

    def run(self, minutes: float, *, puts_per_second: int) -> None:
        end = self.now_ms + minutes * 60_000
        while self.now_ms < end:
            self.now_ms += CHECK_MS
            self.revision += puts_per_second * CHECK_MS // 1000
            self._written.append((self.now_ms, self.revision))
            self.most_used = max(self.most_used, self.used)
            target = self.policy.tick(self.now_ms, self.revision)
            if target is not None:
                assert self.compacted < target <= self.revision
                newest = next(when for when, revision in self._written if revision >= target)
                self.ages.append(self.now_ms - newest)
                self.compacted = target
                self.policy.succeeded(target, self.now_ms)


def test_history_stays_while_there_is_room() -> None:
    database = Database(live=5 * MIB)
    database.run(30, puts_per_second=10)
    assert database.compacted == -1


@pytest.mark.parametrize("puts_per_second", [50, 500, 3000])
def test_a_constant_load_never_fills_the_quota(puts_per_second: int) -> None:
    database = Database(live=2 * MIB)
    database.run(240, puts_per_second=puts_per_second)
    assert database.compacted > 0
    assert database.most_used < 0.95 * QUOTA
    assert database.used > 0.2 * QUOTA, "more history than necessary is gone"
    assert min(database.ages) >= URGENT_FLOOR_MS


def test_the_last_minutes_stay_unless_the_database_would_become_full() -> None:
    database = Database(live=2 * MIB)
    database.run(240, puts_per_second=300)
    assert min(database.ages) >= FLOOR_MS


def test_explicit_retention_holds_even_if_the_database_fills_up() -> None:
    database = Database(live=2 * MIB, floor_ms=3_600_000)
    database.run(90, puts_per_second=100)
    assert database.most_used > QUOTA
    assert min(database.ages) >= 3_600_000


@pytest.mark.parametrize("share", [0.1, 0.3, 0.7])
def test_usage_stays_near_the_limit(share: float) -> None:
    database = Database(live=2 * MIB, share=share)
    database.run(240, puts_per_second=20)
    assert database.most_used / QUOTA == pytest.approx(share, abs=0.02)
    assert database.used >= 0.79 * share * QUOTA


@pytest.mark.parametrize(
    ("settings", "target"),
    [
        ({}, 600),
        ({"auto_compaction_quota_percent": 25}, 800),
        ({"auto_compaction_mode": "space", "auto_compaction_retention": "5m"}, None),
    ],
)
async def test_the_flags_decide_what_a_full_member_compacts_after_a_minute(
    settings: dict[str, object], target: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts = LoneMember(quota_backend_bytes=QUOTA, **settings).parts
    monkeypatch.setattr(parts.replica.backend, "size", lambda: BackendSize(QUOTA, QUOTA))
    policy = parts.auto_compactor._policy
    assert policy is not None
    policy.paused = False
    assert policy.tick(0, 1000) is None
    assert policy.tick(60_000, 1000) == target


def test_live_data_does_not_cause_repeated_compactions() -> None:
    """With 40 of 64 MiB live, a compaction frees little. So it must not come at every check."""
    database = Database(live=40 * MIB)
    database.run(600, puts_per_second=5)
    assert database.most_used < 46 * MIB
    assert 1 < len(database.ages) < 60


def test_deleted_keys_free_their_space_in_a_full_database() -> None:
    """A full cluster accepts only deletes, so the data does not grow after them."""
    database = Database(live=QUOTA)
    database.run(10, puts_per_second=0)
    database.revision += 3
    database.run(0.5, puts_per_second=0)
    assert database.compacted == database.revision
    database.run(10, puts_per_second=0)
    assert len(database.ages) == 2, "without new history there is nothing to compact"


def test_only_a_leader_compacts_and_only_after_the_rows_of_the_last_compaction_are_gone() -> None:
    idle = False
    policy = BySpace(
        quota=lambda: QUOTA,
        share=0.5,
        floor_ms=0,
        used=lambda: QUOTA,
        compacted=lambda: 10,
        idle=lambda: idle,
    )
    assert policy.tick(0, 1000) is None, "it is no leader"
    policy.paused = False
    assert policy.tick(1, 1000) is None, "a compaction is running"
    idle = True
    assert policy.tick(2, 1000) == 604
