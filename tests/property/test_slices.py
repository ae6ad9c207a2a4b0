"""Executing an entry in slices gives the same result as executing it in one piece.

Reads, compactions, commits and crashes between two slices see the state before the entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import esker.mvcc.steps
from esker.mvcc.kv import RangeOptions
from esker.node.apply.requests import (
    LeaseGrantRequest,
    LeaseRevokeRequest,
    Request,
)
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.property.request_logs import entries_of, finish, logs, outcome, state_of
from tests.unit.mvcc.stores import events_between
from tests.unit.node.apply_fixture import Crash, Machine

QUERIES = [
    (b"\0", b"\0", RangeOptions()),
    (b"\0", b"\0", RangeOptions(keys_only=True)),
    (b"\0", b"\0", RangeOptions(count_only=True)),
    (b"\0", b"\0", RangeOptions(limit=1)),
    (b"a", b"", RangeOptions()),
]


@contextmanager
def slice_bytes(size: int) -> Iterator[None]:
    """With size 1, a slice ends after each step, and each step handles one key."""
    usual, esker.mvcc.steps.SLICE_BYTES = esker.mvcc.steps.SLICE_BYTES, size
    try:
        yield
    finally:
        esker.mvcc.steps.SLICE_BYTES = usual


def query_results(machine: Machine) -> list[object]:
    return [machine.store.view().range(*query) for query in QUERIES]


class Watched(Machine):
    """A member that is read, compacted, committed and killed between two slices."""

    def __init__(self, backend: MemoryBackend, random: Random) -> None:
        super().__init__(backend)
        pending = self.store.pending_compaction()
        self.jobs = [pending] if pending else []
        self.random = random
        self.before: list[object] = []
        self.between_slices = self.look

    def entry(self, index: int, data: bytes, request: Request | None = None) -> object:
        self.before = query_results(self)
        return super().entry(index, data, request)

    def look(self) -> None:
        # An entry's last slices only move keys between leases, so all its writes are readable by
        # then.
        if self.store.current_rev == self.before[0].revision:
            assert query_results(self) == self.before
        chance = self.random.random()
        if chance < 0.2 and self.jobs and self.jobs[0].step(1):
            self.jobs.pop(0)
        elif chance < 0.4:
            self.backend.force_commit()
            assert self.backend.durable_index <= self.index
        elif chance < 0.45:
            raise Crash


@settings(max_examples=examples(150), deadline=None)
@given(logs, st.randoms(use_true_random=False))
def test_a_member_that_uses_slices_reaches_the_same_state(
    log: list[Request], random: Random
) -> None:
    prompt, sliced = Machine(), Watched(MemoryBackend(), random)
    entries = entries_of(log)
    results = [outcome(prompt.entry(index, data)) for index, data in enumerate(entries, 1)]
    finish(prompt)
    with slice_bytes(random.choice((1, 300, 1000))):
        while (index := sliced.index) < len(entries):
            try:
                assert outcome(sliced.entry(index + 1, entries[index])) == results[index]
            except Crash:
                sliced = Watched(sliced.backend.crash(), random)
    finish(sliced)
    assert state_of(sliced) == state_of(prompt)


@pytest.mark.parametrize("size", [1, 600, 1 << 18])
def test_the_keys_of_a_lease_are_deleted_in_order(size: int) -> None:
    """A lease's keys are a set, which each member iterates in a different order."""
    machine = Machine()
    machine.apply(LeaseGrantRequest(10, 7))
    keys = [b"%02d" % (number * 7 % 50) for number in range(50)]
    for key in keys:
        machine.put(key, lease=7)
    revision = machine.store.current_rev + 1
    with slice_bytes(size):
        machine.apply(LeaseRevokeRequest(7))
    events = events_between(machine.store, revision, revision + 1)
    assert [event.kv.key for event in events] == sorted(keys)
    machine.check()
