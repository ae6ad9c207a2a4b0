"""Quotas of prefixes and of the cluster. `tests/property/test_prefix_quotas.py` has the model."""

from __future__ import annotations

import pytest

from esker.node.apply import prefix_quotas
from esker.node.replication.validate import check
from esker.protocol.errors import InvalidArgument, PrefixQuotaExceeded
from esker.protocol.messages import (
    DeleteRangeRequest,
    QuotaAction,
    QuotaRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from esker.protocol.quota_messages import PrefixQuotaRequest
from tests.unit.node.apply_fixture import Machine, error_type, put_op

MIB, GIB = 1 << 20, 1 << 30
GET, SET, RESET = QuotaAction


def limit(machine: Machine, prefix: bytes, max_bytes: int, max_keys: int = 0) -> object:
    return machine.apply(PrefixQuotaRequest(QuotaAction.SET, prefix, max_bytes, max_keys))


def test_a_txn_is_judged_by_its_net_effect_and_rejected_as_a_whole() -> None:
    machine = Machine()
    limit(machine, b"a/", 100, max_keys=1)
    machine.put(b"a/1")
    puts = [put_op(b"b"), put_op(b"a/2")]
    assert error_type(machine.apply(TxnRequest(success=puts))) is PrefixQuotaExceeded
    assert machine.keys() == [b"a/1"]
    delete = RequestOp(request_delete_range=DeleteRangeRequest(b"a/1"))
    assert isinstance(machine.apply(TxnRequest(success=[*puts, delete])), TxnResponse)
    assert machine.keys() == [b"a/2", b"b"]


def test_the_number_of_quotas_is_limited() -> None:
    machine = Machine()
    for number in range(prefix_quotas.QUOTAS_MAX):
        limit(machine, b"%d/" % number, 1)
    assert error_type(limit(machine, b"more/", 1)) is InvalidArgument
    assert not isinstance(limit(machine, b"0/", 2), Exception)


@pytest.mark.parametrize(
    "request_",
    [
        PrefixQuotaRequest(SET, b"", 1),
        PrefixQuotaRequest(RESET, bytes(256)),
        PrefixQuotaRequest(SET, b"a\xff", 1),
        PrefixQuotaRequest(SET, b"a\n", 1),
        PrefixQuotaRequest(SET, b"a", 0),
        PrefixQuotaRequest(SET, b"a", 1, -1),
        PrefixQuotaRequest(GET, b"a", 1),
        PrefixQuotaRequest(3, b"a"),
        QuotaRequest(SET, MIB - 1),
        QuotaRequest(SET, 32 * GIB + 1),
        QuotaRequest(RESET, MIB),
        QuotaRequest(3),
    ],
)
def test_nonsense_is_not_proposed(request_: PrefixQuotaRequest | QuotaRequest) -> None:
    with pytest.raises(InvalidArgument):
        check(request_)


@pytest.mark.parametrize("size", [MIB, 32 * GIB])
def test_the_cluster_quota_is_kept_until_it_is_reset(size: int) -> None:
    machine = Machine()
    for request, expected in ((QuotaRequest(SET, size), size), (QuotaRequest(RESET), 0)):
        check(request)
        machine.apply(request)
        machine.apply(QuotaRequest(GET))
        machine.backend.force_commit()
        assert machine.applier.quota.bytes == machine.restarted().applier.quota.bytes == expected
