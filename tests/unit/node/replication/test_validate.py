"""The checks of the fields of a request."""

from __future__ import annotations

from contextlib import suppress

import pytest

from esker.node.api import errors
from esker.node.api.log_messages import (
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.api.messages import (
    AlarmRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    LeaseGrantRequest,
    Permission,
    PutRequest,
    RangeRequest,
)
from esker.node.apply.requests import Request
from esker.node.replication.validate import check

LONG = "n" * 256


BAD: list[tuple[Request, type[Exception]]] = [
    (PutRequest(b"a", b"1", ignore_value=True), errors.ValueProvided),
    (PutRequest(b"a", lease=1, ignore_lease=True), errors.LeaseProvided),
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


def test_bad_requests_are_rejected() -> None:
    check(UserAddRequest(LONG[1:]))
    check(LeaseGrantRequest(9_000_000_000, 7))
    for request, error in BAD:
        with suppress(error):
            check(request)
            pytest.fail(f"{request} is accepted")


@pytest.mark.parametrize("fields", [{"sort_order": 3}, {"sort_order": -1}, {"sort_target": 5}])
def test_ranges(fields: dict[str, int]) -> None:
    check(RangeRequest(b"a", sort_order=2, sort_target=4, limit=-1))
    with pytest.raises(errors.InvalidSortOption):
        check(RangeRequest(b"a", **fields))  # type: ignore[arg-type]
