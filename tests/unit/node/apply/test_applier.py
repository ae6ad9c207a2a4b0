"""Applier: alarms, failures, and entries that cannot be decoded.

`tests/property` compares the results of ordinary requests with a model.
"""

from __future__ import annotations

import msgspec
import pytest

from esker.mvcc.errors import CorruptionError, FutureRevision
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.members import ChangeKind, MemberChange, first_members
from esker.node.apply.requests import Request, decode, encode
from esker.protocol import errors
from esker.protocol import messages as m
from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.types import ConfState
from tests.unit.node.apply_fixture import Machine, error_type, put_op, txn_op


@pytest.fixture
def machine() -> Machine:
    return Machine()


# -- put and delete


@pytest.mark.parametrize("in_txn", [False, True])
def test_a_delete_of_another_members_client_reads_no_values(in_txn: bool, machine: Machine) -> None:
    """All values at once may be more than fits into memory. That must not end every member, and
    again at each start.
    """
    for key in (b"a", b"b"):
        machine.put(key, b"1")
    deletion = m.DeleteRangeRequest(b"a", b"\0", prev_kv=True)
    request = m.TxnRequest(success=[m.RequestOp(request_delete_range=deletion)])
    data = encode(1, request if in_txn else deletion)
    response = machine.applier.apply_normal(9, 1, data, needs_result=False)
    if isinstance(response, m.TxnResponse):
        (response,) = response.responses
    assert response == m.DeleteRangeResponse(4, 2, [])
    assert machine.keys() == []


def test_new_leaders_empty_entry_does_nothing(machine: Machine) -> None:
    assert machine.entry(1, b"") is None
    assert machine.store.current_rev == 1


# -- alarms

GROWING: list[Request] = [
    m.PutRequest(b"a"),
    m.TxnRequest(success=[put_op(b"a")]),
    m.TxnRequest(failure=[put_op(b"a")]),
    m.TxnRequest(success=[m.RequestOp(request_txn=m.TxnRequest(failure=[put_op(b"a")]))]),
    m.LeaseGrantRequest(10, 9),
]


FREEING: list[Request] = [
    m.TxnRequest(success=[m.RequestOp(request_delete_range=m.DeleteRangeRequest(b"k"))]),
    m.DeleteRangeRequest(b"k"),
    m.LeaseRevokeRequest(7),
    LeaseExpireRequest(7, 1),
    m.CompactionRequest(2),
]


def prepared(*alarms: m.AlarmType) -> Machine:
    """A machine with a key and a lease, where these alarms are raised."""
    machine = Machine()
    machine.put(b"k")
    machine.apply(m.LeaseGrantRequest(10, 7))
    for alarm in alarms:
        machine.apply(m.AlarmRequest(m.AlarmAction.ACTIVATE, 1, alarm))
    return machine


def test_only_clearing_the_last_alarm_allows_writes() -> None:
    machine = prepared(m.AlarmType.NOSPACE, m.AlarmType.NONE)
    machine.apply(m.AlarmRequest(m.AlarmAction.ACTIVATE, 2, m.AlarmType.NOSPACE))
    for member in (0, 1, 1, 2):
        assert error_type(machine.put(b"a")) is errors.NoSpace
        machine.apply(m.AlarmRequest(m.AlarmAction.DEACTIVATE, member, m.AlarmType.NOSPACE))
        machine.backend.force_commit()
        assert machine.restarted().alarms.get() == machine.alarms.get()
    assert machine.put(b"a") == m.PutResponse(3)
    assert machine.alarms.get() == []


def test_nospace_rejects_only_what_grows_the_store_and_corrupt_every_change() -> None:
    for request in GROWING + FREEING:
        result = prepared(m.AlarmType.NOSPACE).apply(request)
        assert isinstance(result, errors.NoSpace) == (request in GROWING), request
        result = prepared(m.AlarmType.NOSPACE, m.AlarmType.CORRUPT).apply(request)
        assert error_type(result) is errors.Corrupt, request


# -- determinism and failure


def test_proposer_and_follower_agree_for_a_txn_with_an_old_range() -> None:
    """etcd 3.6 and earlier dropped ranges on members without a waiting client before checking them,
    so that the proposer rejected such a txn and the others wrote it."""
    request = m.TxnRequest(
        success=[put_op(b"x"), m.RequestOp(request_range=m.RangeRequest(b"a", revision=99))]
    )
    proposer, follower = Machine(), Machine()
    assert error_type(proposer.apply(request, decoded=True)) is FutureRevision
    assert error_type(follower.apply(request, decoded=False)) is FutureRevision
    assert proposer.hash_kv() == follower.hash_kv()
    assert proposer.keys() == follower.keys() == []


def test_an_error_of_ours_leaves_apply(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*args: object) -> None:
        raise CorruptionError("a row is gone")

    monkeypatch.setattr(machine.store, "read_many", broken)
    machine.put(b"a")
    with pytest.raises(CorruptionError) as caught:
        machine.apply(m.DeleteRangeRequest(b"a", prev_kv=True))
    assert caught.value.__notes__ == ["while applying entry 2 of term 1: DeleteRangeRequest"]


def test_bytes_of_another_version_stop_the_node(machine: Machine) -> None:
    data = b"\x7f" + encode(1, m.PutRequest(b"a"))[1:]
    with pytest.raises(ValueError, match=r"entry 1: unknown"):
        machine.entry(1, data)


# -- configuration changes


def a_cluster(machine: Machine) -> list[m.Member]:
    members = first_members({"a": ["http://a:1"], "b": ["http://b:1"]}, "token")
    machine.members.bootstrap(members)
    return members


def test_a_removed_member_leaves_no_alarm_for_a_full_database(machine: Machine) -> None:
    first, second = a_cluster(machine)
    for member, alarm in ((first, 1), (second, 1), (second, 2)):
        machine.apply(m.AlarmRequest(m.AlarmAction.ACTIVATE, member.ID, alarm))
    removal = MemberChange(1, ChangeKind.REMOVE, m.Member(second.ID))
    machine.applier.apply_conf_change(removal, lambda accepted: ConfState((first.ID,)))
    left = machine.alarms.get()
    assert {(each.memberID, each.alarm) for each in left} == {(first.ID, 1), (second.ID, 2)}


def test_a_change_that_raft_rejects_leaves_the_rows_as_they_were(machine: Machine) -> None:
    _, second = a_cluster(machine)

    def advance(accepted: bool) -> ConfState:
        raise ConfChangeRejected("no voter would be left")

    change = MemberChange(1, ChangeKind.REMOVE, second)
    with pytest.raises(ConfChangeRejected):
        machine.applier.apply_conf_change(change, advance)
    assert machine.members.get(second.ID) == second


def test_executed_requests_are_counted(machine: Machine) -> None:
    machine.apply(m.LeaseGrantRequest(10, 7))
    machine.put(b"a", b"12")
    machine.apply(m.DeleteRangeRequest(b"x"))
    read = m.RequestOp(request_range=m.RangeRequest(b"a"))
    machine.apply(m.TxnRequest(success=[put_op(b"b"), txn_op([read, read])]))
    machine.apply(m.TxnRequest(success=[put_op(b"b", lease=99)]))
    machine.apply(m.LeaseRevokeRequest(7))
    counts, lessor = machine.store.counts, machine.lessor
    assert (counts.puts, counts.put_bytes, counts.deletes) == (2, 4, 1)
    assert (counts.ranges, counts.txns) == (2, 1), "rejected requests are not counted"
    assert (lessor.granted_total, lessor.revoked_total) == (1, 1)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xff" + bytes(8) + b"\x80",
        b"\x01" + bytes(8),
        encode(1, m.PutRequest(b"a"))[:-1],
        encode(1, m.PutRequest(b"a")) + b"\0",
        b"\x03" + bytes(8) + msgspec.msgpack.encode({"success": [None]}),
    ],
)
def test_bytes_that_are_no_request_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r".+"):
        decode(data)


def test_unknown_fields_of_a_later_version_are_skipped() -> None:
    data = b"\x01" + bytes(8) + msgspec.msgpack.encode({"key": b"a", "later": [1]})
    assert decode(data) == (0, m.PutRequest(b"a"))
