"""The estimate of the history's size."""

from __future__ import annotations

import pytest

from esker.node.api.messages import CompactionRequest, DeleteRangeRequest
from esker.node.space.meter import superseded_bytes
from tests.unit.node.apply_fixture import Machine

LATEST = 1 << 62


def test_it_is_the_old_values_that_count() -> None:
    machine = Machine()
    for number in range(1000):
        machine.put(b"small/%d" % number)
    for key in (b"deleted", b"emptied", b"live"):
        machine.put(key, bytes(100_000))
    store = machine.store
    assert superseded_bytes(store, after=0, until=LATEST) == 0
    machine.apply(DeleteRangeRequest(b"deleted"))
    deleted_at = store.current_rev
    machine.put(b"emptied", b"")
    machine.put(b"small/1", bytes(500_000))
    assert superseded_bytes(store, after=0, until=LATEST) == pytest.approx(200_000, rel=0.01)
    assert superseded_bytes(store, after=deleted_at, until=LATEST) == pytest.approx(
        100_000, rel=0.01
    )
    machine.apply(CompactionRequest(deleted_at))
    assert superseded_bytes(store, after=0, until=LATEST) == pytest.approx(100_000, rel=0.01)


def test_many_changes_are_sampled() -> None:
    machine = Machine()
    for number in range(2000):
        machine.put(b"%d" % number, bytes(10_000 * (number % 2)))
    machine.apply(DeleteRangeRequest(b"\0", b"\0"))
    assert superseded_bytes(machine.store, after=0, until=LATEST) == pytest.approx(
        10_000_000, rel=0.2
    )
