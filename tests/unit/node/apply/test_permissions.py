"""Permissions: each type of request, with users that have the permissions and users without."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from esker.node.apply.lessor import Lessor
from esker.node.apply.permissions import PermissionSet, permits
from esker.node.apply.requests import KINDS, Request
from esker.protocol import errors
from esker.protocol import messages as m
from tests.unit.node.apply_fixture import Machine, delete_op, error_type, put_op, range_op, txn_op
from tests.unit.node.auth_fixture import (
    READ,
    READWRITE,
    WRITE,
    add_user,
    as_user,
    switch_on,
)


@pytest.fixture
def machine() -> Machine:
    """Authentication is on. Lease 7 has the keys a and z, 8 has rw, 9 none.

    alice reads [r, s), writes w, and reads and writes rw; bob may nothing.
    """
    machine = Machine()
    for lease in (7, 8, 9):
        machine.apply(m.LeaseGrantRequest(10, lease))
    for key, lease in [(b"a", 7), (b"z", 7), (b"rw", 8), (b"w", 0)]:
        machine.put(key, b"1", lease=lease)
    switch_on(machine)
    add_user(
        machine,
        "alice",
        m.Permission(READ, b"r", b"s"),
        m.Permission(WRITE, b"w"),
        m.Permission(READWRITE, b"rw"),
    )
    add_user(machine, "bob")
    return machine


def allowed(machine: Machine, user: str, request: Request | m.RangeRequest) -> bool:
    try:
        machine.auth.check(as_user(machine, user), request)
    except errors.PermissionDenied:
        return False
    return True


FORBIDDEN: list[m.RequestOp] = [
    put_op(b"z"),
    put_op(b"w", prev_kv=True),
    put_op(b"w", lease=7),
    range_op(b"w"),
    delete_op(b"r"),
    m.RequestOp(request_range=m.RangeRequest(b"z"), request_put=m.PutRequest(b"w")),
    delete_op(b"w", prev_kv=True),
    m.RequestOp(request_txn=m.TxnRequest([m.Compare(key=b"w")])),
]


@pytest.mark.parametrize("op", FORBIDDEN)
def test_no_depth_and_no_branch_hides_an_op(machine: Machine, op: m.RequestOp) -> None:
    before, alice = machine.hash_kv(), as_user(machine, "alice")
    for depth in range(4):
        for request in (m.TxnRequest([], [op]), m.TxnRequest([], [], [op])):
            result = machine.apply(request, alice, decoded=False)
            assert error_type(result) is errors.PermissionDenied
        op = txn_op([put_op(b"w"), op]) if depth % 2 else txn_op([], [put_op(b"w"), op])
    assert machine.hash_kv() == before


def test_a_permission_ends_exactly_at_its_bounds(machine: Machine) -> None:
    add_user(machine, "carol", m.Permission(READ, b"c", b"e"), m.Permission(READ, b"a", b"c"))
    for user, request, permitted in (
        ("alice", m.RangeRequest(b"r", b"s"), True),
        ("alice", m.RangeRequest(b"s"), False),
        ("alice", m.RangeRequest(b"r", b"s\0"), False),
        ("alice", m.RangeRequest(b"r", b"\0"), False),
        ("alice", m.DeleteRangeRequest(b"w", b"w\0"), True),
        ("alice", m.DeleteRangeRequest(b"w\0"), False),
        ("carol", m.RangeRequest(b"b", b"d"), True),
        ("carol", m.RangeRequest(b"f", b"a"), False),
    ):
        assert allowed(machine, user, request) == permitted, request


def test_a_lease_needs_permission_for_the_keys_between_its_first_and_last(machine: Machine) -> None:
    for key, permitted in ((b"w", True), (b"v", False)):
        machine.apply(m.PutRequest(key, lease=8), as_user(machine, "root"))
        assert allowed(machine, "alice", m.LeaseRevokeRequest(8)) == permitted


def test_most_requests_are_for_root_alone() -> None:
    lessor = Lessor(Machine().backend)
    of_members = ("LeaseCheckpoint", "LeaseExpire", "AuthToken", "PrefixCount")
    of_anybody = ("Txn", "LeaseGrant", "LeaseRevoke", "Alarm")
    for kind in KINDS.values():
        name = kind.__name__.removesuffix("Request")
        assert permits(PermissionSet(root=True), kind(), lessor) == (name not in of_members), name
        assert permits(PermissionSet(), kind(), lessor) == (name in of_anybody), name


def test_a_request_type_without_a_rule_is_denied_to_everybody() -> None:
    class NewRequest(msgspec.Struct):
        key: bytes = b"a"

    new: Any = NewRequest()
    assert not permits(PermissionSet(root=True), new, Lessor(Machine().backend))


# -- users


def test_a_rejection_by_permission_comes_before_one_by_alarm(machine: Machine) -> None:
    root = as_user(machine, "root")
    machine.apply(m.AlarmRequest(m.AlarmAction.ACTIVATE, 1, 1), root)
    alice = as_user(machine, "alice")
    assert error_type(machine.apply(m.PutRequest(b"z"), alice)) is errors.PermissionDenied
    assert error_type(machine.apply(m.PutRequest(b"w"), alice)) is errors.NoSpace


def test_a_lease_that_a_txn_names_often_is_judged_once(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a request of a few hundred KB and a lease with many keys would stop all members for
    minutes.
    """
    add_user(machine, "carol", m.Permission(WRITE, b"w", b"x"))
    machine.apply(m.LeaseGrantRequest(10, 20), as_user(machine, "carol"))
    judged: list[int] = []
    attached = machine.lessor.attached
    monkeypatch.setattr(
        machine.lessor, "attached", lambda number: judged.append(number) or attached(number)
    )
    puts = [put_op(b"w%d" % number, lease=20) for number in range(100)]
    request = m.TxnRequest(
        [], [m.RequestOp(request_txn=m.TxnRequest([], puts)), put_op(b"w", lease=20)]
    )
    assert permits(machine.auth.permission_set_of("carol"), request, machine.lessor)
    assert judged == [20]
    machine.apply(m.PutRequest(b"z", b"another's", lease=20), as_user(machine, "root"))
    assert not permits(machine.auth.permission_set_of("carol"), request, machine.lessor)
    machine.apply(m.PutRequest(b"z", b"another's"), as_user(machine, "root"))
    assert permits(machine.auth.permission_set_of("carol"), request, machine.lessor)
