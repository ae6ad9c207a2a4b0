"""Linearizable reads, in rounds: all reads that wait share one question to the leader, so that many
reads cost no more messages than one read.

    reads gather ──► a round asks the leader for its commit index ──► this member applies that index
                                                                          └──► the reads may begin

The leader confirms that it is still the leader. So its commit index covers every write that was
acknowledged before the round began.

Reads that arrive while a round waits for the leader belong to the next round. A round asks again
when it gets no answer, or when the leader changes. Each question has its own number, its token. So
a late answer of an earlier leader is recognised and ignored.
"""

from __future__ import annotations

from collections.abc import Callable

from esker.node.runtime.callbacks import Done

_RETRY_SECONDS = 0.5


class _Round:
    """The reads that share one question. `deadline` is the earliest of their deadlines.
    `index` is the answer of the leader, once it has come.
    """

    __slots__ = ("deadline", "index", "readers", "retry_at", "tokens")

    def __init__(self, readers: list[Done], deadline: float) -> None:
        self.readers = readers
        self.deadline = deadline
        self.retry_at = 0.0
        self.tokens: set[int] = set()
        self.index = 0

    def answer(self, result: Exception | None) -> None:
        for done in self.readers:
            done(result)


class LinearizableReads:
    """The linearizable reads of one member.

    - `_gathering`: the reads of the next round.
    - `_asking`: the round that waits for the leader's answer.
    - `_applying`: the rounds that have the leader's answer, and wait until this member has applied
      that index.
    - `slow_total`: how many questions were asked again after a timeout.
    - `failed_total`: how many rounds have failed.
    """

    def __init__(
        self,
        *,
        ask: Callable[[int], None],
        applied: Callable[[], int],
        call_soon: Callable[[Callable[[], None]], object],
        now: Callable[[], float],
        timeout_seconds: float,
        first_token: int,
    ) -> None:
        self._ask = ask
        self._applied = applied
        self._call_soon = call_soon
        self._now = now
        self._timeout = timeout_seconds
        self._token = first_token
        self._gathering: list[Done] = []
        self._gathering_since = 0.0
        self._scheduled = False
        self._asking: _Round | None = None
        self._applying: list[_Round] = []
        self.slow_total = 0
        self.failed_total = 0

    def wait(self, done: Done) -> None:
        """Call `done(None)` when a read of this member's state is linearizable, or
        `done(error)`.
        """
        if not self._gathering:
            self._gathering_since = self._now()
        self._gathering.append(done)
        if self._asking is None and not self._scheduled:
            self._scheduled = True
            self._call_soon(self._begin)

    def _begin(self) -> None:
        self._scheduled = False
        if self._asking is not None or not self._gathering:
            return
        readers, self._gathering = self._gathering, []
        self._asking = _Round(readers, self._gathering_since + self._timeout)
        self._try(self._asking)

    def _try(self, asking: _Round) -> None:
        self._token += 1
        asking.tokens.add(self._token)
        asking.retry_at = self._now() + _RETRY_SECONDS
        self._ask(self._token)

    def ready(self, token: int, index: int) -> None:
        """Take the leader's answer to the question `token`: its commit index."""
        asking = self._asking
        if asking is None or token not in asking.tokens:
            return
        self._asking = None
        asking.index = index
        if index <= self._applied():
            asking.answer(None)
        else:
            self._applying.append(asking)
        if self._gathering and not self._scheduled:
            self._begin()

    def applied(self, index: int) -> None:
        """Answer the reads that waited for `index`, because this member has applied all entries
        up to it.
        """
        if self._applying:
            due = [r for r in self._applying if r.index <= index]
            if due:
                self._applying = [r for r in self._applying if r not in due]
                for waiting in due:
                    waiting.answer(None)

    def leader_changed(self) -> None:
        """Ask the new leader, with a new token. An answer of the earlier leader is ignored from
        now on.
        """
        if self._asking is not None:
            self._asking.tokens.clear()
            self._try(self._asking)

    def sweep(self, now: float, error: Callable[[], Exception]) -> None:
        """Ask again if the leader has not answered for a while. Answer the rounds whose deadline
        has passed with `error()`.
        """
        if self._asking is not None:
            if self._asking.deadline <= now:
                late, self._asking = self._asking, None
                self.failed_total += 1
                late.answer(error())
                self._begin()
            elif self._asking.retry_at <= now:
                self.slow_total += 1
                self._try(self._asking)
        late_rounds = [r for r in self._applying if r.deadline <= now]
        self._applying = [r for r in self._applying if r.deadline > now]
        for late in late_rounds:
            self.failed_total += 1
            late.answer(error())

    def fail_all(self, error: Exception) -> None:
        """Answer all reads with `error`, because the member stops."""
        readers, self._gathering = self._gathering, []
        if self._asking is not None:
            readers = self._asking.readers + readers
            self._asking = None
        for waiting in self._applying:
            readers += waiting.readers
        self._applying = []
        for done in readers:
            done(error)
