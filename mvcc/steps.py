"""Long work in steps, so that one large request does not stop the event loop.

A request may concern a million keys. Meanwhile the member must still send heartbeats and answer
other clients. So every function of this package that may take long is a generator. At each `yield`
it reports how much work it has done since the last `yield`. The caller then decides whether to
continue at once or to let the loop do something else first:

    def count(parts) -> Steps[int]:          work = LongWork(count(parts))
        total = 0                            while not work.do_slice():
        for part in parts:                       ...        # the loop serves others here
            total += len(part)               work.result    # the total
            yield Work(PAIR_BYTES * len(part))
        return total                         finish(count(parts))    # the same, all at once

Work is measured in bytes of memory that were read, written or looked at. This amount depends only
on the request and the data, so a test always gets the same slices. With a clock they would differ.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Generic, TypeVar

import msgspec

T = TypeVar("T")

SLICE_BYTES = 1 << 18
"""The amount of work in one turn of the loop, called a slice.

It is about 1000 keys with small values, which take 2 to 5 ms, or a few large values, which take
less. An election timeout is 1000 ms. So a leader can serve many such requests at the same time and
still send its heartbeats.
"""

PAIR_BYTES = 256
"""The cost of a key without its value: the objects that hold the key, and the bytes of a short
key.
"""


class Work(msgspec.Struct, frozen=True, gc=False):
    """The work since the last step, in bytes. `kept` is the part that stays in memory, because
    it belongs to the result.
    """

    done: int
    kept: int = 0


Steps = Generator[Work, None, T]
"""Long work: a generator that yields after each step and returns its result at the end."""


def keys_in_slice() -> int:
    """Return how many keys a function may handle between two steps if it does not read their
    values.
    """
    return SLICE_BYTES // PAIR_BYTES or 1


def finish(steps: Steps[T]) -> T:
    """Do all the work at once, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


class LongWork(Generic[T]):
    """Long work that the caller does slice by slice.

    - `result`: None until `do_slice` has returned True.
    - `kept`: the bytes that the finished part of the result takes in memory.
    """

    __slots__ = ("_steps", "kept", "result")

    def __init__(self, steps: Steps[T]) -> None:
        self._steps = steps
        self.kept = 0
        self.result: T | None = None

    def do_slice(self) -> bool:
        """Do SLICE_BYTES of the work or slightly more. Return True when all the work is done.
        Errors of the work are raised here.
        """
        done = 0
        try:
            while done < SLICE_BYTES:
                work = next(self._steps)
                done += work.done
                self.kept += work.kept
        except StopIteration as end:
            self.result = end.value
            return True
        return False
