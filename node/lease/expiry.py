"""LeaseClock: the leader measures the time of all leases, renews them, and revokes the expired
leases.

    elected ─► first entry of the new term applied ─► the clock runs ─► another member leads
                                                          │
                  a lease expires ─► a read proves that this member still leads ─► revoke (log)

Grants and revokes are entries of the log. A renewal is not: it only changes a time in the leader's
memory. So the next leader does not know the renewals, and gives each lease its full time (TTL)
again. For long leases this would be too much. From time to time the leader therefore writes to the
log how much time they have left. Such an entry is a checkpoint.

The next leader may have renewed a lease that this member believes to be expired. So an entry that
ends or shortens a lease names the term of the leader that proposed it, and has no effect in any
other term.

A beat is the regular check for expired leases, 20 times a second.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from esker.mvcc.steps import LongWork
from esker.node.api import errors
from esker.node.api.log_messages import LeaseCheckpoint, LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.apply.lease_expiry import LeaseExpiry, Standing
from esker.node.apply.lessor import Lease
from esker.node.apply.requests import CLUSTER
from esker.node.config.settings import NodeConfig
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import run_in_slices, wait_for_result

log = logging.getLogger("esker.leases")

_BEAT_SECONDS = 0.05
_REVOKES_MAX = 50
"""The largest number of revokes that wait for their answer. With 20 beats a second, at most 1000
leases are revoked in a second.
"""
_CHECKPOINT_MS = 500
_CHECKPOINTS_MAX = 500
"""Every 500 ms the leader writes the checkpoints that are due, at most 500 in one entry."""
_LATE_HEARTBEATS, _LATE_MS = 3, 150
"""If the process did not run for so many heartbeats or milliseconds, whichever is longer, the
cluster may have elected another leader meanwhile.
"""
_LONG_PAUSE_MS = 1000


class RunningTime:
    """The time in ms, by a clock that stands still during long pauses of this process. No client
    can renew its lease while the process does not run, so all leases live longer by such a pause.

    - `pauses`: how many pauses of the process were noticed, also short ones.
    - `_beat_at`: the newest time at which this process was certainly running.
    - `_stood_ms`: how long this clock has stood still.

    `on_long_pause(ms)` is called after each long pause.
    """

    def __init__(
        self, seconds: Callable[[], float], late_ms: int, on_long_pause: Callable[[int], None]
    ) -> None:
        """`seconds()` reads a clock that never goes back."""
        self.pauses = 0
        self._seconds = seconds
        self._late_ms = late_ms
        self._on_long_pause = on_long_pause
        self._stood_ms = 0
        self._beat_at = int(seconds() * 1000)

    def now(self) -> int:
        now = int(self._seconds() * 1000) - self._stood_ms
        gap = now - self._beat_at
        if gap <= self._late_ms:
            return now
        self.pauses += 1
        if gap > _LONG_PAUSE_MS:
            self._stood_ms += gap
            self._on_long_pause(gap)
        else:
            self._beat_at = now
        return self._beat_at

    def beat(self) -> int:
        """Return the time. Call this regularly while the process runs."""
        self._beat_at = self.now()
        return self._beat_at

    def turn_back(self, ms: int) -> None:
        """Give all leases `ms` more, because their clients could not renew them."""
        self._stood_ms += ms
        self._beat_at -= ms


class LeaseClock:
    """Measures the time of all leases while this member is the leader.

    - `term`: the term that this member was elected for; 0 while another member leads.
    - `expiry`: the times of all leases. It is empty until the first entry of `term` is applied,
      because only then does this member know everything that earlier leaders decided.
    - `changed`: an event for callers that wait for a change. When the leader changes or the clock
      starts, this event is set, and a new event takes its place.
    - `_ended`: by lease, the event that renewals of an expired lease wait for. It is set when the
      lease is revoked, or when it is no longer certain that the lease has expired.
    - `_proved_pauses`: how many pauses of the process had happened when a majority last confirmed
      that this member is the leader.
    - `_revoking`: how many leases are being revoked.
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
        self._lessor = replica.applier.lessor
        self._ended: dict[int, asyncio.Event] = {}
        late_ms = max(_LATE_HEARTBEATS * config.heartbeat_interval, _LATE_MS)
        self._time = RunningTime(seconds, late_ms, self._paused)
        self._checkpoint_at = self._proved_pauses = 0
        self._revoking = 0
        self._lessor.grant_observers.append(self._granted)
        self._lessor.revoke_observers.append(self._revoked)
        replica.role_observers.append(self.role_changed)
        replica.term_observers.append(self.term_applied)

    # -- changes of the leader

    def role_changed(self, leads: bool, term: int) -> None:
        """Stop the clock, unless this member is still the leader of the same term. If it was
        elected for a new term, `term_applied` starts the clock again.
        """
        if self.term and not (leads and term == self.term):
            run_in_slices(self.expiry.demote())
            self._release_ended()
        self.term = term if leads else 0
        self._announce_change()

    def term_applied(self, term: int) -> None:
        """Start the clock, if this member was elected for `term`: the first entry of `term` is
        applied.
        """
        if term != self.term or self.expiry.leading:
            return
        begun = self.now()
        self._proved_pauses = self._time.pauses
        leases, extend = self._lessor.all(), self._config.election_timeout
        self._promote(LongWork(self.expiry.promote(leases, begun, extend)), term, begun)

    def _promote(self, work: LongWork[None], term: int, begun: int) -> None:
        """Enter the leases into `expiry`, some of them in each turn of the event loop. The leases
        do not age meanwhile, because clients cannot renew them yet.
        """
        if term != self.term:
            return
        if not work.do_slice():
            asyncio.get_running_loop().call_soon(self._promote, work, term, begun)
            return
        self._time.turn_back(self.now() - begun)
        log.info("counting the time of leases", extra={"leases": len(self.expiry), "term": term})
        self._announce_change()

    def _announce_change(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    def _release_ended(self) -> None:
        """Wake the renewals that wait for the revoke of an expired lease. They check again
        whether the lease has expired.
        """
        for ended in self._ended.values():
            ended.set()
        self._ended.clear()

    def _granted(self, lease: Lease) -> None:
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
            log.warning("leases live longer by a pause of this process", extra={"ms": ms})
            self._release_ended()

    @property
    def _doubtful(self) -> bool:
        """Whether the process has paused since the newest proof that this member is the leader."""
        return self._time.pauses != self._proved_pauses

    async def run(self) -> None:
        """Call `beat` regularly until the task is cancelled."""
        while True:
            await asyncio.sleep(_BEAT_SECONDS)
            self.beat()

    def beat(self) -> None:
        """Revoke expired leases, and write checkpoints when it is time for them."""
        now = self._time.beat()
        if self.expiry.leading:
            self._revoke_expired(now)
            if now >= self._checkpoint_at:
                self._checkpoint_at = now + _CHECKPOINT_MS
                self._write_checkpoints(now)

    def _revoke_expired(self, now: int) -> None:
        """Prove that this member is still the leader, and then revoke the expired leases. If a
        revoke fails, it is tried again after the request timeout.
        """
        retry_ms = int(self._consensus.request_timeout * 1000)
        found = self.expiry.expired(now, _REVOKES_MAX - self._revoking, retry_ms)
        term = self.term

        def proved(error: object) -> None:
            for number in found:
                sure = error is None and term == self.term
                if sure and self.expiry.standing(number, self.now()) is Standing.EXPIRED:
                    self._consensus.propose(LeaseExpireRequest(number, term), revoked, CLUSTER)
                else:
                    self._revoking -= 1

        def revoked(result: object) -> None:
            self._revoking -= 1
            if isinstance(result, Exception):
                log.debug("a lease was not revoked", extra={"error": repr(result)})
            else:
                self.expired_total += 1

        if found:
            self._revoking += len(found)
            self._consensus.linearizable(proved)

    def _write_checkpoints(self, now: int) -> None:
        """Write to the log how much time the long leases have left. If this fails, the next
        checkpoints of these leases contain the right time.
        """

        def written(result: object) -> None:
            if isinstance(result, Exception):
                log.debug("lease checkpoints were not written", extra={"error": repr(result)})

        checkpoints = self.expiry.checkpoints(now, _CHECKPOINTS_MAX)
        if checkpoints:
            request = LeaseCheckpointRequest(checkpoints, self.term)
            self._consensus.propose(request, written, CLUSTER)

    # -- renewals and remaining times

    def renew_now(self, number: int) -> int | None:
        """Renew a lease and return its TTL, if this member can do so without waiting. Otherwise
        return None and change nothing.
        """
        now = self.now()
        ttl = None if self._doubtful else self.expiry.renew(number, now)
        if ttl is not None:
            self.renewed_total += 1
        return ttl

    async def renew(self, number: int) -> int:
        """Renew a lease and return its TTL. Return 0 if the lease does not exist. Raises
        NotLeader.
        """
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
                await self._take_back_checkpoints(number)
            elif standing is Standing.UNKNOWN:
                if all_known:
                    return 0
                await self._prove()
                all_known = True

    async def prove(self) -> None:
        """Return when the clock runs and this member has proved that it is the leader. Raises
        NotLeader.
        """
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
        """Prove with a linearizable read that this member is the leader. If `term` is still the
        same after the read, this member was the leader until now, and it knows all leases that
        were granted before the read.
        """
        term, pauses = self.term, self._time.pauses
        await wait_for_result(self._consensus.linearizable)
        if term == self.term:
            self._proved_pauses = pauses

    async def _take_back_checkpoints(self, number: int) -> None:
        """Delete the checkpoints of a lease from the replicated state before the lease is
        renewed. Otherwise the next leader would give the lease less than its TTL.
        """
        written = self.expiry.written(number)
        request = LeaseCheckpointRequest([LeaseCheckpoint(number)], self.term)
        await self._consensus.ask(request)
        if request.term == self.term:
            self.expiry.cleared(number, written)
