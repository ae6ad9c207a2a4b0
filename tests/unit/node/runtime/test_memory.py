"""The three rules of the memory budget."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.node.runtime.memory import SMALL_BYTES, STALL_SECONDS, Account, Hold, MemoryBudget

MIB = 1 << 20


class Bench:
    """A budget of 100 MiB, so the high-water mark is at 50 MiB."""

    def __init__(self) -> None:
        self._soon: list[Callable[[], None]] = []
        self.budget = MemoryBudget(100 * MIB, self._soon.append, lambda: 0.0)
        self.evicted: list[str] = []
        self.granted: list[Hold] = []

    def account(self, name: str) -> Account:
        account = Account(self.budget)
        account.open(name, lambda: self.evicted.append(name))
        return account

    def request(self, account: Account, size: int) -> Hold:
        hold = Hold(account)
        if hold.try_resize(size):
            self.granted.append(hold)
        else:
            hold.wait(size, partial(self.granted.append, hold))
        return hold

    def run(self) -> None:
        while self._soon:
            self._soon.pop(0)()
        self.budget.check_invariants()

    def sweep(self, seconds: int) -> None:
        for _ in range(seconds):
            self.budget.sweep()
            self.run()


def test_the_overdraft_is_returned_when_memory_is_no_longer_scarce() -> None:
    """A request that waits for a lock could otherwise block its own client's large reads."""
    bench = Bench()
    client = bench.account("client")
    burst = bench.request(bench.account("other"), 50 * MIB)
    assert bench.request(client, 2 * SMALL_BYTES) is bench.budget.overdraft
    burst.release()
    assert not bench.request(client, 60 * MIB).waiting


def test_a_huge_response_to_a_write_does_not_close_its_connection() -> None:
    bench = Bench()
    bench.request(bench.account("reader"), 60 * MIB)
    Hold(bench.account("writer")).resize(300 * MIB)
    bench.run()
    assert bench.evicted == []


def test_a_user_who_fills_the_budget_does_not_keep_others_from_logging_in() -> None:
    bench = Bench()
    user = bench.account("user")
    user.authenticated = True
    user.charge(100 * MIB)
    bench.account("logging in").charge(8192)
    bench.run()
    assert bench.evicted == ["user"]


def test_a_stalled_client_is_evicted_only_when_another_client_waits() -> None:
    bench = Bench()
    stalled, other = bench.account("stalled"), bench.account("other")
    bench.request(bench.account("slow watcher"), MIB)
    for _ in range(8):
        bench.request(stalled, 10 * MIB)
    bench.sweep(3 * STALL_SECONDS)
    assert bench.evicted == []
    bench.request(other, 20 * MIB)
    bench.sweep(1)
    assert bench.evicted == ["stalled"]


@pytest.mark.parametrize(("rate", "evicted"), [(2 * MIB, []), (1000, ["reader"])])
def test_a_trickle_does_not_count_as_progress(rate: int, evicted: list[str]) -> None:
    bench = Bench()
    reader = bench.account("reader")
    bench.request(reader, 60 * MIB)
    bench.request(bench.account("other"), 20 * MIB)
    for _ in range(3 * STALL_SECONDS):
        reader.progress += rate
        bench.sweep(1)
    assert bench.evicted == evicted


def test_a_busy_client_that_keeps_the_overdraft_does_not_starve_a_light_one() -> None:
    bench = Bench()
    busy = bench.account("busy")
    holds = [bench.request(busy, 10 * MIB) for _ in range(8)]
    for number in range(50):
        bench.account(f"idle {number}")
    put = bench.request(bench.account("light"), MIB)
    assert put.waiting, "it exceeds the fair share of 52 connections"
    busy.progress += 10 * MIB
    bench.sweep(1)
    assert (put.waiting, holds[6].waiting, bench.evicted) == (False, True, [])


def test_a_read_that_waits_halfway_is_not_stalled() -> None:
    bench = Bench()
    partial_read, running = bench.request(bench.account("a"), 45 * MIB), bench.account("b")
    bench.request(running, 30 * MIB)
    partial_read.wait(46 * MIB, print)
    bench.request(bench.account("c"), 20 * MIB)
    for _ in range(3 * STALL_SECONDS):
        running.progress += 10 * MIB
        bench.sweep(1)
    assert bench.evicted == []


@given(
    st.lists(st.tuples(st.integers(0, 3), st.sampled_from([1, MIB, 11 * MIB, 200 * MIB]))),
    st.randoms(),
)
def test_every_request_is_granted_within_the_limit(
    requests: list[tuple[int, int]], random: Random
) -> None:
    bench = Bench()
    accounts = [bench.account(str(number)) for number in range(4)]
    holds = [bench.request(accounts[number], size) for number, size in requests]
    for _ in holds:
        bench.run()
        overdraft = bench.budget.overdraft
        assert bench.budget.used - (overdraft.size if overdraft else 0) <= bench.budget.limit
        random.shuffle(bench.granted)
        bench.granted.pop().release()
    assert (bench.budget.used, bench.evicted) == (0, [])
