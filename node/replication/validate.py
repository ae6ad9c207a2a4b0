"""Checks of the fields of a request. They use only the request itself, not the store.

A member checks each request before it proposes it (`node/replication/admission.py`). The apply
module, which executes the committed requests, relies on these checks and does not repeat them.

The codecs (`node/codec`) accept only numbers that fit the types of their fields, so no check here
looks at that.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from esker.mvcc.kv import SortOrder, SortTarget
from esker.node.api.errors import (
    DowngradeVersionFormat,
    InvalidArgument,
    InvalidSortOption,
    KeyNotProvided,
    LeaseProvided,
    LeaseTtlTooLarge,
    ValueProvided,
)
from esker.node.api.log_messages import (
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.api.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    DowngradeAction,
    DowngradeRequest,
    LeaseGrantRequest,
    PermissionType,
    PutRequest,
    QuotaAction,
    QuotaRequest,
    RangeRequest,
)
from esker.node.apply.lessor import NO_LEASE, TTL_MAX
from esker.node.apply.requests import NAME_BYTES_MAX, AuthRequest, Request

TXN_DEPTH_MAX = 128
"""The maximum depth of nested transactions. The apply module executes them by recursion, so this
limit does not depend on --max-txn-ops.

With its default settings, etcd allows the same depth.
"""
_SORT_ORDERS, _SORT_TARGETS = tuple(SortOrder), tuple(SortTarget)
_COMPARE_RESULTS, _COMPARE_TARGETS = tuple(CompareResult), tuple(CompareTarget)
_RELEASE = re.compile(r"\d{1,9}\.\d{1,9}\.\d{1,9}", re.ASCII)

QUOTA_BYTES_MIN = 1 << 20
"""The smallest quota that can be set while the members run. An empty database needs less. A smaller
number is probably a mistake: the operator has left out the unit, and means MiB or GiB.
"""
QUOTA_BYTES_MAX = 32 << 30
"""The largest quota that can be set while the members run. The database of each member may grow to
at least 128 GiB (`node/member/build.py`), so there is room for the data and for free pages.
"""


def check(request: Request | RangeRequest) -> None:
    """Raise a RequestError if a field has a value that the apply module cannot handle.

    `request` must not be a transaction. `node.replication.validate_txn.check_txn` checks
    transactions.
    """
    check_fields = _CHECKS.get(type(request))
    if check_fields is not None:
        check_fields(request)


def _check_put(request: PutRequest) -> None:
    if not request.key:
        raise KeyNotProvided
    if request.ignore_value and request.value:
        raise ValueProvided
    if request.ignore_lease and request.lease != NO_LEASE:
        raise LeaseProvided


def check_range(request: RangeRequest) -> None:
    if not request.key:
        raise KeyNotProvided
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise InvalidSortOption


def _check_delete_range(request: DeleteRangeRequest) -> None:
    if not request.key:
        raise KeyNotProvided


def check_compare(compare: Compare) -> None:
    if not compare.key:
        raise KeyNotProvided
    if compare.result not in _COMPARE_RESULTS:
        raise InvalidArgument(f"unknown compare result {compare.result}")
    if compare.target not in _COMPARE_TARGETS:
        raise InvalidArgument(f"unknown compare target {compare.target}")


def _check_grant(request: LeaseGrantRequest) -> None:
    if request.TTL > TTL_MAX:
        raise LeaseTtlTooLarge


def _check_alarm(request: AlarmRequest) -> None:
    if not AlarmAction.GET <= request.action <= AlarmAction.DEACTIVATE:
        raise InvalidArgument(f"unknown alarm action {request.action}")
    if not AlarmType.NONE <= request.alarm <= AlarmType.CORRUPT:
        raise InvalidArgument(f"unknown alarm type {request.alarm}")


def _check_downgrade(request: DowngradeRequest) -> None:
    if not DowngradeAction.VALIDATE <= request.action <= DowngradeAction.CANCEL:
        raise InvalidArgument(f"unknown downgrade action {request.action}")
    if request.action != DowngradeAction.CANCEL and not _RELEASE.fullmatch(request.version):
        raise DowngradeVersionFormat


def _check_quota(request: QuotaRequest) -> None:
    if not QuotaAction.GET <= request.action <= QuotaAction.RESET:
        raise InvalidArgument(f"unknown quota action {request.action}")
    if request.action == QuotaAction.SET:
        if not QUOTA_BYTES_MIN <= request.quota <= QUOTA_BYTES_MAX:
            raise InvalidArgument(
                f"a quota of {request.quota} bytes is not between 1 MiB and 32 GiB"
            )
    elif request.quota:
        raise InvalidArgument("a quota needs the action SET")


def _check_names(request: AuthRequest) -> None:
    """Check the length of each name of a user or a role that the request has. Some requests allow
    an empty name and others do not, so that is checked where the request is executed.
    """
    for field in ("name", "user", "role"):
        if len(getattr(request, field, "").encode()) > NAME_BYTES_MAX:
            raise InvalidArgument(f"a name of more than {NAME_BYTES_MAX} bytes")


def _check_permission(request: AuthRoleGrantPermissionRequest) -> None:
    _check_names(request)
    granted = request.perm
    if granted and not PermissionType.READ <= granted.permType <= PermissionType.READWRITE:
        raise InvalidArgument(f"unknown permission type {granted.permType}")


_CHECKS: dict[type[Any], Callable[[Any], None]] = {
    PutRequest: _check_put,
    RangeRequest: check_range,
    DeleteRangeRequest: _check_delete_range,
    LeaseGrantRequest: _check_grant,
    AlarmRequest: _check_alarm,
    DowngradeRequest: _check_downgrade,
    QuotaRequest: _check_quota,
    UserAddRequest: _check_names,
    AuthUserDeleteRequest: _check_names,
    UserChangePasswordRequest: _check_names,
    AuthUserGrantRoleRequest: _check_names,
    AuthUserRevokeRoleRequest: _check_names,
    AuthRoleAddRequest: _check_names,
    AuthRoleDeleteRequest: _check_names,
    AuthRoleGrantPermissionRequest: _check_permission,
    AuthRoleRevokePermissionRequest: _check_names,
}
"""The check for each type of request that has fields with a limited range of values."""
