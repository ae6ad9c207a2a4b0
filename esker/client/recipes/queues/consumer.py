"""Executes the steps of a `Planner`, one at a time, and reports their results to it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from contextvars import Context
from itertools import count
from math import inf
from typing import NamedTuple, Protocol

from esker.client import op
from esker.client.errors import (
    Compacted,
    Error,
    JobLost,
    LeaseNotFound,
    LockLost,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from esker.client.keys import Claim, KeyClient, Part
from esker.client.op import Operation, TxnResult
from esker.client.recipes.expiry import Expiry
from esker.client.recipes.queues import outcomes, recovery, transactions
from esker.client.recipes.queues.backlog import Backlog
from esker.client.recipes.queues.layout import REMOVED, Entry, Layout
from esker.client.recipes.queues.line import Line
from esker.client.recipes.queues.outcomes import Delete
from esker.client.recipes.queues.planner import (
    Deliver,
    Exchange,
    Join,
    List,
    Planner,
    Probation,
    Simply,
    Sleep,
    State,
    Step,
)
from esker.client.recipes.queues.records import datetime_of
from esker.client.recipes.queues.transactions import Claiming, Held, Run, nested, pages_in
from esker.client.runtime import seams
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.protocol.kv import KeyValue

RELEASE_SECONDS = 5.0
"""How long each stage of a shutdown waits for the cluster."""
_FLAT_READS_MAX = 8
_UNWATCHED_SECONDS = 0.1
"""A consumer that ends sooner needs no watch for removals."""


class Handler(Protocol):
    """An `Attempt`. `fences` are the outer claims under which its job is done."""

    deadline: float
    fences: Sequence[Claim]

    def begin(self, held: Held, claim: Part) -> bool:
        """Take a job. Return False if the handler no longer waits for one."""

    def refuse(self, error: Error | None) -> None:
        """It gets no job."""

    def interrupt(self, reason: str) -> None:
        """Stop working on the job."""

    def detach_from(self, task: asyncio.Task[object] | None) -> None:
        """If the block runs in this task, give its job back now, without canceling the task."""

    def reconsider(self, error: Error | None) -> None:
        """Give the job a new outcome, because it was removed, or the last one was rejected."""

    def finish(self, *, is_stored: bool) -> None:
        """The consumer no longer has the job."""


class Role(NamedTuple):
    """Handlers can share a consumer if they agree on this. A `worker` has a consumer of its own."""

    ttl: int
    is_isolated: bool = False
    worker: object = None


class _Registration:
    """What lasts as long as a consumer's lease.

    - `kv`: the client, retrying for as long as `claim` lasts.
    - `known_at`: the revision up to which all removals of its jobs have been handled.
    - `removals`: the `ended:` keys of those that have been seen since the last step.
    - `may_have_keys`: a run or a mark may exist that the planner does not know of.
    """

    def __init__(self, kv: KeyClient, claim: Claim, owner: bytes, line: Line) -> None:
        self.kv, self.held = kv.with_options(**claim.patience), claim.held
        self.claim, self.owner, self.line = claim, owner, line
        self.worker, self.numbers = seams.process_name(), count()
        self.known_at = claim.revision
        self.removals: set[bytes] = set()
        self.may_have_keys = False


class Consumer:
    """It starts with its first handler, and calls `on_end` once it has been idle for a while.

    `_is_leaving` is set while it gives up its lease, which must not be canceled.
    """

    def __init__(
        self,
        kv: KeyClient,
        layout: Layout,
        role: Role,
        *,
        expiry: Expiry,
        probation: Probation,
        on_end: Callable[[], object],
    ) -> None:
        self._kv, self._layout, self._role = kv.with_options(retry_timeout=None), layout, role
        self._expiry = expiry
        self._planner: Planner[Handler] = Planner(
            Backlog(layout, seams.random.randrange), probation
        )
        self._handlers: dict[Held, Handler] = {}
        self._own: _Registration | None = None
        self._is_leaving = False
        self._loop = asyncio.get_running_loop()
        self._alarm: asyncio.Future[None] | None = None
        self._task = asyncio.create_task(self._run(on_end), context=Context())

    # -- for handlers

    @property
    def is_draining(self) -> bool:
        return self._planner.is_draining

    def ask(self, handler: Handler) -> None:
        """Call its `begin` or its `refuse`, now or later."""
        if held := self._planner.ask(handler, seams.clock.monotonic()):
            self._deliver(handler, held)
        else:
            self._wake()

    def withdraw(self, handler: Handler) -> None:
        self._planner.withdraw(handler)
        self._wake()

    def end(self, held: Held) -> None:
        """Store the job's outcome, and then call its handler's `finish`."""
        self._planner.end(held)
        self._wake()

    def drain(self) -> None:
        """Refuse all handlers. If this process is killed from now on, that costs no attempt."""
        self._planner.drain()
        self._wake()

    async def close(self, caller: asyncio.Task[object] | None = None) -> None:
        """Interrupt the running jobs, give them back, and return once the lease has ended."""
        self.drain()
        for held in list(self._planner.jobs[State.RUNNING]):
            self._handlers[held].detach_from(caller)  # Canceling it would cancel the closing.
            self._handlers[held].interrupt("the client was closed")
        if self._planner.has_jobs:
            await asyncio.wait([self._task], timeout=RELEASE_SECONDS)
        if not (self._is_leaving or self._task.cancelling()):
            self._task.cancel()
        await asyncio.wait([self._task], timeout=RELEASE_SECONDS)

    def _deliver(self, handler: Handler, held: Held) -> None:
        assert self._own is not None
        part = self._own.claim.part(held.run.key, held.run.revision, held.ended_key)
        if handler.begin(held, part):
            self._handlers[held] = handler
        else:
            self._planner.end(held)

    def _refuse_all(self, error: Error) -> None:
        for handler in list(self._planner.handlers):
            self._planner.withdraw(handler)
            handler.refuse(error)

    # -- following the plan

    async def _run(self, on_end: Callable[[], object]) -> None:
        try:
            await self._follow_plan()
        except Error as error:  # For example, the endpoints are wrong.
            self._refuse_all(error)
        finally:
            on_end()
            self._refuse_all(Error("the client is closed"))

    async def _follow_plan(self) -> None:
        while True:
            try:
                if self._own is not None:
                    self._own.line.report_to(self._planner)
                    self._stop_removed_jobs(self._own)
                step = self._planner.step(seams.clock.monotonic(), seams.clock.time_ns())
                if step is Simply.STOP:
                    return
                await self._execute(step)
            except Rejected as error:
                if self._own is None:
                    raise
                self._refuse_all(error)  # The running jobs keep their claims.
                await self._sleep(seams.clock.monotonic() + PAUSE_SECONDS_MAX)

    async def _execute(self, step: Step[Handler]) -> None:
        planner, own, clock = self._planner, self._own, seams.clock
        if isinstance(step, Sleep):
            await self._sleep(step.until)
        elif isinstance(step, Deliver):
            if step.job is None:
                step.handler.refuse(None)
            else:
                self._deliver(step.handler, step.job)
        elif isinstance(step, List):
            found = await self._kv.txn(then=nested(step.reads))
            planner.listed(step.reads, found.revision, pages_in(found.responses), clock.monotonic())
        elif step is Simply.RECOVER:
            others, has_changed = await recovery.recover_all(self._kv, self._layout, self._expiry)
            planner.recovered(others, clock.monotonic(), has_changed=has_changed)
        elif own is None:
            assert step is Simply.REGISTER, step
            await self._register()
        elif isinstance(step, Exchange):
            await self._exchange(own, step)
        elif isinstance(step, Join):
            operations = [*own.line.joining(), *nested(step.reads)]
            found = await own.kv.fenced_by(own.claim).txn(then=operations, idempotent=True)
            ahead, *pages = pages_in(found.responses)
            own.line.watch(found.revision, ahead)
            planner.listed(step.reads, found.revision, pages, clock.monotonic())
            planner.joined(ahead.count)
        else:
            assert step is Simply.LEAVE, step
            await own.line.leave()

    async def _sleep(self, until: float) -> None:
        self._alarm, timer = self._loop.create_future(), None
        if until < inf:
            timer = self._loop.call_later(until - seams.clock.monotonic(), self._wake)
        try:
            await self._alarm
        finally:
            self._alarm = None
            if timer is not None:
                timer.cancel()

    def _wake(self) -> None:
        if self._alarm is not None and not self._alarm.done():
            self._alarm.set_result(None)

    # -- the lease

    async def _register(self) -> None:
        """Follow the plan with a lease, until that is no longer needed, or is lost."""
        owner = seams.random.randbytes(8).hex().encode()
        key, ttl = self._layout.live + owner, self._role.ttl
        try:
            async with self._kv.claim(key, seams.process_name(), ttl=ttl, lost=JobLost) as claim:
                line = Line(self._kv, self._layout, claim, self._wake)
                await self._follow_plan_as(_Registration(self._kv, claim, owner, line))
        except (JobLost, Unavailable, OutcomeUnknown):
            if not self.is_draining:
                await self._sleep(seams.clock.monotonic() + PAUSE_SECONDS_MAX)
        finally:
            self._is_leaving = False

    async def _follow_plan_as(self, own: _Registration) -> None:
        self._own, reason = own, "its consumer has stopped"
        self._planner.registered()
        watching = asyncio.create_task(self._watch_removals(own))
        try:
            await self._follow_plan()
        except Error as error:
            reason = str(error)
            raise
        finally:
            self._is_leaving = True
            try:
                own.claim.check()
                must_release = own.may_have_keys or self._planner.has_jobs
            except LockLost as error:
                must_release, reason = False, str(error)
            watching.cancel()
            own.line.stop_watching()
            self._planner.unregistered()
            handlers, self._handlers, self._own = self._handlers, {}, None
            for handler in handlers.values():
                handler.interrupt(reason)
                handler.finish(is_stored=False)
            if must_release:
                await self._release(own)

    async def _release(self, own: _Registration) -> None:
        """Give back what is left. A claim that is still on its way then fails, or is found."""
        with suppress(Error, TimeoutError):
            async with asyncio.timeout(RELEASE_SECONDS):
                await own.claim.release(op.put(self._layout.draining_key(own.owner), b""))
                await recovery.recover(self._kv, self._layout, self._expiry, own.owner)

    # -- removals

    async def _watch_removals(self, own: _Registration) -> None:
        """Without this, a removal would be noticed only at the next exchange."""
        await asyncio.sleep(_UNWATCHED_SECONDS)
        prefix = self._layout.ended + own.owner + b":"
        with suppress(Error):
            while True:
                found = await self._kv.txn(then=[op.get(prefix, prefix=True)])
                self._note_removals(own, found.found(0))
                watch = self._kv.watch(prefix, prefix=True, start_revision=found.revision + 1)
                with suppress(Compacted):
                    async with aclosing(watch):
                        async for event in watch:
                            self._note_removals(own, [event.kv])

    def _note_removals(self, own: _Registration, marks: Iterable[KeyValue]) -> None:
        own.removals.update(pair.key for pair in marks if pair.value == REMOVED)
        if own.removals:
            self._wake()

    def _stop_removed_jobs(self, own: _Registration) -> None:
        if not own.removals:
            return
        removals, own.removals = own.removals, set()
        for state, jobs in self._planner.jobs.items():
            for held in [each for each in jobs if each.ended_key in removals]:
                if held.is_removed:
                    continue
                held.is_removed, held.outcome = True, outcomes.removed(held.job)
                if state is State.RUNNING:
                    self._handlers[held].interrupt("the job was removed")
                elif held in self._handlers:
                    self._handlers[held].reconsider(None)

    # -- exchanges

    async def _exchange(self, own: _Registration, step: Exchange) -> None:
        planner, had_keys = self._planner, own.may_have_keys
        run = self._new_run(own, step.claiming) if step.claiming else None
        own.may_have_keys = True
        rejection = result = None
        try:
            result = await self._send(own, step, run)
        except (Rejected, LockLost) as error:
            own.claim.check()
            rejection = error
        if result:
            self._note_stored(own, step.ending, result.revision)
        else:
            planner.not_stored()
        jobs: list[Held] | None = []
        if result and result.responses:
            pages = pages_in(result.responses)
            if run and getattr(result.responses[0], "succeeded", False):
                run.revision = result.revision
                jobs = transactions.claimed(self._layout, run, pages)
            listing = list(pages)[-len(step.reads) :]  # An `on_done` may have read something too.
            planner.listed(step.reads, result.revision, listing, seams.clock.monotonic())
        else:
            planner.outdated()
            if result or rejection:  # The response was lost, or etcd has applied what it rejected.
                jobs = None
        if run:
            if jobs is None:
                jobs = await self._read_run(own, run)
            planner.claimed(step.claiming, jobs, seams.clock.monotonic())
        own.may_have_keys = had_keys or step.is_draining
        if rejection:
            self._handle_rejection(own, step.ending, rejection)
        elif result is not None and not result:
            self._handle_conflict(own, step.ending, result)

    async def _read_run(self, own: _Registration, run: Run) -> list[Held]:
        try:
            return (await recovery.read_run(own.kv, self._layout, run.key))[0]
        except Rejected as error:  # Its jobs would stay claimed, without a handler.
            raise own.claim.lose(f"a claim could not be read: {error}") from error

    def _new_run(self, own: _Registration, entries: list[Entry]) -> Run:
        name = b"%b:%x:%d" % (own.owner, next(own.numbers), len(entries))
        started = datetime_of(seams.clock.time_ns())
        return Run(
            self._layout, name, Claiming(entries, own.worker, started, self._role.is_isolated)
        )

    async def _send(self, own: _Registration, step: Exchange, run: Run | None) -> TxnResult:
        layout = self._layout
        await recovery.lease_results(own.kv, self._expiry, step.ending)
        ending = transactions.ending(layout, own.owner, step.ending, own.known_at)
        # The claim comes first, so that it cannot delete a job that an `on_done` puts.
        then: list[Operation] = []
        if run:
            then.append(transactions.claiming(layout, run, step.listed_at))
        if step.is_draining:
            then.append(op.put(layout.draining_key(own.owner), b""))
        then += [*ending.then, *nested(step.reads, _FLAT_READS_MAX)]
        fences = [
            claim
            for held in step.ending
            if isinstance(held.outcome, Delete) and not held.is_removed
            for claim in self._handlers[held].fences
        ]
        kv = own.kv.fenced_by(*fences) if fences else own.kv
        own.claim.check()
        return await kv.txn_once(
            when=[own.held, *ending.when], then=then, otherwise=ending.otherwise
        )

    def _note_stored(self, own: _Registration, jobs: list[Held], revision: int) -> None:
        own.known_at = revision
        self._planner.stored(seams.clock.monotonic())
        for held in jobs:
            held.run.ended += 1
            if handler := self._handlers.pop(held, None):
                handler.finish(is_stored=True)

    def _handle_conflict(self, own: _Registration, jobs: list[Held], result: TxnResult) -> None:
        """The jobs are sent again if anything that has been learned explains the failure."""
        marks, has_changed = transactions.learn(jobs, result.responses)
        news = {pair.value for pair in marks if pair.mod_revision > own.known_at}
        if news - {REMOVED} or not (news or has_changed):
            raise own.claim.lose("the keys of its jobs were changed")
        own.known_at = result.revision
        self._note_removals(own, marks)

    def _handle_rejection(self, own: _Registration, jobs: list[Held], error: Error) -> None:
        """Send each job alone, to find the one that is to blame."""
        if not jobs:
            raise error
        held = jobs[0]
        if not held.is_solo:
            for each in jobs:
                each.is_solo = True
                if isinstance(error, LeaseNotFound):
                    self._expiry.forget(each.lease)
        elif isinstance(held.outcome, Delete) and not held.is_removed:
            self._handlers[held].reconsider(error)
        else:
            raise own.claim.lose(f"a job could not be given back: {error}") from error
