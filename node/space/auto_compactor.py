"""Automatic compaction, without which the database grows with every write.

A `Policy` decides when to compact and to which revision: `Periodic`, `ByRevision`,
`live_policy.ByLiveData`, or `policy.BySpace`, which also runs beside the others. Policies read no
clock; `AutoCompactor` passes them the current revision and the monotonic time in milliseconds.

Every member samples the revision, but as a rule only the leader proposes compactions.

    Periodic, retention 5 s (a sample every 0.5 s, revisions a b c ...)

    seconds    0    0.5  1.0  ...  5.0            5.5  ...  10.0
    samples    a    b    c         k              l         u
                                   proposes a (5 s old)     proposes j (from 4.5 s, 5.5 s old)
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import NamedTuple

from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import Compacted, FutureRevision
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.feature import Feature
from esker.protocol.errors import ApplyError
from esker.protocol.messages import CompactionRequest

log = logging.getLogger("esker.compaction")

INTERVAL_MAX_MS = 3_600_000
"""Compact at least this often, however long the retention, to keep each compaction small."""
SAMPLES_PER_INTERVAL = 10
REVISION_CHECK_MS = 300_000


class Policy:
    """Decides when to compact.

    `AutoCompactor` calls `tick` regularly, and `succeeded` once the returned revision is compacted.
    """

    paused = True
    """True unless this member leads. `tick` then samples the revision, and leaves routine
    compactions to the leader.
    """

    wait_ms: float
    """The interval between ticks."""

    def tick(self, now_ms: float, revision: int) -> int | None:
        """Given the current revision, return the revision to compact now, or None."""
        raise NotImplementedError

    def succeeded(self, target: int, now_ms: float) -> None:
        """Record that `target` is compacted, by this proposal or by an earlier one."""

    def compaction_applied(self, now_ms: float) -> None:
        """Record that a compaction was applied. Any member may have proposed it."""


class _Sample(NamedTuple):
    taken_ms: float
    revision: int


class Periodic(Policy):
    """Keeps the last `retention_ms` milliseconds of history.

    It holds one retention period of (time, revision) samples plus one more, so the oldest sample's
    revision is safe to compact.

    The first compaction comes after a full retention period. Later ones come one interval after the
    previous compaction, whichever member proposed it, so a new leader does not repeat the old
    leader's. After a failed proposal, the next tick retries with the oldest sample at that time.
    """

    def __init__(self, retention_ms: int, now_ms: float, revision: int) -> None:
        assert retention_ms > 0, retention_ms
        self._retention_ms = retention_ms
        self._interval_ms = min(retention_ms, INTERVAL_MAX_MS)
        self.wait_ms = self._interval_ms / SAMPLES_PER_INTERVAL
        window = SAMPLES_PER_INTERVAL * retention_ms // self._interval_ms + 1
        self._samples = deque([_Sample(now_ms, revision)], maxlen=window)
        self._last_ms = now_ms
        self._last_target = 0

    def tick(self, now_ms: float, revision: int) -> int | None:
        target = None if self.paused else self._due(now_ms)
        self._samples.append(_Sample(now_ms, revision))
        return target

    def _due(self, now_ms: float) -> int | None:
        """Return the oldest sample's revision, or None if it is too early to compact.

        The age check is needed after startup, and after a suspend, when many ticks arrive in a
        burst: in both cases every sample can be too recent.
        """
        oldest = self._samples[0]
        if now_ms - oldest.taken_ms < self._retention_ms:
            return None
        if now_ms - self._last_ms < self._interval_ms or oldest.revision == self._last_target:
            return None
        return oldest.revision

    def succeeded(self, target: int, now_ms: float) -> None:
        self._last_target = target
        self._last_ms = now_ms

    def compaction_applied(self, now_ms: float) -> None:
        self._last_ms = now_ms


class ByRevision(Policy):
    """Keeps the last `retention` revisions, checking every five minutes."""

    def __init__(self, retention: int) -> None:
        assert retention > 0, retention
        self.wait_ms = REVISION_CHECK_MS
        self._retention = retention
        self._last_target = 0

    def tick(self, now_ms: float, revision: int) -> int | None:
        target = revision - self._retention
        return None if self.paused or target <= 0 or target == self._last_target else target

    def succeeded(self, target: int, now_ms: float) -> None:
        self._last_target = target


def new_policy(mode: str, retention: int, now_ms: float, revision: int) -> Policy | None:
    """Return the policy for one of etcd's modes, or None. `retention` is in milliseconds for
    "periodic", and a number of revisions for "revision"; 0 disables both.
    """
    if retention == 0 or mode == "space":
        return None
    if mode == "periodic":
        return Periodic(retention, now_ms, revision)
    assert mode == "revision", mode
    return ByRevision(retention)


class AutoCompactor(Feature):
    """Proposes the compactions that a policy asks for."""

    def __init__(self, policy: Policy, consensus: Consensus, replica: Replica) -> None:
        self._policy = policy
        self._consensus = consensus
        self._replica = replica
        replica.role_observers.append(self._role_changed)
        replica.applier.compaction_observers.append(self._compaction_applied)

    async def run(self) -> None:
        policy = self._policy
        while True:
            await asyncio.sleep(policy.wait_ms / 1e3)
            target = policy.tick(_now_ms(), self._replica.store.current_rev)
            if target is not None and await self._compact(target):
                policy.succeeded(target, _now_ms())

    def _role_changed(self, leads: bool, _term: int) -> None:
        self._policy.paused = not leads

    def _compaction_applied(self, _job: Compaction) -> None:
        self._policy.compaction_applied(_now_ms())

    async def _compact(self, target: int) -> bool:
        """Propose a compaction at `target`. Return whether `target` is now compacted."""
        log.info("starting auto compaction", extra={"rev": target})
        try:
            await self._consensus.ask(CompactionRequest(target))
        except Compacted:
            log.info("skipped auto compaction: already compacted", extra={"rev": target})
        except (ApplyError, FutureRevision) as error:
            log.warning("auto compaction failed", extra={"rev": target, "error": repr(error)})
            return False
        return True


def _now_ms() -> float:
    return asyncio.get_running_loop().time() * 1e3
