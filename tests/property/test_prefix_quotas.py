"""Prefix quotas against the reference model, which recounts all keys for every decision."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.mvcc import steps
from esker.mvcc.lmdb.files import read_file, write_file
from esker.node.api.log_messages import LeaseExpireRequest, PrefixCountRequest
from esker.node.apply import prefix_quotas
from esker.node.apply.schema import TABLES
from esker.node.files.etcd_files.convert import to_esker, to_etcd
from esker.protocol.messages import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    QuotaAction,
    RequestOp,
    TxnRequest,
)
from esker.protocol.quota_messages import PrefixQuotaRequest
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.model import Model
from tests.property.request_logs import outcome, txns_of
from tests.unit.node.apply_fixture import Machine

LEASE = 7
ALL_KEYS = [b"a", b"aa", b"aab", b"ab", b"ab\xff", b"ac", b"b", b"ba", b"c"]
KEYS = st.sampled_from(ALL_KEYS)
ENDS = st.sampled_from([b"", b"", b"\0", b"ab", b"b", b"bb"])
PREFIXES = st.sampled_from([b"a", b"a", b"aa", b"ab", b"b"])

puts = st.one_of(
    st.builds(
        PutRequest, KEYS, st.sampled_from([b"", b"1", b"12345"]), st.sampled_from([0, LEASE])
    ),
    st.builds(PutRequest, KEYS, st.just(b"123456789")),
    st.builds(PutRequest, KEYS, ignore_value=st.just(True)),
)
deletes = st.builds(DeleteRangeRequest, KEYS, ENDS)
ops = st.builds(RequestOp, request_put=puts) | st.builds(RequestOp, request_delete_range=deletes)
limits = st.builds(
    PrefixQuotaRequest, st.just(QuotaAction.SET), PREFIXES, st.integers(1, 40), st.integers(0, 6)
)
requests = st.one_of(
    puts,
    deletes,
    st.builds(TxnRequest, success=st.lists(ops, min_size=2, max_size=5)),
    txns_of(ops | st.builds(RequestOp, request_txn=txns_of(ops))),
    st.builds(lambda put: TxnRequest([Compare(key=b"z")], [RequestOp(request_put=put)]), puts),
    limits,
    st.builds(PrefixQuotaRequest, st.just(QuotaAction.RESET), PREFIXES),
    st.builds(PrefixCountRequest, PREFIXES),
    st.sampled_from([LeaseGrantRequest(10, LEASE), LeaseRevokeRequest(LEASE)]),
)
logs = st.builds(
    lambda keys, quotas, rest: [
        LeaseGrantRequest(10, LEASE),
        *(PutRequest(key, b"12", LEASE) for key in keys),
        *quotas,
        *rest,
    ],
    st.lists(KEYS, min_size=3, unique=True),
    st.lists(limits, min_size=1, max_size=3),
    st.lists(requests, min_size=4, max_size=15),
)
tiny_counts = patch.multiple(prefix_quotas, COUNT_KEYS=2, COUNT_BYTES=12)


def check_usage(machine: Machine, model: Model) -> None:
    assert machine.store.view().range(b"\0", b"\0").kvs == model.live()
    assert {
        each.prefix: (each.max_bytes, each.max_keys, each.cursor, each.used_bytes, each.used_keys)
        for each in machine.applier.prefix_quotas.all()
    } == {
        prefix: (*quota, *model.quotas.usage(prefix, model.live()))
        for prefix, quota in model.quotas.items()
    }


@settings(max_examples=examples(60), deadline=None)
@given(logs, st.sets(st.integers(0, 25)), st.sampled_from([1, steps.SLICE_BYTES]))
def test_decisions_and_usage_match_a_recount(
    log: list[Any], restarts: set[int], slice_bytes: int
) -> None:
    machine, model = Machine(), Model()
    with tiny_counts, patch.object(steps, "SLICE_BYTES", slice_bytes):
        for index, request in enumerate(log):
            expires = type(request) is LeaseRevokeRequest and index % 2
            entry = LeaseExpireRequest(LEASE, machine.term) if expires else request
            assert outcome(machine.apply(entry, decoded=False)) == model.execute(request)
            if index in restarts:
                machine.backend.force_commit()
                machine = machine.restarted()
            check_usage(machine, model)


def through_etcds_format(machine: Machine, folder: Path) -> Machine:
    ours, theirs, back = (str(folder / name) for name in ("ours", "theirs", "back"))
    write_file(ours, 0, TABLES, lambda table: machine.backend.range(table, b"", b"\xff" * 40, 0))
    to_etcd(ours, theirs, lambda done, left: None)
    to_esker(theirs, back, lambda done, left: None)
    backend = MemoryBackend()
    with read_file(back) as file:
        for table in TABLES:
            for key, row in file.rows(table):
                backend.put(table, key, row)
    return Machine(backend)


@settings(max_examples=examples(10), deadline=None)
@given(logs)
def test_usage_is_exact_after_a_round_trip_through_etcds_format(log: list[Any]) -> None:
    machine, model = Machine(), Model()
    with tiny_counts, tempfile.TemporaryDirectory() as folder:
        for request in log:
            machine.apply(request)
            model.execute(request)
        machine = through_etcds_format(machine, Path(folder))
        while quota := machine.applier.prefix_quotas.uncounted():
            machine.apply(PrefixCountRequest(quota.prefix))
    for prefix, limits in model.quotas.items():
        model.quotas[prefix] = limits._replace(cursor=None)
    check_usage(machine, model)
