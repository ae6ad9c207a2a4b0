"""The leader's lease clock: renews leases and revokes the expired ones.

    elected ─► first entry of the new term applied ─► clock runs ─► leadership lost
                                                          │
                    a lease expires ─► a read index confirms leadership ─► revoke (log)

Grants and revokes go through the log. A renewal only updates a deadline in the leader's memory, so
a new leader resets every lease to its full TTL. That would extend long leases too much, so the
leader periodically checkpoints their remaining TTL to the log.

A newer leader may have renewed a lease that this member considers expired. Every entry that expires
or shortens a lease therefore carries its proposer's term, and has no effect in any other term.
Such an entry names the lease by its ID, which a client may reuse, so the leader appends none behind
a grant that does so.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily

from esker.mvcc.steps import LongWork
from esker.node.api.log_messages import LeaseCheckpoint, LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.apply.lease_expiry import LeaseExpiry, Standing
from esker.node.apply.lessor import Lease
from esker.node.config.settings import NodeConfig
from esker.node.lease.downtime import Downtime
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import run_in_slices, wait_for_result
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import LeaseGrantRequest, LeaseRevokeRequest

log = logging.getLogger("esker.leases")

_REVOKES_MAX = 100
"""Maximum revokes in flight. At 10 sweeps a second, this allows 1000 revokes a second."""
_KEYS_MAX = 3000
"""No more leases are revoked while those in flight have this many keys, because every other write
waits behind them in the log.
"""
_FEW_KEYS = 10
"""A lease with no more keys is exempt, so that a dead client's lock does not wait for them."""
_CHECKPOINT_MS = 500
_CHECKPOINTS_MAX = 500
"""Every 500 ms the leader proposes the checkpoints that are due, at most 500 per entry."""
_LATE_HEARTBEATS, _LATE_MS = 3, 150
"""If the process stalls for this many heartbeats or milliseconds, whichever is longer, another
leader may have been elected.
"""
_LONG_PAUSE_MS = 1000


class RunningTime:
    """A millisecond clock that skips long pauses of this process. Clients cannot renew during a
    pause, so it must not count against their leases.

    - `pauses`: the number of pauses detected, short ones included.
    - `_beat_at`: the last time the process was known to be running.
    - `_skipped_ms`: the total time skipped.

    `on_long_pause(ms)` is called after each long pause.
    """

    def __init__(
        self, seconds: Callable[[], float], late_ms: int, on_long_pause: Callable[[int], None]
    ) -> None:
        """`seconds()` reads a monotonic clock."""
        self.pauses = 0
        self._seconds = seconds
        self._late_ms = late_ms
        self._on_long_pause = on_long_pause
        self._skipped_ms = 0
        self._beat_at = int(seconds() * 1000)

    def now(self) -> int:
        now = int(self._seconds() * 1000) - self._skipped_ms
        gap = now - self._beat_at
        if gap <= self._late_ms:
            return now
        self.pauses += 1
        if gap > _LONG_PAUSE_MS:
            self._skipped_ms += gap
            self._on_long_pause(gap)
        else:
            self._beat_at = now
        return self._beat_at

    def beat(self) -> int:
        """Record that the process is running, and return the time. Call regularly."""
        self._beat_at = self.now()
        return self._beat_at

    def turn_back(self, ms: int) -> None:
        """Extend all leases by `ms`, during which clients could not renew them."""
        self._skipped_ms += ms
        self._beat_at -= ms


class LeaseClock(Feature):
    """Tracks the time of all leases while this member is the leader.

    - `term`: the term in which this member leads, or 0.
    - `expiry`: the lease deadlines. Empty until the first entry of `term` is applied, because only
      then does this member know everything that earlier leaders committed.
    - `changed`: set, and replaced by a new event, when the leader changes or the clock starts.
    - `_ended`: per expired lease, an event that its renewals wait on. It is set when the lease is
      revoked, or when its expiry is no longer certain.
    - `_proved_pauses`: the pause count when a quorum last confirmed this member's leadership.
    - `_overdue`: the leases that have expired while this member was stopped (`downtime.py`).
    - `_revoking`: the number of revokes in flight. `_revoking_keys`: the keys that they delete.
    """

    def __init__(
        self,
        config: NodeConfig,
        consensus: Consensus,
        replica: Replica,
        seconds: Callable[[], float],
    ) -> None:
        self.term = 0
        self.expiry = LeaseExpiry(checkpoint_ms=config.lease_checkpoint_ms)
        self.changed = asyncio.Event()
        self.renewed_total = self.expired_total = 0
        self._config = config
        self._consensus = consensus
        self._lessor, self._members = replica.applier.lessor, replica.applier.members
        self._downtime = Downtime(Path(config.data_dir, "member", "leases"))
        self._overdue: list[int] = []
        self._ended: dict[int, asyncio.Event] = {}
        late_ms = max(_LATE_HEARTBEATS * config.heartbeat_interval, _LATE_MS)
        self._time = RunningTime(seconds, late_ms, self._paused)
        self._checkpoint_at = self._proved_pauses = 0
        self._revoking = self._revoking_keys = 0
        self._lessor.grant_observers.append(self._granted)
        self._lessor.revoke_observers.append(self._revoked)
        replica.role_observers.append(self.role_changed)
        replica.term_observers.append(self.term_applied)

    # -- leader changes

    def role_changed(self, leads: bool, term: int) -> None:
        """Stop the clock unless this member still leads the same term. After an election win,
        `term_applied` restarts it.
        """
        if self.term and not (leads and term == self.term):
            run_in_slices(self.expiry.demote())
            self._release_ended()
        self.term = term if leads else 0
        self._announce_change()

    def term_applied(self, term: int) -> None:
        """The first entry of `term` is applied: start the clock if this member leads that term."""
        if term != self.term or self.expiry.leading:
            return
        begun = self.now()
        self._proved_pauses = self._time.pauses
        leases, extend = self._lessor.all(), self._config.election_timeout
        left: dict[int, int] = {}
        if self._counts_downtime:
            leases = list(leases)
            left = self._downtime.load(self._members.origin, term, leases)
        self._overdue = [number for number, ms in left.items() if ms <= 0]
        self._promote(LongWork(self.expiry.promote(leases, begun, extend, left)), term, begun)

    @property
    def _counts_downtime(self) -> bool:
        return self._config.is_embedded and len(self._members.list()) == 1

    @property
    def is_catching_up(self) -> bool:
        """Whether clients could still see leases that have expired while it was stopped."""
        is_starting = self._counts_downtime and not self.expiry.leading
        return is_starting or any(map(self._lessor.exists, self._overdue))

    def _note_renewal(self) -> None:
        if self._config.is_embedded and self.term:
            self._downtime.note_renewal(self._members.origin, self.term)

    def save(self) -> None:
        """Call this at a clean stop, once the clients are gone."""
        if self._counts_downtime and self.expiry.leading:
            self._downtime.save(self._members.origin, self.term, self.expiry.left(self.now()))

    def _promote(self, work: LongWork[None], term: int, begun: int) -> None:
        """Load the leases into `expiry`, one slice per loop iteration. They do not age meanwhile,
        because clients cannot renew them yet.
        """
        if term != self.term:
            return
        if not work.do_slice():
            asyncio.get_running_loop().call_soon(self._promote, work, term, begun)
            return
        self._time.turn_back(self.now() - begun)
        log.info("started tracking lease expiry", extra={"leases": len(self.expiry), "term": term})
        self._announce_change()

    def _announce_change(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    def _release_ended(self) -> None:
        """Wake the renewals that are waiting for a revoke, so that they recheck their leases."""
        for ended in self._ended.values():
            ended.set()
        self._ended.clear()

    def _granted(self, lease: Lease) -> None:
        self._note_renewal()
        self.expiry.granted(lease, self.now())

    def _revoked(self, number: int) -> None:
        self.expiry.revoked(number)
        ended = self._ended.pop(number, None)
        if ended is not None:
            ended.set()

    # -- time

    def now(self) -> int:
        """Return the time in milliseconds."""
        return self._time.now()

    def _paused(self, ms: int) -> None:
        if self.expiry.leading:
            log.warning("the process was paused; extending all leases", extra={"ms": ms})
            self._release_ended()

    @property
    def _doubtful(self) -> bool:
        """Whether the process has paused since its leadership was last confirmed."""
        return self._time.pauses != self._proved_pauses

    def metrics(self) -> Iterator[Metric]:
        for name, description, count in (
            ("lease_granted", "Granted leases.", self._lessor.granted_total),
            ("lease_revoked", "Revoked leases.", self._lessor.revoked_total),
            ("lease_renewed", "Leases renewed as the leader.", self.renewed_total),
            (
                "server_lease_expired",
                "Leases that expired while this member was the leader.",
                self.expired_total,
            ),
        ):
            yield CounterMetricFamily(f"etcd_debugging_{name}_total", description, count)

    def sweep(self) -> None:
        """Revoke expired leases, and propose any checkpoints that are due."""
        now = self._time.beat()
        if self.expiry.leading:
            self._revoke_expired(now)
            if now >= self._checkpoint_at:
                self._checkpoint_at = now + _CHECKPOINT_MS
                self._write_checkpoints(now)

    def _revoke_expired(self, now: int) -> None:
        """Confirm leadership, then revoke the expired leases. A failed revoke is retried after the
        request timeout, or at the next sweep if Raft has dropped it, as during a transfer.
        """
        retry_ms = int(self._consensus.request_timeout * 1000)
        term = self.term
        found: dict[int, int] = {}
        for number in self.expiry.expired(now, _REVOKES_MAX - self._revoking, retry_ms):
            keys = len(self._lessor.get(number).keys)
            if keys > _FEW_KEYS and self._revoking_keys >= _KEYS_MAX and not self.is_catching_up:
                self.expiry.retry_now(number, now)  # It goes behind the other expired leases.
                continue
            found[number] = keys
            self._revoking += 1
            self._revoking_keys += keys

        def ended(number: int) -> None:
            self._revoking -= 1
            self._revoking_keys -= found[number]

        def proved(error: object) -> None:
            reused = self._reused_ids()
            for number in found:
                confirmed = error is None and term == self.term and number not in reused
                if confirmed and self.expiry.standing(number, self.now()) is Standing.EXPIRED:
                    request = LeaseExpireRequest(number, term)
                    self._consensus.propose_now(request, partial(revoked, number))
                else:
                    ended(number)

        def revoked(number: int, result: object) -> None:
            ended(number)
            if isinstance(result, errors.NotLeader):
                self.expiry.retry_now(number, self.now())
            elif isinstance(result, Exception):
                log.debug("failed to revoke lease", extra={"error": repr(result)})
            else:
                self.expired_total += 1

        if found:
            self._consensus.linearizable(proved)

    def _write_checkpoints(self, now: int) -> None:
        """Checkpoint the remaining TTL of long leases. A failure needs no retry, because the next
        checkpoint supersedes it.
        """

        def written(result: object) -> None:
            if isinstance(result, Exception):
                log.debug("failed to checkpoint leases", extra={"error": repr(result)})

        if due := self.expiry.checkpoints(now, _CHECKPOINTS_MAX):
            reused = self._reused_ids()
            checkpoints = [each for each in due if each.ID not in reused]
            self._consensus.propose_now(LeaseCheckpointRequest(checkpoints, self.term), written)

    def _reused_ids(self) -> set[int]:
        """The IDs that the unapplied part of the log revokes and then grants again.

        A grant alone will fail, and a client that keeps trying must not keep the old lease alive.
        Every revocation counts, because it was permitted when it was proposed.
        """
        revoked, reused = set[int](), set[int]()
        types = LeaseRevokeRequest, LeaseExpireRequest, LeaseGrantRequest
        for request in self._consensus.unapplied(*types):
            assert isinstance(request, types)
            if not isinstance(request, LeaseGrantRequest):
                revoked.add(request.ID)
            elif request.ID in revoked:
                reused.add(request.ID)
        return reused

    # -- renewal

    def renew_now(self, number: int) -> int | None:
        """Renew a lease and return its TTL, or return None if that would require waiting."""
        now = self.now()
        ttl = None if self._doubtful else self.expiry.renew(number, now)
        if ttl is not None:
            self._note_renewal()
            self.renewed_total += 1
        return ttl

    async def renew(self, number: int) -> int:
        """Renew a lease and return its TTL, or 0 if it does not exist. Raises NotLeader."""
        all_known = False
        while True:
            ttl = self.renew_now(number)
            if ttl is not None:
                return ttl
            await self._running()
            standing = self.expiry.standing(number, self.now())
            if self._doubtful:
                await self._prove()
            elif standing is Standing.EXPIRED:
                await self._ended.setdefault(number, asyncio.Event()).wait()
            elif standing is Standing.CHECKPOINTED:
                await self._clear_checkpoints(number)
            elif standing is Standing.UNKNOWN:
                if all_known:
                    return 0
                await self._prove()
                all_known = True

    async def prove(self) -> None:
        """Wait until the clock is running and leadership is confirmed. Raises NotLeader."""
        await self._running()
        await self._prove()
        if not self.expiry.leading:
            raise errors.NotLeader

    async def _running(self) -> None:
        while not self.expiry.leading:
            if not self.term:
                raise errors.NotLeader
            await self.changed.wait()

    async def _prove(self) -> None:
        """Confirm leadership with a linearizable read. If `term` is unchanged afterwards, this
        member has led until now, and knows every lease granted before the read.
        """
        term, pauses = self.term, self._time.pauses
        await wait_for_result(self._consensus.linearizable)
        if term == self.term:
            self._proved_pauses = pauses

    async def _clear_checkpoints(self, number: int) -> None:
        """Clear a lease's replicated checkpoint before renewing it. Otherwise the next leader would
        give it less than its TTL.
        """
        lease, written = self._lessor.get(number), self.expiry.written(number)
        request = LeaseCheckpointRequest([LeaseCheckpoint(number)], self.term)
        await self._consensus.ask(request)
        is_same_lease = self._lessor.exists(number) and self._lessor.get(number) is lease
        if request.term == self.term and is_same_lease:
            self.expiry.cleared(number, written)
