"""The order in which the work of clients runs, and how much of it runs in one loop iteration."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.node.runtime.scheduler import ITERATION_SECONDS, Scheduler

QUARTER = ITERATION_SECONDS * 0.26
"""The time of a piece of work of which four fit into an iteration."""


class Loop:
    """An event loop whose clock moves only while work runs. `done` has the names of that work."""

    def __init__(self) -> None:
        self.now = 0.0
        self.done: list[str] = []
        self._soon: list[Callable[[], None]] = []
        self.scheduler: Any = Scheduler(self._soon.append, lambda: self.now)

    def work(self, name: str, seconds: float = QUARTER) -> None:
        self.now += seconds
        self.done.append(name)

    def turn(self) -> str:
        """Run the next iteration, and return the names of the work since the last call."""
        due, self._soon[:] = list(self._soon), []
        for call in due:
            call()
        self.scheduler.check_invariants()
        done, self.done = self.done, []
        return " ".join(done)

    @property
    def idle(self) -> bool:
        return not self._soon


def test_the_clients_are_served_in_rotation() -> None:
    """The example in the docstring of the module."""
    loop = Loop()
    for name in ("a1", "a2", "a3", "a4", "b1", "c1", "c2"):
        loop.scheduler.later(name[0], loop.work, name)
    assert [loop.turn(), loop.turn()] == ["a1 b1 c1 a2", "c2 a3 a4"]
    assert loop.idle


def test_a_loop_yields_early_only_if_another_client_is_queued() -> None:
    loop = Loop()
    loop.scheduler.later("a", loop.scheduler.run_steps, "a", map(loop.work, "123456789"))
    assert loop.turn() == "1 2 3 4"
    loop.scheduler.later("b", loop.work, "b")
    assert [loop.turn(), loop.turn()] == ["5 b", "6 7 8 9"]


def test_an_error_reaches_the_loop_and_other_work_continues() -> None:
    loop = Loop()
    loop.scheduler.later("a", lambda: 1 / 0)
    loop.scheduler.later("b", loop.work, "b1")
    with pytest.raises(ZeroDivisionError):
        loop.turn()
    assert loop.turn() == "b1"


@given(st.lists(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, ITERATION_SECONDS)))))
def test_all_work_runs_once_in_order_and_iterations_are_short(
    turns: list[list[tuple[str, float]]],
) -> None:
    loop = Loop()
    calls: list[str] = []
    done: list[str] = []
    while turns or not loop.idle:
        begun = loop.now
        for client, seconds in turns.pop() if turns else []:
            calls.append(f"{client}{len(calls)}")
            loop.scheduler.run(client, loop.work, calls[-1], seconds)
        done += loop.turn().split()
        # Each of the three periods may be exceeded by one piece of work.
        assert loop.now - begun <= 6.001 * ITERATION_SECONDS
    assert sorted(done, key=lambda name: name[0]) == sorted(calls, key=lambda name: name[0])
