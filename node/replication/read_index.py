"""Linearizable reads, batched into rounds that each share one read index request.

    reads queue up ──► a round requests the read index ──► this member applies up to that index
                                                                           └──► the reads proceed

The leader confirms its leadership before responding, so the index covers every write that was
acknowledged before the round started. Reads that arrive later must wait for the next round.

A round retries if it gets no response or the leader changes. Each request has its own token, so a
late response from an earlier leader is recognized and ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from esker.node.runtime.callbacks import Done

_RETRY_SECONDS: Final = 0.5


class _Round:
    """The reads that share a read index. `deadline` is the earliest of their deadlines."""

    __slots__ = ("deadline", "index", "readers", "retry_at", "tokens")

    def __init__(self, readers: list[Done], deadline: float) -> None:
        self.readers = readers
        self.deadline = deadline
        self.retry_at = 0.0
        self.tokens: set[int] = set()
        self.index = 0

    def finish(self, result: Exception | None) -> None:
        for done in self.readers:
            done(result)


class LinearizableReads:
    """One member's pending linearizable reads.

    - `_gathering`: the reads for the next round.
    - `_inflight`: the round that is waiting for the leader.
    - `_applying`: the rounds that have their index and are waiting for it to be applied.
    - `slow_total`: the number of requests retried after a timeout.
    - `failed_total`: the number of failed rounds.
    """

    def __init__(
        self,
        *,
        request_index: Callable[[int], None],
        applied: Callable[[], int],
        call_soon: Callable[[Callable[[], None]], object],
        now: Callable[[], float],
        timeout_seconds: float,
        first_token: int,
    ) -> None:
        self._request_index = request_index
        self._applied = applied
        self._call_soon = call_soon
        self._now = now
        self._timeout = timeout_seconds
        self._token = first_token
        self._gathering: list[Done] = []
        self._gathering_since = 0.0
        self._scheduled = False
        self._inflight: _Round | None = None
        self._applying: list[_Round] = []
        self.slow_total = 0
        self.failed_total = 0

    def wait(self, done: Done) -> None:
        """Call `done(None)` once a local read is linearizable, or `done(error)`."""
        if not self._gathering:
            self._gathering_since = self._now()
        self._gathering.append(done)
        if self._inflight is None and not self._scheduled:
            self._scheduled = True
            self._call_soon(self._begin)

    def _begin(self) -> None:
        self._scheduled = False
        if self._inflight is not None or not self._gathering:
            return
        readers, self._gathering = self._gathering, []
        self._inflight = _Round(readers, self._gathering_since + self._timeout)
        self._send(self._inflight)

    def _send(self, current: _Round) -> None:
        self._token += 1
        current.tokens.add(self._token)
        current.retry_at = self._now() + _RETRY_SECONDS
        self._request_index(self._token)

    def ready(self, token: int, index: int) -> None:
        """Handle the leader's response to the request with `token`."""
        current = self._inflight
        if current is None or token not in current.tokens:
            return
        self._inflight = None
        current.index = index
        if index <= self._applied():
            current.finish(None)
        else:
            self._applying.append(current)
        if self._gathering and not self._scheduled:
            self._begin()

    def applied(self, index: int) -> None:
        """Release the reads that were waiting for `index` to be applied."""
        if self._applying:
            due = [r for r in self._applying if r.index <= index]
            if due:
                self._applying = [r for r in self._applying if r not in due]
                for waiting in due:
                    waiting.finish(None)

    def leader_changed(self) -> None:
        """Retry with the new leader, and ignore any response from the old one."""
        if self._inflight is not None:
            self._inflight.tokens.clear()
            self._send(self._inflight)

    def sweep(self, now: float, error: Callable[[], Exception]) -> None:
        """Retry an overdue request, and fail the rounds past their deadline with `error()`."""
        if self._inflight is not None:
            if self._inflight.deadline <= now:
                late, self._inflight = self._inflight, None
                self.failed_total += 1
                late.finish(error())
                self._begin()
            elif self._inflight.retry_at <= now:
                self.slow_total += 1
                self._send(self._inflight)
        late_rounds = [r for r in self._applying if r.deadline <= now]
        self._applying = [r for r in self._applying if r.deadline > now]
        for late in late_rounds:
            self.failed_total += 1
            late.finish(error())

    def fail_all(self, error: Exception) -> None:
        """Fail all reads, because the member is shutting down."""
        readers, self._gathering = self._gathering, []
        if self._inflight is not None:
            readers = self._inflight.readers + readers
            self._inflight = None
        for waiting in self._applying:
            readers += waiting.readers
        self._applying = []
        for done in readers:
            done(error)
