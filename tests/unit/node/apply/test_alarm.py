"""Alarms: their rows, and the requests that each of them rejects."""

from __future__ import annotations

from typing import Any

import pytest

from esker.node.api.errors import ApplyError, Corrupt, NoSpace
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.api.messages import (
    AlarmMember,
    AlarmType,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from esker.node.apply.alarm import Alarms, grows
from esker.node.apply.requests import KINDS
from tests.memory_backend import MemoryBackend
from tests.unit.node.apply_fixture import put_op, txn_op

NONE, NOSPACE, CORRUPT = AlarmType


@pytest.fixture
def alarms() -> Alarms:
    return Alarms(MemoryBackend())


def test_activate_twice_is_one_alarm(alarms: Alarms) -> None:
    assert alarms.activate(5, NOSPACE) == alarms.activate(5, NOSPACE) == [AlarmMember(5, NOSPACE)]
    assert alarms.get() == [AlarmMember(5, NOSPACE)]
    assert (alarms.nospace, alarms.corrupt) == (True, False)
    assert alarms.raised(5, NOSPACE)
    assert not alarms.raised(5, CORRUPT)


def test_none_is_nothing_to_raise_or_clear(alarms: Alarms) -> None:
    assert alarms.activate(5, NONE) == alarms.deactivate(5, NONE) == alarms.get() == []


def test_get_by_type_is_sorted(alarms: Alarms) -> None:
    for member, alarm in ((9, NOSPACE), (2, CORRUPT), (2, NOSPACE), (2**64 - 1, NOSPACE)):
        alarms.activate(member, alarm)
    assert alarms.get(NOSPACE) == [
        AlarmMember(2, NOSPACE),
        AlarmMember(9, NOSPACE),
        AlarmMember(2**64 - 1, NOSPACE),
    ]
    assert alarms.get(CORRUPT) == [AlarmMember(2, CORRUPT)]
    assert alarms.get() == sorted(alarms.get(NOSPACE) + alarms.get(CORRUPT))


def test_the_last_of_a_type_opens_the_gate(alarms: Alarms) -> None:
    alarms.activate(1, NOSPACE)
    alarms.activate(2, NOSPACE)
    assert alarms.deactivate(0, NOSPACE) == [], "0 does not mean every member"
    assert alarms.deactivate(1, NOSPACE) == [AlarmMember(1, NOSPACE)]
    assert alarms.deactivate(1, NOSPACE) == []
    assert alarms.nospace
    alarms.deactivate(2, NOSPACE)
    assert not alarms.nospace
    alarms.check_invariants()


def test_alarms_survive_a_restart() -> None:
    backend = MemoryBackend()
    first = Alarms(backend)
    first.activate(7, CORRUPT)
    first.activate(7, NOSPACE)
    first.deactivate(7, NOSPACE)
    again = Alarms(backend)
    again.restore()
    assert again.get() == [AlarmMember(7, CORRUPT)]
    assert (again.nospace, again.corrupt) == (False, True)


def test_requests_that_grow_the_store() -> None:
    delete = RequestOp(request_delete_range=DeleteRangeRequest(b"a"))
    read = RequestOp(request_range=RangeRequest(b"a"))
    assert grows(PutRequest(b"a"))
    assert grows(LeaseGrantRequest())
    assert grows(TxnRequest(failure=[read, put_op(b"a")]))
    assert grows(TxnRequest(success=[txn_op([], [txn_op([put_op(b"a")])])]))
    assert not grows(TxnRequest(success=[read, delete, txn_op([read], [delete])]))
    assert not grows(DeleteRangeRequest(b"a"))
    assert not grows(LeaseRevokeRequest(7))


@pytest.mark.parametrize("kind", KINDS)
def test_each_alarm_rejects_certain_requests(kind: int, alarms: Alarms) -> None:
    """This covers all requests of the log, so a new request needs its line here."""
    grow = {PutRequest, LeaseGrantRequest}
    change = {
        *grow,
        DeleteRangeRequest,
        TxnRequest,
        CompactionRequest,
        LeaseRevokeRequest,
        LeaseExpireRequest,
    }
    request = KINDS[kind]()
    alarms.activate(1, NOSPACE)
    assert (rejection(alarms, request) is NoSpace) == (type(request) in grow)
    alarms.activate(1, CORRUPT)
    assert (rejection(alarms, request) is Corrupt) == (type(request) in change), "named first"
    alarms.deactivate(1, NOSPACE)
    assert (rejection(alarms, request) is Corrupt) == (type(request) in change)
    alarms.deactivate(1, CORRUPT)
    assert rejection(alarms, request) is None


def rejection(alarms: Alarms, request: Any) -> type[Exception] | None:
    try:
        alarms.check(request)
    except ApplyError as error:
        return type(error)
    return None
