"""What a consumer knows of the jobs that wait, and the upkeep that consumers share.

Every transaction of a consumer also lists the head of the queue, payloads included, so the next one
can claim without reading first. Whoever wants a job moves those that are due, those of consumers
that have died, and those of an old release to the ready list.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from math import inf

from esker.client import op
from esker.client.errors import NoSpace
from esker.client.keys import KeyClient
from esker.client.op import Operation
from esker.client.recipes.queues import runs
from esker.client.recipes.queues.layout import Layout, Record, Stored, count_of, end_of, keys_of
from esker.client.recipes.queues.runs import Requeue, Run
from esker.client.runtime import seams
from esker.protocol import rpcs
from esker.protocol.kv import Event, EventType, KeyValue
from esker.protocol.messages import RangeRequest, RangeResponse

HORIZON_SECONDS = 10.0
"""A listing looks this far ahead for delayed jobs, because etcd counts all keys in a range."""
_PAGE_JOBS_MIN, _PAGE_JOBS_MAX, _PAGE_BYTES = 4, 256, 1 << 20
_WINDOW_JOBS = 1000
"""For the same reason, a long queue is listed only up to about this many jobs from its head."""
_SURVEY_SECONDS = 0.05
"""A busy consumer looks for upkeep this often, and not in every transaction."""
_ORPHAN_SECONDS, _ORPHAN_SECONDS_PER_CONSUMER = 1.0, 0.05
"""How often each consumer looks for orphans, which reads a key for each of the others."""
_RETRY_SECONDS = 1.0
_NARROWING = 0.9
"""Each claim shrinks the spread by this, and each collision doubles it. The two balance when about
one claim in eight collides.
"""
_MOVES_MAX = 40


class Backlog:
    """`jobs` has the head of the ready list as it was at `revision`, by place.

    - `is_whole`: those were all.
    - `_spread`: among how many batches the next is drawn, so that competing consumers collide less.
    - `_job_bytes`: the average size in the last page, which limits the next.
    - `_window_end`, `_listed_until`: where the next listing ends, and where the last one did.
    - `_moves`: how many jobs the next transaction may make ready.
    - `_due`: the Unix time at which the next delayed job is due.
    - `_orphans_at`, `_old_at`: when to look for those, on the monotonic clock, if there may be any.
    """

    def __init__(self, kv: KeyClient, layout: Layout) -> None:
        self.jobs: dict[bytes, Stored] = {}
        self.revision, self.is_whole = 0, False
        self._listed_until, self._moves = b"", _MOVES_MAX
        self._kv, self._layout = kv, layout
        self._spread, self._job_bytes = 1.0, _PAGE_BYTES // _PAGE_JOBS_MIN
        self._ready_end = self._window_end = end_of(layout.ready)
        self._due = self._orphans_at = self._old_at = inf
        self._surveyed_at = self._next_orphan_check = self._next_old_check = -inf

    # -- listing

    def reads(self, wanted: int, *, is_thorough: bool) -> list[RangeRequest]:
        """Return the operations whose responses `update` takes."""
        layout = self._layout
        limit = max(_PAGE_JOBS_MIN, self._page_size(int(wanted * self._spread)))
        self._listed_until = self._ready_end if is_thorough else self._window_end
        ready = RangeRequest(layout.ready, self._listed_until, limit)
        if not is_thorough and seams.clock.monotonic() < self._surveyed_at + _SURVEY_SECONDS:
            return [ready]
        horizon = layout.later_at(seams.clock.time_ns() + int(HORIZON_SECONDS * 1e9))
        return [
            ready,
            keys_of(layout.later, horizon, limit=1),
            count_of(layout.run),
            count_of(layout.old_job),
        ]

    def _page_size(self, wanted: int) -> int:
        return max(1, min(wanted, _PAGE_JOBS_MAX, _PAGE_BYTES // self._job_bytes))

    def update(self, revision: int, responses: Sequence[object], own_runs: int) -> None:
        layout = self._layout
        ready, *survey = (each for each in responses if isinstance(each, RangeResponse))
        skipped = len(layout.ready)
        found = [Stored(pair.key[skipped:], pair.value) for pair in ready.kvs]
        self.jobs, self.revision = {job.place: job for job in found}, revision
        self.is_whole = not ready.more and self._listed_until == self._ready_end
        if found:
            self._job_bytes = 1 + sum(len(job.data) for job in found) // len(found)
        if not ready.more:
            self._window_end = self._ready_end
        elif ready.count > 4 * _WINDOW_JOBS:
            self._window_end = self._window_after(found)
        if survey:
            later, all_runs, old = survey
            self._surveyed_at = seams.clock.monotonic()
            self._due = layout.parse_later(later.kvs[0].key)[0] / 1e9 if later.kvs else inf
            self._orphans_at = self._next_orphan_check if all_runs.count > own_runs else inf
            self._old_at = self._next_old_check if old.count else inf

    def _window_after(self, page: list[Stored]) -> bytes:
        """Assume that the next jobs were put at the same rate as those of this page."""
        alike = [job for job in page if job.priority == page[-1].priority]
        span = (alike[-1].time - alike[0].time + 1) * _WINDOW_JOBS // len(alike)
        return b"%b%b%016x" % (self._layout.ready, page[-1].place[:2], page[-1].time + span)

    def forget(self) -> None:
        """Call this if a listing was lost."""
        self.jobs, self.is_whole = {}, False

    def follow(self, events: Sequence[Event]) -> None:
        """Take in whole revisions, from a watch that has begun no later than the listing."""
        layout, listed_at = self._layout, self.revision
        for kind, pair, _ in events:
            key, is_put = pair.key, kind is EventType.PUT
            if key.startswith(layout.ready):
                # A partial listing would get a gap, and a claim would delete the jobs in it.
                if self.is_whole and pair.mod_revision > listed_at:
                    place, self.revision = key[len(layout.ready) :], pair.mod_revision
                    self.jobs.pop(place, None)
                    if is_put:
                        self.jobs[place] = Stored(place, pair.value)
            elif key.startswith(layout.later) and is_put:
                self.note_due(layout.parse_later(key)[0] / 1e9)
            elif key.startswith(layout.live) and not is_put:
                self._orphans_at = -inf

    def note_due(self, unix_time: float) -> None:
        self._due = min(self._due, unix_time)

    def choose(self, wanted: int) -> list[Stored]:
        """Return neighbors to claim. There must be a job."""
        self._spread = max(1, min(self._spread * _NARROWING, len(self.jobs) / wanted))
        skipped = wanted * seams.random.randrange(int(self._spread)) if self._spread >= 2 else 0
        return runs.fitting(islice(sorted(self.jobs.values()), skipped, None), wanted)

    def note_collision(self) -> None:
        self._spread = 2 * self._spread / _NARROWING

    # -- upkeep

    @property
    def seconds_to_upkeep(self) -> float:
        until_checks = min(self._orphans_at, self._old_at) - seams.clock.monotonic()
        return min(until_checks, self._due - seams.clock.time())

    async def keep_up(self, *, is_thorough: bool = False) -> bool:
        """Do one step of what is due, and return whether there was any. If so, list again.

        With `is_thorough`, leave no check for later. After NoSpace, the ready jobs can still be
        done, which makes room.
        """
        now = seams.clock.monotonic()
        until = sys.float_info.max if is_thorough else now
        if min(self._orphans_at, self._old_at) > until and self._due > seams.clock.time():
            return False
        self._surveyed_at = -inf
        try:
            if self._orphans_at <= until:
                await self._end_orphans()
            if self._due <= seams.clock.time():
                await self._move_due()
            if self._old_at <= until:
                await self._move_old()
        except NoSpace:
            self._moves = 1  # A quota on the ready jobs may be smaller than a batch.
            self._due = seams.clock.time() + _RETRY_SECONDS
            self._surveyed_at = self._next_orphan_check = self._next_old_check = (
                now + _RETRY_SECONDS
            )
            raise
        return True

    async def _move_due(self) -> None:
        layout, self._due = self._layout, inf
        end = layout.later_at(seams.clock.time_ns() + 1)
        request = RangeRequest(layout.later, end, self._page_size(_MOVES_MAX))
        pairs = (await self._kv.call(rpcs.RANGE, request)).kvs
        jobs = [Stored(layout.parse_later(pair.key)[1], pair.value) for pair in pairs]
        await self._move(pairs, jobs)

    async def _move_old(self) -> None:
        layout, self._old_at = self._layout, inf
        self._next_old_check = seams.clock.monotonic() + _RETRY_SECONDS
        locks = self._kv.range(layout.old_lock, prefix=True, keys_only=True)
        locked = {pair.key[len(layout.old_lock) :] async for pair in locks}
        limit = len(locked) + self._page_size(_MOVES_MAX)
        found = self._kv.range(layout.old_job, prefix=True, limit=limit)
        free = {
            place: pair
            async for pair in found
            if (place := pair.key[len(layout.old_job) :]) not in locked
        }
        if not (places := list(free)[:_MOVES_MAX]):
            return
        counts = await self._kv.txn(then=[op.get(layout.old_attempts + place) for place in places])
        jobs = []
        for position, place in enumerate(places):
            attempts = sum(pair.version for pair in counts.found(position))
            record = Record(free[place].value, is_named=True, attempts=attempts)
            jobs.append(Stored.of_old_release(place, b"").with_record(record))
        await self._move([free[place] for place in places], jobs, old_places=places)
        self._next_old_check = -inf

    async def _move(
        self, pairs: Sequence[KeyValue], jobs: list[Stored], old_places: Sequence[bytes] = ()
    ) -> None:
        """Replace the first of these pairs with ready jobs, unless another consumer is faster."""
        layout, jobs = self._layout, runs.fitting(jobs, self._moves)
        pairs, old_places = pairs[: len(jobs)], old_places[: len(jobs)]
        if jobs:
            await self._kv.txn(
                when=[op.mod_revision(pair.key) == pair.mod_revision for pair in pairs],
                then=[
                    *map(layout.put_ready, jobs),
                    *(op.delete(pair.key) for pair in pairs),
                    *(op.delete(layout.old_attempts + place) for place in old_places),
                ],
                idempotent=True,
            )
            self._moves = min(2 * self._moves, _MOVES_MAX)

    async def _end_orphans(self) -> None:
        layout, self._orphans_at = self._layout, inf
        found = await self._kv.txn(then=[keys_of(layout.live), keys_of(layout.run)])
        live = {pair.key[len(layout.live) :] for pair in found.found(0)}
        pause = max(_ORPHAN_SECONDS, len(live) * _ORPHAN_SECONDS_PER_CONSUMER)
        self._next_orphan_check = seams.clock.monotonic() + pause
        for pair in found.found(1):
            if runs.owner_and_size(layout, pair.key)[0] not in live:
                await self.requeue(pair.key, is_crash=True)

    async def requeue_all_of(self, owner: bytes) -> None:
        """Give back the jobs of a consumer that stops in good order."""
        async for pair in self._kv.range(
            self._layout.run + owner + b":", prefix=True, keys_only=True
        ):
            with suppress(NoSpace):
                await self.requeue(pair.key, is_crash=False)

    async def requeue(self, key: bytes, *, is_crash: bool) -> None:
        """End a run, and let its unfinished jobs wait again."""
        layout = self._layout
        name = key[len(layout.run) :]
        keys = key, layout.settled + name, runs.start_key(layout, name)
        while True:
            found = await self._kv.txn(then=[op.get(each) for each in keys])
            if not found.found(0):
                return
            settled = next(iter(found.found(1)), None)
            run = Run.read(layout, found.found(0)[0], settled)
            operations: list[Operation] = run.settling(run.unsettled(), ())
            for job in map(run.jobs.__getitem__, run.unsettled()):
                record = job.record
                if is_crash and (found.found(2) or not record.crashes):
                    record = runs.after_failure(record, runs.WORKER_LOST, is_crash=True)
                operations += runs.requeuing(layout, job, Requeue(record))
            self.note_due(0)
            if await self._kv.txn(when=run.unchanged(), then=operations, idempotent=True):
                return
