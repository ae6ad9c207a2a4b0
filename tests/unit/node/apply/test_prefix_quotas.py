"""Examples of how prefix quotas behave. `tests/property/test_prefix_quotas.py` has the model."""

from __future__ import annotations

import pytest

from esker.node.api.errors import InvalidArgument, PrefixQuotaExceeded
from esker.node.api.log_messages import PrefixCountRequest
from esker.node.api.messages import (
    DeleteRangeRequest,
    PutResponse,
    QuotaAction,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from esker.node.api.quota_messages import PrefixQuotaRequest
from esker.node.apply import prefix_quotas
from esker.node.replication.validate import check
from tests.unit.node.apply_fixture import Machine, error_type, put_op


def limit(machine: Machine, prefix: bytes, max_bytes: int, max_keys: int = 0) -> object:
    return machine.apply(PrefixQuotaRequest(QuotaAction.SET, prefix, max_bytes, max_keys))


def usage(machine: Machine) -> list[tuple[int, int]]:
    return [(each.used_bytes, each.used_keys) for each in machine.applier.prefix_quotas.all()]


def test_a_prefix_over_its_quota_can_only_shrink() -> None:
    machine = Machine()
    machine.put(b"a/1", b"1234567")
    limit(machine, b"a/", 5)
    assert error_type(machine.put(b"a/1", b"12345678")) is PrefixQuotaExceeded
    for key, value in ((b"a/1", b"7654321"), (b"a/1", b"123456"), (b"a0", bytes(100))):
        assert isinstance(machine.put(key, value), PutResponse)
    assert usage(machine) == [(9, 1)]
    assert machine.alarms.get() == []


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


def test_writes_are_applied_while_a_quota_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_quotas, "COUNT_KEYS", 2)
    machine = Machine()
    for key in (b"a/1", b"a/3", b"a/5"):
        machine.put(key)
    limit(machine, b"a/", 100)
    machine.put(b"a/2")
    machine.put(b"a/4")
    assert usage(machine) == [(9, 3)]
    while machine.applier.prefix_quotas.uncounted():
        machine.apply(PrefixCountRequest(b"a/"))
    assert usage(machine) == [(15, 5)]


def test_the_number_of_quotas_is_limited() -> None:
    machine = Machine()
    for number in range(prefix_quotas.QUOTAS_MAX):
        limit(machine, b"%d/" % number, 1)
    assert error_type(limit(machine, b"more/", 1)) is InvalidArgument
    assert not isinstance(limit(machine, b"0/", 2), Exception)


@pytest.mark.parametrize(
    ("fields", "complaint"),
    [
        ((1, b"", 1), "a prefix needs 1 to 255 bytes, not 0"),
        ((2, bytes(256)), "a prefix needs 1 to 255 bytes, not 256"),
        ((1, b"a\xff", 1), r"the prefix 'a\xff' is not printable UTF-8"),
        ((1, b"a\n", 1), r"the prefix 'a\n' is not printable UTF-8"),
        ((1, b"a", 0), "a quota of 0 bytes is not between 1 byte and 32 GiB"),
        ((1, b"a", 1, -1), "a quota of -1 keys is negative"),
        ((0, b"a", 1), "a quota needs the action SET"),
        ((3, b"a"), "unknown quota action 3"),
    ],
)
def test_nonsense_is_not_proposed(fields: tuple[int, bytes, int, int], complaint: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        check(PrefixQuotaRequest(*fields))
    assert str(raised.value) == complaint
