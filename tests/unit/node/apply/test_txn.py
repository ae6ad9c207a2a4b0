"""Transactions: the compare table, and execution in slices. tests/property has the model."""

from __future__ import annotations

import pytest

from esker.mvcc.errors import Compacted
from esker.mvcc.pairs import bytes_of
from esker.mvcc.steps import PAIR_BYTES, finish
from esker.node.apply.txn import is_read_only, is_serializable, read_txn_steps
from esker.protocol import messages as m
from tests.unit.node.apply_fixture import Machine, delete_op, put_op, range_op, txn_op

EQUAL, GREATER, LESS, NOT_EQUAL = m.CompareResult
VERSION, CREATE, MOD, VALUE, LEASE = m.CompareTarget


@pytest.fixture
def machine() -> Machine:
    """b"k" = b"m" with version 2, create 2, mod 3, lease 7; b"l" = b"" at 4."""
    machine = Machine()
    machine.apply(m.LeaseGrantRequest(10, 7))
    machine.put(b"k", b"x")
    machine.put(b"k", b"m", lease=7)
    machine.put(b"l")
    return machine


# -- compares


def holds(machine: Machine, compare: m.Compare) -> bool:
    return finish(read_txn_steps(machine.store, m.TxnRequest([compare]))).succeeded


@pytest.mark.parametrize("target", [VERSION, VALUE])
def test_a_compare_of_many_keys_has_few_in_memory(
    target: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every member executes the compares, and all values may be more than fits into memory."""
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 100 * PAIR_BYTES)
    machine = Machine()
    for number in range(200):
        machine.put(b"%04d" % number)
    everything = m.Compare(EQUAL, target, b"0", version=1, range_end=b"\0")

    def sizes() -> list[int]:
        """How many bytes each step has looked at."""
        return [work.done for work in read_txn_steps(machine.store, m.TxnRequest([everything]))]

    assert holds(machine, everything)
    rows = [bytes_of(machine.store.view().range(key, b"\0").kvs) for key in (b"0000", b"0100")]
    assert sum(sizes()) == rows[0] and max(sizes()) <= rows[1]
    machine.put(b"0199", b"x")
    assert not holds(machine, everything)
    machine.put(b"0000", b"x")
    assert not holds(machine, everything)
    assert sizes() == [], "the first key that differs ends it"


@pytest.mark.parametrize(
    ("target", "operand", "below"),
    [
        (VERSION, {"version": 2}, {"version": 1}),
        (CREATE, {"create_revision": 2}, {"create_revision": 1}),
        (MOD, {"mod_revision": 3}, {"mod_revision": 2}),
        (VALUE, {"value": b"m"}, {"value": b"lz"}),
        (LEASE, {"lease": 7}, {"lease": -1}),
    ],
)
def test_each_target_and_result(
    machine: Machine, target: int, operand: dict[str, int], below: dict[str, int]
) -> None:
    def outcomes(fields: dict[str, int]) -> list[bool]:
        return [
            holds(machine, m.Compare(result, target, b"k", **fields))  # type: ignore[arg-type]
            for result in (EQUAL, GREATER, LESS, NOT_EQUAL)
        ]

    assert outcomes(operand) == [True, False, False, False]
    assert outcomes(below) == [False, True, False, True]


# -- reads


def test_which_txns_are_reads() -> None:
    serializable = range_op(b"a", serializable=True)
    assert is_read_only(m.TxnRequest())
    assert is_read_only(m.TxnRequest([m.Compare(key=b"a")], [range_op(b"a")], [serializable]))
    assert not is_read_only(m.TxnRequest(success=[range_op(b"a")], failure=[delete_op(b"a")]))
    assert not is_read_only(m.TxnRequest(success=[txn_op([range_op(b"a")])]))
    assert is_serializable(m.TxnRequest(success=[serializable], failure=[serializable]))
    assert not is_serializable(m.TxnRequest(success=[serializable], failure=[range_op(b"a")]))
    assert not is_serializable(m.TxnRequest([m.Compare(key=b"a")]))


def test_a_read_between_two_slices_of_a_delete_compares_with_the_state_before(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first slice has deleted the key in the index, but the delete is not finished."""
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", PAIR_BYTES)
    exists = m.TxnRequest([m.Compare(GREATER, VERSION, b"k")])
    found: list[m.TxnResponse] = []
    machine.between_slices = lambda: found.append(finish(read_txn_steps(machine.store, exists)))
    machine.apply(m.DeleteRangeRequest(b"k", b"m"))
    assert found[0] == m.TxnResponse(4, True)
    assert all(each.succeeded == (each.revision == 4) for each in found)
    assert not finish(read_txn_steps(machine.store, exists)).succeeded


def test_a_read_whose_revision_is_compacted_between_two_compares_is_rejected(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", PAIR_BYTES)
    every_key = m.Compare(GREATER, VERSION, b"k", range_end=b"m")
    steps = read_txn_steps(
        machine.store, m.TxnRequest([every_key, m.Compare(GREATER, VERSION, b"k")])
    )
    next(steps)
    machine.apply(m.DeleteRangeRequest(b"k"))
    machine.apply(m.CompactionRequest(5))
    with pytest.raises(Compacted):
        finish(steps)


KEYS = [b"%02d" % number for number in range(100)]


@pytest.mark.parametrize(
    "txn",
    [
        m.TxnRequest([], [delete_op(key) for key in KEYS]),
        m.TxnRequest([], [put_op(key, prev_kv=True) for key in KEYS]),
        m.TxnRequest([], [put_op(key, ignore_value=True) for key in KEYS]),
        m.TxnRequest([], [range_op(key) for key in KEYS]),
        m.TxnRequest([m.Compare(GREATER, VERSION, key) for key in KEYS], [put_op(b"k")]),
    ],
    ids=["deletes", "puts with prev_kv", "puts that keep the value", "ranges", "compares"],
)
def test_many_small_operations_are_executed_in_slices(
    txn: m.TxnRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operation may read a megabyte or delete a thousand keys without filling a slice."""
    machine = Machine()
    for key in KEYS:
        machine.put(key, bytes(PAIR_BYTES))
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 20 * PAIR_BYTES)
    turns: list[None] = []
    machine.between_slices = lambda: turns.append(None)
    machine.apply(txn)
    assert len(turns) >= 5
