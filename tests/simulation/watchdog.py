"""Checks, periodically, the invariants that must always hold."""

from __future__ import annotations

import asyncio
from typing import Any

from esker.mvcc.store import Store
from esker.protocol.messages import AlarmType
from tests.simulation.history import History, Violation, check_membership
from tests.simulation.sim_cluster import SimCluster, SimMember


class Watchdog:
    """Inspects the live members. `_seen` holds each process's values that must never decrease."""

    def __init__(self, cluster: SimCluster, history: History) -> None:
        self._cluster = cluster
        self._history = history
        self._seen: dict[tuple[str, int, str], int] = {}
        self._finished: dict[str, tuple[Store, int]] = {}

    async def run(self, period_seconds: float) -> None:
        """Check until cancelled. A Violation ends the run."""
        while True:
            await asyncio.sleep(period_seconds)
            self.look()

    def look(self) -> None:
        living = [
            each for each in self._cluster.living() if not each.parts.driver._applying.installing
        ]
        for member in living:
            self._check_growth(member)
            self._check_structures(member)
            self._check_alarms(member)
        self._check_logs(living)

    def _check_growth(self, member: SimMember) -> None:
        """Check that a process's indexes and revisions never decrease.

        They may after a restart, which loses everything that was not durable.
        """
        parts = member.parts
        store = parts.replica.store
        for what, value in (
            ("commit index", parts.driver.commit_index),
            ("applied index", parts.consensus.applied_index),
            ("revision", store.current_rev),
            ("compacted revision", store.compact_rev),
        ):
            self._grows((member.name, member.lives, what), value, self._seen)
        # An installed snapshot may come from a member whose compaction is lagging.
        known, finished = self._finished.get(member.name, (store, -1))
        if known is store and store.finished_compact_rev < finished:
            raise Violation(
                f"finished compacted revision of {member.name} fell from {finished}"
                f" to {store.finished_compact_rev}"
            )
        self._finished[member.name] = store, store.finished_compact_rev
        if store.compact_rev < store.finished_compact_rev:
            raise Violation(f"{member.name}: finished a compaction that it has not scheduled")
        unfinished = store.compact_rev > store.finished_compact_rev
        if unfinished and member.listening and parts.replica.compactor.idle:
            raise Violation(
                f"{member.name}: no job works on the compaction at {store.compact_rev},"
                f" of which {store.finished_compact_rev} is finished"
            )

    @staticmethod
    def _grows(what: Any, value: int, seen: dict[Any, int]) -> None:
        if value < seen.get(what, value):
            raise Violation(f"{what} fell from {seen[what]} to {value}")
        seen[what] = value

    def _check_structures(self, member: SimMember) -> None:
        parts = member.parts
        try:
            parts.replica.store.check_invariants()
            parts.replica.applier.lessor.check_invariants(parts.replica.store.leases)
            parts.replica.applier.members.check_invariants()
            parts.replica.applier.alarms.check_invariants()
            parts.access.store.check_invariants()
            parts.watches.store.check_invariants()
            parts.driver.check_invariants()
            parts.replica.check_invariants()
            parts.scheduler.check_invariants()
            parts.budget.check_invariants()
            if member.server is not None:
                member.server.http.clients.connections.check_invariants()
        except AssertionError as error:
            raise Violation(f"{member.name}: a structure failed its check: {error!r}") from error
        check_membership(member, parts)

    def _check_alarms(self, member: SimMember) -> None:
        corrupt = member.parts.replica.applier.alarms.get(AlarmType.CORRUPT)
        if corrupt:
            raise Violation(f"{member.name} has a CORRUPT alarm: {corrupt}")

    def _check_logs(self, living: list[SimMember]) -> None:
        """Check log matching: logs that share an index and term are identical up to that entry."""
        logs = [(member, _entries(member)) for member in living]
        for place, (one, ours) in enumerate(logs):
            for other, theirs in logs[place + 1 :]:
                shared = sorted(ours.keys() & theirs.keys(), reverse=True)
                matching = False
                for index in shared:
                    if ours[index][0] == theirs[index][0]:
                        matching = True
                    if matching and ours[index] != theirs[index]:
                        raise Violation(
                            f"log matching: {one.name} has {ours[index]} at {index},"
                            f" {other.name} {theirs[index]}"
                        )


def _entries(member: SimMember) -> dict[int, tuple[int, bytes]]:
    """The last entries of a member's log, by index."""
    log = member.parts.driver._node.raft.log
    last = log.last_index()
    first = max(log.first_index(), last - 60)
    found = log.entries(first, last + 1, 1 << 20) if first <= last else []
    return {entry.index: (entry.term, entry.data) for entry in found}
