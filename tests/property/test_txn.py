"""Transactions against the reference model, across replicas, and with a crash at every point."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.steps import finish as finish_steps
from esker.node.apply.alarm import puts_something
from esker.node.apply.requests import Request
from esker.node.apply.txn import range_steps, read_key
from esker.node.replication.admission import PUT_OVERHEAD_BYTES, added_bytes
from esker.node.replication.validate_txn import check_txn
from esker.protocol import errors
from esker.protocol.messages import (
    CompactionRequest,
    Compare,
    CompareTarget,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.model import Model
from tests.property.request_logs import (
    deletes,
    entries_of,
    finish,
    logs,
    outcome,
    puts,
    state_of,
    txns,
)
from tests.unit.node.apply_fixture import Crash, Machine

# -- requests with three keys and two leases; lease 9 is never granted


@settings(max_examples=examples(80), deadline=None)
@given(
    st.lists(
        st.one_of(txns, txns, puts, deletes, st.builds(CompactionRequest, st.integers(0, 6))),
        max_size=12,
    ),
    st.booleans(),
)
def test_requests_agree_with_the_model(requests: list[Request], decoded: bool) -> None:
    machine, model = Machine(), Model()
    for request in (LeaseGrantRequest(10, 7), LeaseGrantRequest(10, 8), *requests):
        assert outcome(machine.apply(request, decoded=decoded)) == model.execute(request)
        finish(machine)
        machine.check()
        assert machine.store.current_rev == model.revision
    assert machine.store.view().range(b"\0", b"\0").kvs == model.select(
        b"\0", b"\0", model.revision
    )


@pytest.mark.parametrize("target", CompareTarget)
@pytest.mark.parametrize(
    "put",
    [
        PutRequest(b"a", b"new", prev_kv=True),
        PutRequest(b"b", lease=7),
        PutRequest(b"a", lease=9),
        PutRequest(b"c", lease=9, ignore_value=True),
        PutRequest(b"c", lease=0, ignore_lease=True),
    ],
)
def test_a_conditional_put_matches_the_general_path(target: int, put: PutRequest) -> None:
    """Key a matches the compare's numbers and value, b does not, and c is missing."""

    def effects(compares: list[Compare]) -> tuple[object, ...]:
        machine = Machine()
        machine.apply(LeaseGrantRequest(10, 7))
        for each in (PutRequest(b"a", b"1", 7), PutRequest(b"b"), PutRequest(b"b", b"2")):
            machine.apply(each)
        result = machine.apply(TxnRequest(compares, [RequestOp(request_put=put)]))
        counts = machine.store.counts
        return outcome(result), state_of(machine), counts.txns, counts.puts, counts.put_bytes

    for relation, key, end in product(range(4), (b"a", b"b", b"c"), (b"", b"\0")):
        compare = Compare(relation, target, key, 1, 2, 2, b"1", 7, end)
        # Repeating the compare means the same, but forces the general path.
        assert effects([compare]) == effects([compare, compare]), compare


@pytest.mark.parametrize("option", RangeRequest.__struct_fields__[2:])
def test_reading_a_key_directly_and_in_steps_agree(option: str) -> None:
    """`read_key` and `range_steps` agree for every option."""
    machine = Machine()
    for each in (PutRequest(b"a", b"1"), PutRequest(b"b"), PutRequest(b"a", b"2")):
        machine.apply(each)
    machine.apply(DeleteRangeRequest(b"b"))
    machine.apply(CompactionRequest(3))
    for key, number in product((b"a", b"b", b"c"), range(-1, 7)):
        field_type = type(getattr(RangeRequest(), option))
        request = replace(RangeRequest(key), **{option: field_type(number)})
        try:
            expected = finish_steps(range_steps(machine.store.view(), request))
        except (Compacted, FutureRevision) as error:
            with pytest.raises(type(error)):
                read_key(machine.store, request)
        else:
            assert read_key(machine.store, request) == expected


# -- cost


def paths(request: TxnRequest) -> list[list[PutRequest]]:
    """The puts of every possible path through `request`."""
    ways: list[list[PutRequest]] = []
    for branch in (request.success, request.failure):
        flat: list[list[PutRequest]] = [[]]
        for op in branch:
            if op.request_put:
                flat = [[*way, op.request_put] for way in flat]
            elif op.request_txn:
                flat = [way + inner for way in flat for inner in paths(op.request_txn)]
        ways += flat
    return ways


@settings(max_examples=examples(100), deadline=None)
@given(txns)
def test_a_txn_counts_as_much_as_its_most_expensive_path(request: TxnRequest) -> None:
    flat = [TxnRequest(success=[RequestOp(request_put=p) for p in way]) for way in paths(request)]
    added = added_bytes(request, len)
    assert added == max(added_bytes(each, len) for each in flat)
    assert added == max(
        sum(
            PUT_OVERHEAD_BYTES + len(p.key) + len(p.key if p.ignore_value else p.value) for p in way
        )
        for way in paths(request)
    )
    assert puts_something(request) == (added > 0)


# -- keys written twice

SHORT_KEYS = st.binary(min_size=1, max_size=2)


@settings(max_examples=examples(100), deadline=None)
@given(st.lists(st.tuples(SHORT_KEYS, st.binary(max_size=2)), max_size=6), SHORT_KEYS)
def test_a_put_and_a_delete_conflict_if_their_ranges_overlap(
    spans: list[tuple[bytes, bytes]], key: bytes
) -> None:
    request = TxnRequest(
        success=[RequestOp(request_delete_range=DeleteRangeRequest(*span)) for span in spans]
        + [RequestOp(request_put=PutRequest(key))]
    )
    meets = any(key == start if not end else start <= key < end for start, end in spans)
    try:
        check_txn(request, 128)
    except errors.DuplicateKey:
        assert meets
    else:
        assert not meets


# -- identical logs on different members


@settings(max_examples=examples(40), deadline=None)
@given(logs, st.randoms(use_true_random=False))
def test_members_that_commit_and_step_differently_stay_equal(log: list[Request], random) -> None:  # type: ignore[no-untyped-def]
    """The first member proposes and applies everything immediately. The second decodes the log,
    lags, and restarts.
    """
    prompt, lazy = Machine(), Machine(MemoryBackend(hold=True))
    for index, data in enumerate(entries_of(log), 1):
        request = log[index - 2] if index > 1 else LeaseGrantRequest(10, 7)
        expected = prompt.entry(index, data, request)
        finish(prompt)
        assert outcome(lazy.entry(index, data)) == outcome(expected)
        if random.random() < 0.3:
            lazy.backend.commit()
            if lazy.jobs and random.random() < 0.5:
                lazy.step_compaction(random.randint(1, 3))
        if random.random() < 0.2:
            lazy.backend.commit()
            lazy = lazy.restarted()
    finish(lazy)
    assert state_of(lazy) == state_of(prompt)
    assert state_of(lazy.restarted()) == state_of(prompt)


# -- a crash at every point


def play(machine: Machine, entries: list[bytes], commits: set[int]) -> None:
    """Apply the entries that the machine does not hold yet, and commit after those in `commits`."""
    for index, data in enumerate(entries, 1):
        machine.entry(index, data)
        if index in commits:
            machine.backend.commit()


@settings(max_examples=examples(25), deadline=None)
@given(logs, st.sets(st.integers(1, 9)))
def test_a_crash_leaves_complete_entries(log: list[Request], commits: set[int]) -> None:
    entries = entries_of(log)
    places = 0

    def count(name: str) -> None:
        nonlocal places
        places += 1

    whole = Machine(MemoryBackend(hold=True), hit=count)
    play(whole, entries, commits)
    for place in range(places):
        left = place

        def hit(name: str) -> None:
            nonlocal left
            if left == 0:
                raise Crash
            left -= 1

        dying = Machine(MemoryBackend(hold=True), hit=hit)
        try:
            play(dying, entries, commits)
            raise AssertionError("it should have died")
        except Crash:
            pass
        found = Machine(dying.backend.crash())
        held = found.backend.applied()[0]
        prefix = Machine(MemoryBackend(hold=True))
        play(prefix, entries[:held], commits)
        assert state_of(found) == state_of(prefix), "nothing of the entry it died in"
        play(found, entries, commits)
        assert state_of(found) == state_of(whole)
