"""Claims and ends the jobs of one queue, for all the takers on one loop.

One task sends one transaction at a time. Each ends the jobs that have finished, claims as many as
there are takers, and lists the next ones. While takers keep coming right back for more, it also
claims a job for each one that is finishing, so a job costs at most one round trip.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import Context
from itertools import count
from math import inf
from typing import NamedTuple

from esker.client import op
from esker.client.errors import (
    Error,
    JobLost,
    LockLost,
    NoSpace,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from esker.client.keys import Claim, KeyClient
from esker.client.op import Operation, TxnResult
from esker.client.recipes.queues.backlog import Backlog
from esker.client.recipes.queues.endings import Batch, Endings, Held
from esker.client.recipes.queues.layout import Layout, keys_of
from esker.client.recipes.queues.line import Line
from esker.client.recipes.queues.runs import Bury, Done, Outcome, Requeue, Run, start_key
from esker.client.recipes.queues.solitude import Solitude
from esker.client.runtime import seams
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX

_RETURN_SECONDS = 0.02
"""A taker that comes back within this time is in a loop. A job that was claimed for it waits as
long, and so does a consumer's place in the line.
"""
_STREAK_MIN = 4
"""Jobs are claimed in advance only after this many takers have come back."""
_LINGER_SECONDS = 0.5
"""How long a consumer without takers or jobs keeps its lease."""
_BURIAL_RETRY_SECONDS = 600.0
RELEASE_SECONDS = 5.0
"""How long a shutdown waits for its jobs to be given back."""


class _Taker(NamedTuple):
    """`result` gets None if there is no job by the `deadline`. With `is_nested`, it is in a job."""

    result: asyncio.Future[Held | None]
    deadline: float
    is_nested: bool


class Consumer:
    """It starts with its first taker, and calls `on_end` once it has been without any for a while.

    - `_patient`: the client, fenced by the current claim, and retrying for as long as that lasts.
    - `_stock`: the jobs that are claimed, but have no taker yet, until `_stock_until`.
    - `_held`: all that are claimed, until they have ended.
    - `_streak`: how many takers in a row have come right back.
    - `_used_at`: when it last had a taker or a job.
    """

    def __init__(
        self,
        kv: KeyClient,
        layout: Layout,
        ttl: int,
        solitude: Solitude,
        on_end: Callable[[], object],
    ) -> None:
        self._kv, self._layout, self._ttl = kv.with_options(retry_timeout=None), layout, ttl
        self._patient, self._solitude = self._kv, solitude
        self._backlog = Backlog(self._kv, layout)
        self._endings = Endings(layout)
        self._takers: deque[_Taker] = deque()
        self._stock: deque[Held] = deque()
        self._held: dict[Held, None] = {}
        self._runs: set[Run] = set()
        self._numbers = count()
        self._streak = 0
        self._stock_until = self._ended_at = self._used_at = -inf
        self._is_closing = False
        self._wake = asyncio.Event()
        solitude.observers[self._wake] = None
        self._task = asyncio.create_task(self._run(on_end), context=Context())

    # -- for takers

    async def next(self, wait: float | None, *, is_nested: bool) -> Held | None:
        """Return a claimed job, or None if there is none after `wait` seconds."""
        now = seams.clock.monotonic()
        is_back = wait is None and now - self._ended_at < _RETURN_SECONDS
        self._streak = self._streak + 1 if is_back else 0
        if self._stock and not self._takers and self._solitude.admits(is_nested):
            return self._solitude.deliver(self._stock.popleft())
        result: asyncio.Future[Held | None] = asyncio.get_running_loop().create_future()
        self._takers.append(_Taker(result, inf if wait is None else now + wait, is_nested))
        self._wake.set()
        try:
            return await result
        except asyncio.CancelledError:
            has_result = result.done() and not result.cancelled() and not result.exception()
            if has_result and (held := result.result()):
                self.end(held, Requeue(held.record))
            self._wake.set()
            raise

    async def start_alone(self, held: Held, *, is_nested: bool) -> None:
        """Wait until a job that has lost a worker may start. Only then does another loss count."""
        await self._solitude.start(held, is_nested=is_nested)
        held.run.has_stops = True
        marking = op.put(start_key(self._layout, held.run.name), b"")
        try:
            await self._patient.fenced_by(held.claim).txn(then=[marking], idempotent=True)
        except JobLost as error:  # The consumer may hear of that only after the job has started.
            held.interrupt(error)
        except Error:
            pass  # A full database must not keep its queues from draining.

    def end(
        self, held: Held, outcome: Outcome, fences: Sequence[Claim] = ()
    ) -> asyncio.Future[Error | None]:
        """Return a future with the error, if any. The job ends even if nobody waits for that."""
        self._solitude.leave(held)
        self._wake.set()
        return self._endings.add(held, outcome, fences)

    async def give_back_stock(self) -> None:
        """Call this if the takers will not come back."""
        if ending := self._return_stock():
            await asyncio.wait(ending, timeout=RELEASE_SECONDS)

    def _return_stock(self) -> list[asyncio.Future[Error | None]]:
        stock, self._stock, self._streak = self._stock, deque(), 0
        return [self.end(held, Requeue(held.record)) for held in stock]

    async def close(self, caller: asyncio.Task[object] | None) -> None:
        """Interrupt the running jobs, and give them back without counting their attempts."""
        self._is_closing, self._streak = True, 0
        self._wake.set()
        for held in self._held:
            if held.task is caller:
                held.scope = None  # Canceling its block would cancel the closing itself.
        if not self._runs:  # A claim that is on its way has to arrive before it can be given back.
            self._task.cancel()
        await asyncio.wait([self._task], timeout=RELEASE_SECONDS)
        self._task.cancel()

    # -- its task

    async def _run(self, on_end: Callable[[], object]) -> None:
        try:
            while not self._is_closing and self._has_takers:
                try:
                    await self._look_last()  # This also raises if the endpoints are wrong.
                    if self._has_takers:
                        await self._claim_and_serve()
                except Error as error:
                    self._fail_takers(error)
        finally:
            on_end()
            del self._solitude.observers[self._wake]
            self._fail_takers(Error("the client is closed"))

    async def _claim_and_serve(self) -> None:
        """Return once it is unused, or has lost its lease. Raises what the takers should get."""
        owner = seams.random.randbytes(8).hex().encode()
        key, holder = self._layout.live + owner, seams.process_name()
        try:
            async with self._kv.claim(key, holder, ttl=self._ttl, lost=JobLost) as claim:
                await self._serve_and_stop(claim, owner)
        except (JobLost, Unavailable, OutcomeUnknown):
            await asyncio.sleep(PAUSE_SECONDS_MAX)

    async def _serve_and_stop(self, claim: Claim, owner: bytes) -> None:
        line, reason = Line(self._kv, self._layout, claim), "its consumer has failed"
        self._patient = self._kv.fenced_by(claim).with_options(**claim.patience)
        is_orderly = False
        try:
            await self._serve(claim, owner, line)
            is_orderly, reason = True, "the client was closed"
        except asyncio.CancelledError:
            reason = "the event loop is ending"
            try:
                claim.check()
                is_orderly = True
            except LockLost as error:
                reason = str(error)
            raise
        except Error as error:
            reason = str(error)
            raise
        finally:
            has_runs = bool(self._runs)
            self._give_up(JobLost(f"the job's claim was lost: {reason}"))
            await line.unsettle()
            if is_orderly and has_runs:
                with suppress(Error, TimeoutError):
                    async with asyncio.timeout(RELEASE_SECONDS):
                        await self._backlog.requeue_all_of(owner)

    def _give_up(self, error: JobLost) -> None:
        for held in self._held:
            held.interrupt(error)
        self._endings.clear()
        for each in (self._held, self._runs, self._stock):
            each.clear()

    async def _serve(self, claim: Claim, owner: bytes, line: Line) -> None:
        self._used_at = seams.clock.monotonic()
        while True:
            self._wake.clear()
            await line.follow(self._backlog)
            wanted = 0 if self._is_closing else self._hand_out()
            now = seams.clock.monotonic()
            if self._takers or self._held or self._ended_at > self._used_at:
                self._used_at = now
            if self._is_closing and not self._endings:
                return
            try:
                if await self._step(claim, owner, line, wanted):
                    continue
            except Rejected as error:
                self._fail_takers(error)
                continue
            if not (self._takers or self._held) and now >= self._used_at + _LINGER_SECONDS:
                return
            line.listen(self._wake)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._seconds_to_step(line, wanted)):
                    await self._wake.wait()

    async def _step(self, claim: Claim, owner: bytes, line: Line, wanted: int) -> bool:
        """Do the most urgent thing. Return False if there is nothing to do but wait."""
        backlog, now = self._backlog, seams.clock.monotonic()
        if self._stock and now >= self._stock_until:
            self._return_stock()
        # A consumer that is not woken for new jobs has no reason to keep up, unless it is busy.
        is_active = not line.is_joined or bool(backlog.jobs)
        is_busy = wanted or self._streak >= _STREAK_MIN
        if (line.is_head or (is_busy and is_active)) and backlog.seconds_to_upkeep <= 0:
            with suppress(NoSpace):
                await backlog.keep_up()
                await self._look(wanted or 1)
        if self._endings or (wanted and backlog.jobs):
            await self._exchange(claim, owner, wanted)
        elif self._deadline <= now:
            await self._look_last()
        elif wanted and not backlog.is_whole:
            await self._look(wanted)
        elif (wanted or line.is_head) and line.look_at <= now:
            await self._join(line, wanted)
        elif line.is_joined and not wanted and self._must_leave(line, now):
            await line.leave()
        else:
            return False
        return True

    def _must_leave(self, line: Line, now: float) -> bool:
        """A busy consumer stays at the head until there is a job for another. It is often idle
        again before that, and nobody had to be woken.
        """
        has_work_for_others = self._backlog.jobs or not self._backlog.is_whole
        has_no_taker = not (self._takers or self._held) and now >= self._used_at + _RETURN_SECONDS
        return bool(has_work_for_others) or has_no_taker or not line.is_head

    def _seconds_to_step(self, line: Line, wanted: int) -> float | None:
        times = [self._deadline]
        if self._stock:
            times.append(self._stock_until)
        if wanted or line.is_head:
            times.append(line.look_at)
        if line.is_joined and not (self._takers or self._held):
            times.append(self._used_at + _RETURN_SECONDS)
        if not (self._takers or self._held):
            times.append(self._used_at + _LINGER_SECONDS)
        seconds = min(times) - seams.clock.monotonic()
        if line.is_head:
            seconds = min(seconds, self._backlog.seconds_to_upkeep)
        return None if seconds == inf else seconds

    # -- takers

    @property
    def _has_takers(self) -> bool:
        self._takers = deque(each for each in self._takers if not each.result.done())
        return bool(self._takers)

    @property
    def _deadline(self) -> float:
        return min((each.deadline for each in self._takers), default=inf)

    def _hand_out(self) -> int:
        """Give the stock to the takers. Return how many more jobs they can have."""
        waiting: deque[_Taker] = deque()
        for taker in self._takers:
            if taker.result.done():
                continue
            if self._stock and self._solitude.admits(taker.is_nested):
                taker.result.set_result(self._solitude.deliver(self._stock.popleft()))
            else:
                waiting.append(taker)
        self._takers = waiting
        return sum(self._solitude.admits(taker.is_nested) for taker in waiting)

    def _fail_takers(self, error: Error) -> None:
        while self._takers:
            if not (result := self._takers.popleft().result).done():
                result.set_exception(error)

    # -- requests

    async def _look(self, wanted: int = 1) -> None:
        found = await self._kv.txn(
            then=self._backlog.reads(wanted, is_thorough=not self._backlog.jobs)
        )
        self._backlog.update(found.revision, found.responses, len(self._runs))

    async def _look_last(self) -> None:
        """Look everywhere. Then tell the takers whose time is up, if there is no job for them."""
        backlog, started = self._backlog, seams.clock.monotonic()
        backlog.forget()
        await self._look()
        with suppress(NoSpace):
            if await backlog.keep_up(is_thorough=True):
                await self._look()
        for taker in self._takers:
            has_hope = backlog.jobs and self._solitude.admits(taker.is_nested)
            if taker.deadline <= started and not (has_hope or taker.result.done()):
                taker.result.set_result(None)

    async def _join(self, line: Line, wanted: int) -> None:
        joining, reads = line.joining(), self._backlog.reads(wanted, is_thorough=True)
        found = await self._patient.txn(then=[*joining, *reads], idempotent=True)
        self._backlog.update(found.revision, found.responses[len(joining) :], len(self._runs))
        await line.settle(found.revision, found.responses[len(joining) - 1])

    async def _exchange(self, claim: Claim, owner: bytes, wanted: int) -> None:
        """End some jobs, claim others, and list the next, in one transaction."""
        backlog, batch = self._backlog, self._endings.next_batch()
        if self._streak >= _STREAK_MIN and self._solitude.admits(False):
            wanted += max(0, len(batch.jobs) - len(self._stock))
        run, reads, claiming = None, [], []
        if batch.has_room:
            if wanted and backlog.jobs:
                run = Run.new(self._layout, owner, next(self._numbers), backlog.choose(wanted))
                claiming.append(run.claiming(backlog.revision))
                self._runs.add(run)
            reads = backlog.reads(max(wanted, len(batch.jobs)), is_thorough=False)
        result = await self._send(claim, batch, [*claiming, *reads])
        if run is not None:
            await self._stock_up(claim, run, result, len(batch.then))
        if isinstance(result, Error):
            raise result
        if result and reads and result.responses:
            backlog.update(result.revision, result.responses[-len(reads) :], len(self._runs))
        elif reads:
            backlog.forget()

    async def _send(
        self, claim: Claim, batch: Batch, others: list[Operation]
    ) -> TxnResult | Error | None:
        """Return None if the batch has been queued again, or an error that is not a job's."""
        kv = self._patient.fenced_by(*batch.fences) if batch.fences else self._patient
        try:
            result = await kv.txn_once(
                when=batch.when, then=[*batch.then, *others], otherwise=batch.otherwise
            )
        except (Rejected, LockLost) as error:
            claim.check()
            if not batch.jobs:
                return error
            held = batch.jobs[0]
            if others or len(batch.jobs) > 1:
                self._endings.split(batch)
            elif isinstance(held.outcome, Done):
                held.finish(error)  # Its taker ends it again, as a failure.
            elif isinstance(held.outcome, Bury):  # The dead letters may be at a quota.
                held.outcome = Requeue(held.outcome.record, _BURIAL_RETRY_SECONDS)
                self._endings.split(batch)
            else:
                raise claim.lose(f"a job could not be given back: {error}") from error
            return None
        if result:
            self._note_ended(batch)
            return result
        if not self._endings.learn_successors(batch, result):
            raise claim.lose("the keys of its jobs were changed")
        return None

    def _note_ended(self, batch: Batch) -> None:
        for run in {held.run: None for held in batch.jobs}:
            run.settled_version += 1
        for held in batch.jobs:
            run = held.run
            run.settled.add(held.position)
            if not isinstance(held.outcome, Done):
                run.has_stops = True
            if held.successor or (isinstance(held.outcome, Requeue) and not held.outcome.delay):
                self._backlog.note_due(0)
            if len(run.settled) == len(run.jobs):
                self._runs.discard(run)
            del self._held[held]
            held.finish(None)
            self._ended_at = seams.clock.monotonic()

    async def _stock_up(
        self, claim: Claim, run: Run, result: TxnResult | Error | None, position: int
    ) -> None:
        """Find out whether the run was claimed."""
        if isinstance(result, TxnResult) and result.responses:
            is_claimed = getattr(result.responses[position], "succeeded", False)
            run.revision = result.revision if is_claimed else 0
        else:  # The response was lost, or etcd may have applied what it has rejected.
            found = await self._patient.txn(then=[keys_of(run.key, run.key + b"\0")])
            run.revision = sum(pair.create_revision for pair in found.found(0))
        if not run.revision:
            self._runs.discard(run)
            self._backlog.note_collision()
            return
        jobs = [Held(claim, run, position) for position in range(len(run.jobs))]
        self._held.update(dict.fromkeys(jobs))
        self._stock += jobs
        self._stock_until = seams.clock.monotonic() + _RETURN_SECONDS
