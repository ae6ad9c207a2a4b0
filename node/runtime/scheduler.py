"""Scheduler: shares the event loop fairly between the clients, and leaves time for raft.

Each piece of work is short: to begin a call, to read a value, or one slice of a long read. But one
gRPC connection can ask for thousands of such pieces at once. If they all ran in one turn of the
event loop, the leader would send no heartbeat for seconds, and the other members would elect a new
leader. So the work that does not fit into a turn waits, and the clients are served in rotation
(round robin):

    waiting   A: a1 a2 a3 a4     B: b1     C: c1 c2
    order     a1 b1 c1 a2 │ c2 a3 a4
                          └ TURN_SECONDS are over: the loop reads its sockets and runs raft

A client is a connection, or any other object that identifies the sender of a request.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable

TURN_SECONDS = 0.01
"""The time that waiting work gets in one turn of the event loop. Work that `run` starts at once
gets at most twice as much. A piece of work is never interrupted, so it can exceed either limit.
"""

_Work = tuple[Callable[..., object], tuple[object, ...]]


class Scheduler:
    """Runs the work of clients now or in a later turn. The work of one client keeps its order.

    - `client`: the client whose work is running, or None.
    - `_queues`: the waiting work of each client. The first client is served next. No queue is
      empty, and `_count` is their total length.
    - `_until`: the time up to which more work may run in this turn.
    - `_planned`: whether `_run_waiting` runs in the next turn. It is true whenever work waits.
    """

    def __init__(
        self, call_soon: Callable[[Callable[[], None]], object], now: Callable[[], float]
    ) -> None:
        self.client: object = None
        self._call_soon = call_soon
        self._now = now
        self._queues: OrderedDict[object, deque[_Work]] = OrderedDict()
        self._count = 0
        self._until = now() + TURN_SECONDS
        self._planned = False

    def run(self, client: object, work: Callable[..., object], *arguments: object) -> None:
        """Call `work(*arguments)` for `client`. This happens at once, unless this turn has no time
        left, or earlier work of the client still waits.
        """
        if client in self._queues or (self._now() >= self._until and not self._begin_timing()):
            self.later(client, work, *arguments)
            return
        outer, self.client = self.client, client
        try:
            work(*arguments)
        finally:
            self.client = outer

    def later(self, client: object, work: Callable[..., object], *arguments: object) -> None:
        """Call `work(*arguments)` for `client`, in the next turn of the event loop or later."""
        self._queues.setdefault(client, deque()).append((work, arguments))
        self._count += 1
        self._plan()

    def call_soon(self, work: Callable[..., object], *arguments: object) -> None:
        """Do the same as `later`, for the client whose work is running."""
        self.later(self.client, work, *arguments)

    async def turn_of(self, client: object) -> None:
        """Wait until `client` is served next. The task may then do one piece of work.

        A task runs outside of the scheduler, which cannot measure it. So this counts as a whole
        turn, and at most one such task is woken in each turn of the event loop.
        """
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def wake() -> None:
            if not woken.cancelled():
                woken.set_result(None)
                self._until = self._now()

        self.later(client, wake)
        await woken

    def has_work_of(self, client: object) -> bool:
        """Return whether work of `client` waits."""
        return client in self._queues

    def _begin_timing(self) -> bool:
        """Return whether new work may run although `_until` has passed.

        The scheduler cannot see when a turn begins, so `_until` may belong to an earlier turn. It
        therefore allows TURN_SECONDS more, and plans `_run_waiting` for the next turn. If these
        seconds pass before `_run_waiting` runs, the turn has not ended, and new work must wait.
        """
        if self._planned:
            return False
        self._plan()
        self._until = self._now() + TURN_SECONDS
        return True

    def _plan(self) -> None:
        if not self._planned:
            self._planned = True
            self._call_soon(self._run_waiting)

    def _run_waiting(self) -> None:
        """Run waiting work until the time is over. Work that is added meanwhile does not make this
        turn longer, so a single long read still takes one turn for each slice.
        """
        self._until = self._now() + TURN_SECONDS
        try:
            for _ in range(self._count):
                self.client, queue = self._queues.popitem(last=False)
                work, arguments = queue.popleft()
                self._count -= 1
                if queue:
                    self._queues[self.client] = queue
                work(*arguments)
                if self._now() >= self._until:
                    break
        finally:
            self.client, self._planned = None, False
            self._until = self._now() + TURN_SECONDS
            if self._queues:
                self._plan()

    def check_invariants(self) -> None:
        lengths = [len(queue) for queue in self._queues.values()]
        assert all(lengths) and sum(lengths) == self._count, (lengths, self._count)
        assert self._planned or not lengths, "work waits, but no turn is planned"
