"""The checks of the fields of a request."""

from __future__ import annotations

import pytest

from esker.node.api import errors
from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.api.messages import (
    AlarmRequest,
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    Permission,
    PutRequest,
    RangeRequest,
)
from esker.node.apply.requests import Request
from esker.node.replication.validate import check
from tests.unit.node.auth_fixture import HASH

LONG = "n" * 256


def one_of_each() -> list[Request]:
    return [
        PutRequest(b"a", b"1", lease=-1, prev_kv=True),
        PutRequest(b"a", ignore_value=True, ignore_lease=True),
        DeleteRangeRequest(b"a", b"\0"),
        CompactionRequest(-1),
        LeaseGrantRequest(2, 7),
        LeaseRevokeRequest(-7),
        LeaseExpireRequest(-7, 2**64 - 1),
        LeaseCheckpointRequest([LeaseCheckpoint(-7, 9_000_000_000)] * 1000, 2**64 - 1),
        AlarmRequest(1, 2**64 - 1, 2),
        MemberAttributesRequest(2**64 - 1, "m"),
        AuthEnableRequest(),
        AuthDisableRequest(),
        AuthTokenRequest("u", b"d" * 32, 2**63 - 1),
        UserAddRequest("n" * 255, HASH),
        UserAddRequest(""),
        AuthUserDeleteRequest("u"),
        UserChangePasswordRequest("u", HASH),
        AuthUserGrantRoleRequest("u", "r"),
        AuthUserRevokeRoleRequest("u", "r"),
        AuthRoleAddRequest("r"),
        AuthRoleDeleteRequest("r"),
        AuthRoleGrantPermissionRequest("r"),
        AuthRoleGrantPermissionRequest("r", Permission(2, b"a", b"\0")),
        AuthRoleRevokePermissionRequest("r", b"a", b"b"),
    ]


@pytest.mark.parametrize("request_", one_of_each())
def test_good_requests_pass(request_: Request) -> None:
    check(request_)


BAD: list[tuple[Request, type[Exception]]] = [
    (PutRequest(), errors.KeyNotProvided),
    (PutRequest(b"a", b"1", ignore_value=True), errors.ValueProvided),
    (PutRequest(b"a", lease=1, ignore_lease=True), errors.LeaseProvided),
    (DeleteRangeRequest(), errors.KeyNotProvided),
    (LeaseGrantRequest(9_000_000_001), errors.LeaseTtlTooLarge),
    (AlarmRequest(3), errors.InvalidArgument),
    (AlarmRequest(-1), errors.InvalidArgument),
    (AlarmRequest(0, 0, 3), errors.InvalidArgument),
    (UserAddRequest(LONG), errors.InvalidArgument),
    (UserAddRequest("\N{EURO SIGN}" * 86), errors.InvalidArgument),
    (UserChangePasswordRequest(LONG), errors.InvalidArgument),
    (AuthUserDeleteRequest(LONG), errors.InvalidArgument),
    (AuthUserGrantRoleRequest(LONG, "r"), errors.InvalidArgument),
    (AuthUserGrantRoleRequest("u", LONG), errors.InvalidArgument),
    (AuthUserRevokeRoleRequest(LONG, "r"), errors.InvalidArgument),
    (AuthUserRevokeRoleRequest("u", LONG), errors.InvalidArgument),
    (AuthRoleAddRequest(LONG), errors.InvalidArgument),
    (AuthRoleDeleteRequest(LONG), errors.InvalidArgument),
    (AuthRoleRevokePermissionRequest(LONG), errors.InvalidArgument),
    (AuthRoleGrantPermissionRequest(LONG), errors.InvalidArgument),
    (AuthRoleGrantPermissionRequest("r", Permission(3, b"a")), errors.InvalidArgument),
    (AuthRoleGrantPermissionRequest("r", Permission(-1, b"a")), errors.InvalidArgument),
]


@pytest.mark.parametrize(("request_", "error"), BAD)
def test_bad_requests_are_rejected(request_: Request, error: type[Exception]) -> None:
    with pytest.raises(error):
        check(request_)


@pytest.mark.parametrize("fields", [{"sort_order": 3}, {"sort_order": -1}, {"sort_target": 5}])
def test_ranges(fields: dict[str, int]) -> None:
    check(RangeRequest(b"a", sort_order=2, sort_target=4, limit=-1))
    with pytest.raises(errors.InvalidSortOption):
        check(RangeRequest(b"a", **fields))  # type: ignore[arg-type]
