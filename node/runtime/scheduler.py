"""The scheduler: shares the event loop fairly among clients, and leaves time for Raft.

Each piece of work is short: parsing a frame, starting an RPC, one slice of a long read. But a
single gRPC connection can ask for thousands of them at once. If they all ran in one loop iteration,
the leader would send no heartbeat for seconds and lose its term. So work that does not fit into an
iteration is queued, and the queues are served round-robin:

    queued    A: a1 a2 a3 a4     B: b1     C: c1 c2
    order     a1 b1 c1 a2 │ c2 a3 a4
                          └ ITERATION_SECONDS are up: the loop polls its sockets and runs Raft

A client is identified by its memory account. None stands for the member itself.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

from esker.node.runtime.memory import Account

ITERATION_SECONDS = 0.01
"""The time that queued work gets in one loop iteration. Work that `run` starts immediately gets
at most twice as much. A piece of work is never interrupted, so it can overrun either limit.
"""

_SLICES: Final = 10
"""While other clients are queued, a loop yields after this fraction of ITERATION_SECONDS."""

T = TypeVar("T")

_Work = tuple[Callable[..., object], tuple[object, ...]]


class Scheduler:
    """Runs work now or in a later loop iteration. The work of one client stays in order.

    - `client`: the client whose work is running.
    - `tasks`: the client of each task that serves a request.
    - `_queues`: the queued work of each client; the first client is next. No queue is empty, and
      `_count` is their total length.
    - `_until`: the time at which this iteration's allowance runs out.
    - `_started`: the time at which the running piece of work started.
    - `_scheduled`: `_run_queued` will run in the next iteration. True whenever work is queued.
    """

    def __init__(
        self, call_soon: Callable[[Callable[[], None]], object], now: Callable[[], float]
    ) -> None:
        self.client: Account | None = None
        self.tasks: dict[asyncio.Task[Any], Account | None] = {}
        self._call_soon, self._on_due = call_soon, self._run_queued
        self._now = now
        self._queues: OrderedDict[Account | None, deque[_Work]] = OrderedDict()
        self._count = 0
        self._started = now()
        self._until = self._started + ITERATION_SECONDS
        self._scheduled = False

    def run(self, client: Account | None, work: Callable[..., object], *arguments: object) -> None:
        """Call `work(*arguments)` immediately, or queue it if this iteration has no time left or
        the client has earlier work queued.
        """
        now = self._now()
        is_behind = self._count > 0 and client in self._queues
        if is_behind or (now >= self._until and not self._start_timing()):
            self.later(client, work, *arguments)
            return
        outer, self.client = self.client, client
        if outer is None:
            self._started = now
        try:
            work(*arguments)
        finally:
            self.client = outer

    def later(
        self, client: Account | None, work: Callable[..., object], *arguments: object
    ) -> None:
        """Call `work(*arguments)` in the next loop iteration at the earliest."""
        self._queues.setdefault(client, deque()).append((work, arguments))
        self._count += 1
        self._schedule()

    def result_of(self, client: Account, work: Callable[[], T]) -> asyncio.Future[T]:
        """Like `later`, for a task that needs the result of CPU-bound `work`."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def run() -> None:
            if not result.cancelled():
                try:
                    result.set_result(work())
                except Exception as error:
                    result.set_exception(error)

        self.later(client, run)
        return result

    def should_yield(self) -> bool:
        """Whether running work that loops should stop and queue the rest with `later`."""
        now = self._now()
        if self._count:
            return now >= self._until or now >= self._started + ITERATION_SECONDS / _SLICES
        return now >= self._until

    def run_steps(self, client: Account | None, steps: Iterator[object]) -> None:
        """Exhaust `steps`, over as many loop iterations as it takes."""
        self.run(client, self._advance, steps)

    def _advance(self, steps: Iterator[object]) -> None:
        for _ in steps:
            if self.should_yield():
                self.later(self.client, self._advance, steps)
                return

    @property
    def task_client(self) -> Account | None:
        """The client of the running task."""
        task = asyncio.current_task()
        return None if task is None else self.tasks.get(task)

    async def checkpoint(self) -> None:
        """Wait until the running task's client is next. The task may then do one piece of work.

        The scheduler cannot time a task, so it wakes at most one of them per loop iteration.
        """
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def wake() -> None:
            if not woken.cancelled():
                woken.set_result(None)
                self._until = self._now()

        self.later(self.task_client, wake)
        await woken

    def _start_timing(self) -> bool:
        """Return whether new work may run even though `_until` has passed.

        The scheduler cannot see an iteration start, so `_until` may date from an earlier one. It
        grants a new allowance and schedules `_run_queued`. If that allowance runs out before
        `_run_queued` is called, this is still the same iteration, and new work has to wait.
        """
        if self._scheduled:
            return False
        self._schedule()
        self._until = self._now() + ITERATION_SECONDS
        return True

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._on_due)

    def _run_queued(self) -> None:
        """Run queued work until time is up. Work queued meanwhile does not extend this iteration,
        so a long read still takes one iteration per slice.
        """
        self._started = self._now()
        self._until = self._started + ITERATION_SECONDS
        try:
            for _ in range(self._count):
                self.client, queue = self._queues.popitem(last=False)
                work, arguments = queue.popleft()
                self._count -= 1
                if queue:
                    self._queues[self.client] = queue
                work(*arguments)
                self._started = self._now()
                if self._started >= self._until:
                    break
        finally:
            self.client, self._scheduled = None, False
            self._until = self._now() + ITERATION_SECONDS
            if self._count:
                self._schedule()

    def check_invariants(self) -> None:
        lengths = [len(queue) for queue in self._queues.values()]
        assert all(lengths) and sum(lengths) == self._count, (lengths, self._count)
        assert self._scheduled or not lengths, "work is queued, but nothing will run it"
