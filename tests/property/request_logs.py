"""Strategies for logs of requests on a few keys, and the state that applying them leaves."""

from __future__ import annotations

from hypothesis import strategies as st

from esker.node.apply.requests import Request, encode
from esker.protocol.messages import (
    AlarmRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.unit.node.apply_fixture import Machine

KEYS = st.sampled_from([b"a", b"b", b"c"])
ENDS = st.sampled_from([b"", b"", b"\0", b"c", b"b"])
VALUES = st.sampled_from([b"", b"1", b"2"])
LEASES = st.sampled_from([0, 0, 0, 7, 8, 9])
SMALL = st.integers(0, 3)

puts = st.one_of(
    st.builds(PutRequest, KEYS, VALUES, LEASES, st.booleans()),
    st.builds(PutRequest, KEYS, lease=LEASES, prev_kv=st.booleans(), ignore_value=st.just(True)),
    st.builds(PutRequest, KEYS, VALUES, prev_kv=st.booleans(), ignore_lease=st.just(True)),
)
ranges = st.builds(
    RangeRequest,
    KEYS,
    ENDS,
    limit=st.integers(-1, 2),
    revision=st.sampled_from([-1, 0, 0, 0, 1, 2, 3, 9]),
    keys_only=st.booleans(),
    count_only=st.booleans(),
)
deletes = st.builds(DeleteRangeRequest, KEYS, ENDS, st.booleans())
compares = st.builds(
    Compare, SMALL, st.integers(0, 4), KEYS, SMALL, SMALL, SMALL, VALUES, LEASES, ENDS
)


def txns_of(ops: st.SearchStrategy[RequestOp]) -> st.SearchStrategy[TxnRequest]:
    return st.builds(
        TxnRequest,
        st.lists(compares, max_size=2),
        st.lists(ops, max_size=3),
        st.lists(ops, max_size=2),
    )


ops = st.recursive(
    st.one_of(
        st.builds(RequestOp, request_put=puts),
        st.builds(RequestOp, request_range=ranges),
        st.builds(RequestOp, request_delete_range=deletes),
    ),
    lambda inner: st.builds(RequestOp, request_txn=txns_of(inner)),
    max_leaves=6,
)
conditional_puts = st.builds(
    lambda compare, put, failure: TxnRequest([compare], [RequestOp(request_put=put)], failure),
    compares,
    puts,
    st.lists(ops, max_size=1),
)
"""The most common form of txn, for which the apply module has a fast path."""
txns = st.one_of(txns_of(ops), txns_of(ops), conditional_puts)
logs = st.lists(
    st.one_of(
        txns,
        txns,
        puts,
        deletes,
        st.builds(CompactionRequest, st.integers(-1, 6)),
        st.builds(LeaseGrantRequest, st.just(10), st.sampled_from([7, 8])),
        st.builds(LeaseRevokeRequest, st.sampled_from([7, 8])),
        st.builds(AlarmRequest, st.sampled_from([1, 2, 2]), st.just(1), st.integers(1, 2)),
    ),
    max_size=8,
)


def outcome(result: object) -> object:
    """A response, or the class name of an error, which is how the model reports errors."""
    return type(result).__name__ if isinstance(result, Exception) else result


def entries_of(log: list[Request]) -> list[bytes]:
    grants: list[Request] = [LeaseGrantRequest(10, 7)]
    return [encode(index, request) for index, request in enumerate(grants + log, 1)]


def finish(machine: Machine) -> None:
    """Run every compaction to completion."""
    while machine.jobs:
        machine.step_compaction(2)


def state_of(machine: Machine) -> tuple[object, ...]:
    """The state in which members could differ, in memory and in rows."""
    machine.check()
    return (
        machine.store.current_rev,
        machine.store.compact_rev,
        machine.store.view().range(b"\0", b"\0").kvs,
        machine.hash_kv(),
        machine.leases(),
        machine.alarms.get(),
    )
