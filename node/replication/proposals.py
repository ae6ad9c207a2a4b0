"""Proposals: this member's requests that are waiting to be applied, and their callbacks."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count, takewhile
from typing import Any, Final

from esker.node.runtime.callbacks import Done, TimedDone
from esker.protocol import errors

COUNTER_BITS: Final = 48


class Proposal:
    """A request that waits to be applied. `call` is the client's call that made it, if any, and
    `size` the bytes that it takes of the write window.
    """

    __slots__ = ("call", "deadline", "done", "request", "size")

    def __init__(
        self, request: Any, done: Done, deadline: float, call: TimedDone | None, size: int
    ) -> None:
        self.request = request
        self.done = done
        self.deadline = deadline
        self.call = call
        self.size = size


class Proposals:
    """This member's unapplied proposals, oldest first.

    A request ID is 16 bits of the member ID followed by a 48-bit counter. The counter starts at a
    random 47-bit number, so it never overflows, and in practice never repeats an ID from before a
    restart.

    `_held` has the encoded proposals that Raft has not accepted yet, usually because there is no
    leader. They are not in any log, so it is safe to propose them later.

    `_forwarded` lists the proposals that had been sent to the leader when its process exited. The
    new leader may still commit them, so they are not failed right away.

    Invariants: deadlines are ascending, every held proposal is also waiting, and `size` is the
    total size of the waiting ones.
    """

    def __init__(self, member_id: int, *, first_id: int) -> None:
        self._ids = count((member_id & 0xFFFF) << COUNTER_BITS | first_id)
        self._waiting: dict[int, Proposal] = {}
        self._held: dict[int, bytes] = {}
        self._forwarded: list[int] = []
        self.size = 0
        self.failed_total = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def next_id(self) -> int:
        return next(self._ids)

    def register(
        self,
        request_id: int,
        request: Any,
        done: Done,
        deadline: float,
        call: TimedDone | None = None,
        *,
        size: int = 0,
    ) -> None:
        """Add a proposal. Deadlines must not decrease: `expire` stops at the first future one."""
        assert request_id not in self._waiting, f"request id {request_id:x} registered twice"
        self._waiting[request_id] = Proposal(request, done, deadline, call, size)
        self.size += size

    def hold(self, request_id: int, data: bytes) -> None:
        """Keep a proposal that Raft has dropped, if it is still waiting."""
        if request_id in self._waiting:
            self._held[request_id] = data

    @property
    def holding(self) -> bool:
        """Whether any proposal is held."""
        return bool(self._held)

    def release_held(self) -> dict[int, bytes]:
        """Remove and return the held entries, by request ID."""
        held, self._held = self._held, {}
        return held

    def withdraw(self, request_id: int) -> None:
        """Fail a proposal if it is still held, so that it is never applied."""
        if request_id in self._held:
            self.fail([request_id], errors.NoLeader)

    def request(self, request_id: int) -> Any:
        """The request of a waiting proposal, or None."""
        waiting = self._waiting.get(request_id)
        return None if waiting is None else waiting.request

    def call_of(self, request_id: int) -> TimedDone | None:
        """The call of a waiting proposal, or None."""
        waiting = self._waiting.get(request_id)
        return None if waiting is None else waiting.call

    def take(self, request_id: int) -> Proposal | None:
        """Remove a proposal and return it, or None if it is not waiting."""
        proposal = self._waiting.get(request_id)
        if proposal is not None:
            del self._waiting[request_id]
            self.size -= proposal.size
        return proposal

    def fail(self, ids: Iterable[int], error: type[errors.ApplyError]) -> None:
        """Fail those of these proposals that are still waiting."""
        for request_id in ids:
            waiting = self.take(request_id)
            if waiting is not None:
                self.failed_total += 1
                self._held.pop(request_id, None)
                waiting.done(error())

    def expire(self, now: float) -> None:
        """Fail the proposals whose deadline has passed. They may still be applied."""
        if not self._waiting:
            return
        due = takewhile(lambda request_id: self._waiting[request_id].deadline <= now, self._waiting)
        self.fail(list(due), errors.RequestTimedOut)

    def leader_gone(self) -> None:
        """The leader's process has exited; all but the held proposals had been sent to it."""
        self._forwarded = [each for each in self._waiting if each not in self._held]

    def fail_lost(self) -> None:
        """Fail the proposals still waiting since `leader_gone`, instead of letting them time out.

        The error says that the outcome is unknown: the old leader may only have lost its
        connections, and could still replicate them.
        """
        forwarded, self._forwarded = self._forwarded, []
        self.fail(forwarded, errors.LeaderFailed)

    def take_all(self) -> list[Done]:
        """Remove all proposals, and return their callbacks."""
        waiting, self._waiting, self._held = self._waiting, {}, {}
        self.size = 0
        return [proposal.done for proposal in waiting.values()]

    def check_invariants(self) -> None:
        deadlines = [proposal.deadline for proposal in self._waiting.values()]
        assert deadlines == sorted(deadlines), f"deadlines out of order: {deadlines}"
        assert self._held.keys() <= self._waiting.keys(), "a held proposal does not wait"
        assert self.size == sum(proposal.size for proposal in self._waiting.values()), self.size
