"""Proposals: the requests that this member has proposed, and that wait until their log entry is
applied. When the entry is applied, the member finds the client's callback here.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count, takewhile
from typing import Any

from esker.node.api import errors
from esker.node.runtime.callbacks import Done

COUNTER_BITS = 48


class Proposals:
    """The proposals of this member that are not applied yet, the oldest first.

    An id consists of 16 bits of the member's id and a counter of 48 bits. After each start, the
    counter begins at a random number of 47 bits. So an entry that was proposed before a restart
    never has the id of a proposal that was made after the restart, and the counter never overflows.

    `_held` has the encoded entries of the waiting proposals that Raft has not accepted yet, usually
    because there is no leader. They are in no log, so it is safe to propose them later.

    `_forwarded` lists the proposals that this member had sent to a leader when that leader's
    process ended. The new leader may still commit them, so they wait a little longer before they
    fail.

    Invariants: the deadlines of the waiting proposals ascend, and a held proposal is waiting.
    """

    def __init__(self, member_id: int, *, first_id: int) -> None:
        self._ids = count((member_id & 0xFFFF) << COUNTER_BITS | first_id)
        self._waiting: dict[int, tuple[Any, Done, float]] = {}
        self._held: dict[int, bytes] = {}
        self._forwarded: list[int] = []
        self.failed_total = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def next_id(self) -> int:
        """Return an id that no other request has."""
        return next(self._ids)

    def register(self, request_id: int, request: Any, done: Done, deadline: float) -> None:
        """Add a proposal, which waits for the entry with `request_id`. Its deadline must not be
        earlier than the deadline of the previous proposal, because `expire` stops at the first
        deadline that has not passed.
        """
        assert request_id not in self._waiting, f"request id {request_id:x} registered twice"
        self._waiting[request_id] = (request, done, deadline)

    def hold(self, request_id: int, data: bytes) -> None:
        """Keep the entry of a proposal that Raft has dropped, unless it has stopped waiting."""
        if request_id in self._waiting:
            self._held[request_id] = data

    @property
    def holding(self) -> bool:
        """Whether any proposal is held."""
        return bool(self._held)

    def release_held(self) -> dict[int, bytes]:
        """Return the held entries by request id, and stop holding them."""
        held, self._held = self._held, {}
        return held

    def withdraw(self, request_id: int) -> None:
        """Fail a proposal if it is still held, so that it is never applied."""
        if request_id in self._held:
            self.fail([request_id], errors.NoLeader)

    def request(self, request_id: int) -> Any:
        """Return the request of a waiting proposal. Return None for any other id."""
        waiting = self._waiting.get(request_id)
        return None if waiting is None else waiting[0]

    def take(self, request_id: int) -> tuple[Any, Done, float] | None:
        """Remove a proposal, and return its (request, done, deadline). Return None if this
        member has no such proposal, for instance because another member has proposed the entry.
        """
        return self._waiting.pop(request_id, None)

    def fail(self, ids: Iterable[int], error: type[errors.ApplyError]) -> None:
        """Remove the proposals with these ids that still wait, and answer them with `error`."""
        for request_id in ids:
            waiting = self.take(request_id)
            if waiting is not None:
                self.failed_total += 1
                self._held.pop(request_id, None)
                waiting[1](error())

    def expire(self, now: float) -> None:
        """Answer the proposals whose deadline has passed with an error. These proposals may still
        be applied.
        """
        due = takewhile(lambda request_id: self._waiting[request_id][2] <= now, self._waiting)
        self.fail(list(due), errors.RequestTimedOut)

    def leader_gone(self) -> None:
        """Record that the process of the leader has ended. This member had sent it all waiting
        proposals, except the held ones.
        """
        self._forwarded = [each for each in self._waiting if each not in self._held]

    def fail_lost(self) -> None:
        """Answer the proposals that waited when `leader_gone` was called, and that still wait. So
        their clients need not wait for their timeout.

        The error says that the outcome is unknown. The old leader may only have lost its
        connections, and may still send such a proposal to the others.
        """
        forwarded, self._forwarded = self._forwarded, []
        self.fail(forwarded, errors.LeaderFailed)

    def take_all(self) -> list[Done]:
        """Remove all proposals, and return their callbacks."""
        waiting, self._waiting, self._held = self._waiting, {}, {}
        return [done for _, done, _ in waiting.values()]

    def check_invariants(self) -> None:
        deadlines = [deadline for _, _, deadline in self._waiting.values()]
        assert deadlines == sorted(deadlines), f"deadlines out of order: {deadlines}"
        assert self._held.keys() <= self._waiting.keys(), "a held proposal does not wait"
