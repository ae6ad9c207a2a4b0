"""Runs long operations in steps, so that one large request cannot stall the event loop.

A request can touch a million keys, and the member must keep sending heartbeats and serving other
clients meanwhile. So every potentially slow function in this package is a generator that yields the
amount of work done since its last `yield`. The caller decides whether to continue immediately or
return to the loop first:

    def count(parts) -> Steps[int]:          work = LongWork(count(parts))
        total = 0                            while not work.do_slice():
        for part in parts:                       ...        # the loop serves others here
            total += len(part)               work.result    # the total
            yield Work(PAIR_BYTES * len(part))
        return total                         finish(count(parts))    # the same, all at once

Work is measured in bytes read, written or scanned. Unlike elapsed time, that depends only on the
request and the data, so slicing is deterministic.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Final, Generic, TypeVar, cast

T = TypeVar("T")

SLICE_BYTES = 1 << 18
"""The amount of work per loop iteration, called a slice.

That is about 1000 small keys (2 to 5 ms) or a few large values (less). With a 1000 ms election
timeout, a leader can serve many such requests concurrently and still send its heartbeats.
"""

PAIR_BYTES: Final = 256
"""The cost of a pair excluding its key and value: the Python objects."""


class Work:
    """Bytes of work since the last step. `kept` is the part retained in memory for the result."""

    __slots__ = ("done", "kept")

    def __init__(self, done: int, kept: int = 0) -> None:
        self.done = done
        self.kept = kept


Steps = Generator[Work, None, T]
"""A long operation: a generator that yields after each step and returns its result."""


def keys_in_slice() -> int:
    """Return how many keys fit into one step if their values are not read."""
    return SLICE_BYTES // PAIR_BYTES or 1


def finish(steps: Steps[T]) -> T:
    """Run all steps without pausing and return the result."""
    work = LongWork(steps)
    while not work.do_slice():
        pass
    return cast("T", work.result)


class LongWork(Generic[T]):
    """A long operation that the caller drives one slice at a time.

    - `result`: None until `do_slice` returns True.
    - `kept`: bytes held in memory by the partial result.
    """

    __slots__ = ("_results", "_steps", "kept")

    def __init__(self, steps: Steps[T]) -> None:
        self._results: list[T] = []
        self._steps = _keeping_result(steps, self._results)
        self.kept = 0

    @property
    def result(self) -> T | None:
        return self._results[0] if self._results else None

    def do_slice(self) -> bool:
        """Do SLICE_BYTES of work or slightly more, and return True when finished.

        The operation's exceptions propagate.
        """
        done = 0
        for work in self._steps:
            done += work.done
            self.kept += work.kept
            if done >= SLICE_BYTES:
                return False
        return True


def _keeping_result(steps: Steps[T], results: list[T]) -> Iterator[Work]:
    """Catching StopIteration instead would take longer than a short operation itself."""
    results.append((yield from steps))
