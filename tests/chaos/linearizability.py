"""Decides whether some order of a history's operations fits their times and responses.

This is Wing and Gong's search with Lowe's cache. It repeatedly picks an operation that began before
the earliest remaining return, and backtracks when a response does not fit. Every pair of
(operations taken, state) is tried once. The worst case is exponential, so the search has a step
limit and may return UNKNOWN. Independent keys are checked separately (`model.groups`) to keep
histories small.

    put 1   |-----------|
    get > 0    |--|                  legal: the get took effect before the put
    get > 1          |--|
    get > 0               |--|       illegal with this get: an earlier one has read 1

Intervals are closed: an operation that begins at the instant another returns may still precede it.
An operation with an unknown outcome never ends, since it may take effect long after its client gave
up, or not at all.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Hashable, Sequence
from enum import Enum
from typing import Any, NamedTuple

STEPS_MAX = 400_000
"""A search of this length takes a few seconds, and a few hundred MiB in the worst case."""


class Verdict(Enum):
    LEGAL = "legal"
    ILLEGAL = "illegal"
    UNKNOWN = "unknown"


class Call(NamedTuple):
    """One operation. If its outcome is unknown, `response` and `returned` are None."""

    called: int
    returned: int | None
    request: Any
    response: Any = None


class Judgement(NamedTuple):
    """The verdict.

    For an illegal history, `longest` holds the positions of the longest valid order. The offending
    operation is among the others.
    """

    verdict: Verdict
    steps: int
    longest: tuple[int, ...] = ()


Step = Callable[[Any, Any], tuple[Any, Any]]


class _Search:
    """The state of the search.

    `events` is a list linked through `next` and `before`, in order of time: node 0 is the head,
    node 2n + 1 the call of operation n, and node 2n + 2 its return. Both nodes of a taken operation
    are unlinked. `left` counts the operations with a known outcome that are not taken.
    """

    def __init__(self, calls: Sequence[Call]) -> None:
        self.calls = calls
        moments = []
        for number, call in enumerate(calls):
            moments.append((call.called, 0, 2 * number + 1))
            if call.returned is not None:
                assert call.returned >= call.called, f"returned before it was called: {call}"
                moments.append((call.returned, 1, 2 * number + 2))
        order = [0, *(node for _, _, node in sorted(moments))]
        size = 2 * len(calls) + 1
        self.next = [-1] * size
        self.before = [-1] * size
        for one, other in itertools.pairwise(order):
            self.next[one], self.before[other] = other, one
        self.left = sum(call.returned is not None for call in calls)

    def take(self, number: int) -> None:
        self._unlink(2 * number + 1)
        if self.calls[number].returned is not None:
            self._unlink(2 * number + 2)
            self.left -= 1

    def put_back(self, number: int) -> None:
        """Undo `take`. Operations must be restored in reverse order."""
        if self.calls[number].returned is not None:
            self._link(2 * number + 2)
            self.left += 1
        self._link(2 * number + 1)

    def _unlink(self, node: int) -> None:
        before, after = self.before[node], self.next[node]
        self.next[before] = after
        if after >= 0:
            self.before[after] = before

    def _link(self, node: int) -> None:
        before, after = self.before[node], self.next[node]
        self.next[before] = node
        if after >= 0:
            self.before[after] = node


def check(
    calls: Sequence[Call], step: Step, state: Hashable, steps_max: int = STEPS_MAX
) -> Judgement:
    """Check one history. `step(state, request)` returns the next state and the response."""
    search = _Search(calls)
    seen: set[tuple[int, Hashable]] = set()
    taken: list[tuple[int, Hashable]] = []
    longest: tuple[int, ...] = ()
    mask = steps = 0
    node = search.next[0]
    while search.left:
        if node >= 0 and node % 2:
            number = node // 2
            call = calls[number]
            steps += 1
            if steps > steps_max:
                return Judgement(Verdict.UNKNOWN, steps, longest)
            after, response = step(state, call.request)
            here = (mask | 1 << number, after)
            if (call.returned is None or response == call.response) and here not in seen:
                seen.add(here)
                taken.append((number, state))
                mask, state = here
                search.take(number)
                node = search.next[0]
                if len(taken) > len(longest):
                    longest = tuple(number for number, _ in taken)
            else:
                node = search.next[node]
            continue
        # We reached the end, or the return of an operation that was not taken, so backtrack.
        if not taken:
            return Judgement(Verdict.ILLEGAL, steps, longest)
        number, state = taken.pop()
        mask &= ~(1 << number)
        search.put_back(number)
        node = search.next[2 * number + 1]
    return Judgement(Verdict.LEGAL, steps)
