"""The checks of a request before it is proposed."""

from __future__ import annotations

from contextlib import suppress

import pytest

from esker.node.api.log_messages import (
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.apply.requests import Request
from esker.node.replication.validate import TXN_DEPTH_MAX, check
from esker.node.replication.validate_txn import check_txn
from esker.protocol import errors
from esker.protocol import messages as m
from tests.unit.node.apply_fixture import delete_op, put_op, range_op, txn_op

LONG = "n" * 256


BAD: list[tuple[Request, type[Exception]]] = [
    (m.PutRequest(b"a", b"1", ignore_value=True), errors.ValueProvided),
    (m.PutRequest(b"a", lease=1, ignore_lease=True), errors.LeaseProvided),
    (m.LeaseGrantRequest(9_000_000_001), errors.LeaseTtlTooLarge),
    (m.AlarmRequest(3), errors.InvalidArgument),
    (m.AlarmRequest(-1), errors.InvalidArgument),
    (m.AlarmRequest(0, 0, 3), errors.InvalidArgument),
    (UserAddRequest(LONG), errors.InvalidArgument),
    (UserAddRequest("\N{EURO SIGN}" * 86), errors.InvalidArgument),
    (UserChangePasswordRequest(LONG), errors.InvalidArgument),
    (m.AuthUserDeleteRequest(LONG), errors.InvalidArgument),
    (m.AuthUserGrantRoleRequest(LONG, "r"), errors.InvalidArgument),
    (m.AuthUserGrantRoleRequest("u", LONG), errors.InvalidArgument),
    (m.AuthUserRevokeRoleRequest(LONG, "r"), errors.InvalidArgument),
    (m.AuthUserRevokeRoleRequest("u", LONG), errors.InvalidArgument),
    (m.AuthRoleAddRequest(LONG), errors.InvalidArgument),
    (m.AuthRoleDeleteRequest(LONG), errors.InvalidArgument),
    (m.AuthRoleRevokePermissionRequest(LONG), errors.InvalidArgument),
    (m.AuthRoleGrantPermissionRequest(LONG), errors.InvalidArgument),
    (m.AuthRoleGrantPermissionRequest("r", m.Permission(3, b"a")), errors.InvalidArgument),
    (m.AuthRoleGrantPermissionRequest("r", m.Permission(-1, b"a")), errors.InvalidArgument),
]


def test_bad_requests_are_rejected() -> None:
    check(UserAddRequest(LONG[1:]))
    check(m.LeaseGrantRequest(9_000_000_000, 7))
    for request, error in BAD:
        with suppress(error):
            check(request)
            pytest.fail(f"{request} is accepted")


@pytest.mark.parametrize("fields", [{"sort_order": 3}, {"sort_order": -1}, {"sort_target": 5}])
def test_ranges(fields: dict[str, int]) -> None:
    check(m.RangeRequest(b"a", sort_order=2, sort_target=4, limit=-1))
    with pytest.raises(errors.InvalidSortOption):
        check(m.RangeRequest(b"a", **fields))  # type: ignore[arg-type]


# -- transactions


# -- fields

BAD_TXNS: list[tuple[m.TxnRequest, type[Exception]]] = [
    (m.TxnRequest([m.Compare(4, 0, b"a")]), errors.InvalidArgument),
    (m.TxnRequest([m.Compare(0, 5, b"a")]), errors.InvalidArgument),
    (m.TxnRequest(success=[m.RequestOp()]), errors.KeyNotFound),
    (m.TxnRequest(success=[range_op(b"a", sort_order=3)]), errors.InvalidSortOption),
    (m.TxnRequest(success=[txn_op([], [m.RequestOp()])]), errors.KeyNotFound),
]


@pytest.mark.parametrize(("request_", "error"), BAD_TXNS)
def test_a_bad_field_is_rejected(request_: m.TxnRequest, error: type[Exception]) -> None:
    with pytest.raises(error):
        check_txn(request_, 128)


# -- counts


@pytest.mark.parametrize("member", ["compare", "success", "failure"])
def test_each_list_may_hold_as_many_as_allowed(member: str) -> None:
    item = m.Compare(key=b"a") if member == "compare" else range_op(b"a")
    check_txn(m.TxnRequest(**{member: [item] * 3}), 3)  # type: ignore[arg-type]
    with pytest.raises(errors.TooManyOps):
        check_txn(m.TxnRequest(**{member: [item] * 4}), 3)  # type: ignore[arg-type]


def test_a_nested_txn_may_use_the_operations_that_its_parent_leaves() -> None:
    ops = [range_op(b"a")]
    check_txn(m.TxnRequest(success=[txn_op(ops * 127)]), 128)
    with pytest.raises(errors.TooManyOps):
        check_txn(m.TxnRequest(success=[txn_op(ops * 128)]), 128)
    with pytest.raises(errors.TooManyOps):
        check_txn(m.TxnRequest([m.Compare(key=b"a")] * 2, [txn_op(ops * 127)]), 128)


def nested(depth: int) -> m.TxnRequest:
    request = m.TxnRequest()
    for _ in range(depth - 1):
        request = m.TxnRequest(success=[m.RequestOp(request_txn=request)])
    return request


def test_the_depth_is_limited_whatever_the_flag_says() -> None:
    check_txn(nested(TXN_DEPTH_MAX), 10_000)
    with pytest.raises(errors.TooManyOps):
        check_txn(nested(TXN_DEPTH_MAX + 1), 10_000)


# -- keys written twice

TWICE: list[list[m.RequestOp]] = [
    [delete_op(b"a", b"c"), put_op(b"b")],
    [delete_op(b"b"), put_op(b"b")],
    [put_op(b"a"), txn_op([put_op(b"a")])],
    [txn_op([put_op(b"a")]), txn_op([], [put_op(b"a")])],
    [delete_op(b"a", b"c"), txn_op([put_op(b"b")])],
    [txn_op([delete_op(b"a", b"c")]), put_op(b"b")],
    [txn_op([], [txn_op([delete_op(b"a", b"c")])]), put_op(b"b")],
    [txn_op([delete_op(b"b")]), txn_op([put_op(b"b")])],
]

ONCE: list[list[m.RequestOp]] = [
    [put_op(b"a"), put_op(b"b"), delete_op(b"c"), range_op(b"a")],
    [delete_op(b"a", b"c"), put_op(b"c")],
    [delete_op(b"a", b"d"), delete_op(b"b"), delete_op(b"a", b"\0")],
    [delete_op(b"c", b"a"), put_op(b"b")],
    [delete_op(b"a", b"\0"), put_op(b"b")],
    [txn_op([put_op(b"a")]), txn_op([delete_op(b"a")])],
    [txn_op([put_op(b"a")], [put_op(b"a")])],
    [txn_op([put_op(b"a")], [delete_op(b"a")])],
    [txn_op([delete_op(b"a")]), txn_op([delete_op(b"a")]), delete_op(b"a")],
]


@pytest.mark.parametrize("ops", TWICE)
def test_a_key_written_twice_is_rejected_in_either_branch(ops: list[m.RequestOp]) -> None:
    for request in (m.TxnRequest(success=ops), m.TxnRequest(failure=ops)):
        with pytest.raises(errors.DuplicateKey):
            check_txn(request, 128)


@pytest.mark.parametrize("ops", ONCE)
def test_only_one_branch_runs_and_deletes_may_overlap(ops: list[m.RequestOp]) -> None:
    check_txn(m.TxnRequest(success=ops), 128)
    check_txn(m.TxnRequest(success=ops, failure=ops), 128)
