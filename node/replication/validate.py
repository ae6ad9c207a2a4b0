"""Validation of a request's fields, independent of the store.

A member validates each request before proposing it (`admission.py`). Apply relies on these checks
and does not repeat them. The codecs have already checked that numbers fit their field types.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from esker.node.api.log_messages import (
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.apply.lessor import NO_LEASE, TTL_MAX
from esker.node.apply.requests import NAME_BYTES_MAX, AuthRequest, Request
from esker.protocol.errors import (
    DowngradeVersionFormat,
    InvalidArgument,
    InvalidSortOption,
    KeyNotProvided,
    LeaseProvided,
    LeaseTtlTooLarge,
    ValueProvided,
)
from esker.protocol.kv import SortOrder, SortTarget
from esker.protocol.messages import (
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
from esker.protocol.quota_messages import PrefixQuotaRequest

TXN_DEPTH_MAX: Final = 128
"""The maximum nesting depth of transactions. Apply executes them recursively, so this limit is
independent of --max-txn-ops. etcd allows the same depth by default.
"""
_SORT_ORDERS: Final = frozenset(map(int, SortOrder))
_SORT_TARGETS: Final = frozenset(map(int, SortTarget))
_COMPARE_RESULTS: Final = frozenset(map(int, CompareResult))
_COMPARE_TARGETS: Final = frozenset(map(int, CompareTarget))
_RELEASE: Final = re.compile(r"\d{1,9}\.\d{1,9}\.\d{1,9}", re.ASCII)

QUOTA_BYTES_MIN: Final = 1 << 20
"""The minimum cluster-wide quota. A smaller number probably lacks its unit."""
QUOTA_BYTES_MAX: Final = 32 << 30
"""The maximum cluster-wide quota. Every member's database can grow to at least 128 GiB
(`node/member/build.py`), which leaves room for both the data and free pages.
"""
PREFIX_BYTES_MAX: Final = 255
"""The maximum length of a prefix with a quota. It must fit in a backend key."""


def check(request: Request | RangeRequest) -> None:
    """Raise a RequestError if a field has a value that apply cannot handle.

    For transactions, use `validate_txn.check_txn` instead.
    """
    if type(request) is PutRequest:
        _check_put(request)
    elif (check_fields := _CHECKS.get(type(request))) is not None:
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


def _check_prefix_quota(request: PrefixQuotaRequest) -> None:
    if not QuotaAction.GET <= request.action <= QuotaAction.RESET:
        raise InvalidArgument(f"unknown quota action {request.action}")
    if request.action != QuotaAction.GET:
        _check_prefix(request.prefix)
    if request.action != QuotaAction.SET:
        if request.max_bytes or request.max_keys:
            raise InvalidArgument("a quota needs the action SET")
    elif not 0 < request.max_bytes <= QUOTA_BYTES_MAX:
        raise InvalidArgument(
            f"a quota of {request.max_bytes} bytes is not between 1 byte and 32 GiB"
        )
    elif request.max_keys < 0:
        raise InvalidArgument(f"a quota of {request.max_keys} keys is negative")


def _check_prefix(prefix: bytes) -> None:
    """The prefix becomes a metric label and appears in logs, so it must be text."""
    if not 0 < len(prefix) <= PREFIX_BYTES_MAX:
        raise InvalidArgument(f"a prefix needs 1 to {PREFIX_BYTES_MAX} bytes, not {len(prefix)}")
    if not prefix.decode(errors="surrogateescape").isprintable():
        raise InvalidArgument(f"the prefix {repr(prefix)[1:]} is not printable UTF-8")


def _check_names(request: AuthRequest) -> None:
    """Check the length of user and role names. Only some requests allow an empty name, so apply
    checks for that.
    """
    for field in ("name", "user", "role"):
        if len(getattr(request, field, "").encode()) > NAME_BYTES_MAX:
            raise InvalidArgument(f"a name of more than {NAME_BYTES_MAX} bytes")


def _check_permission(request: AuthRoleGrantPermissionRequest) -> None:
    _check_names(request)
    granted = request.perm
    if granted and not PermissionType.READ <= granted.permType <= PermissionType.READWRITE:
        raise InvalidArgument(f"unknown permission type {granted.permType}")


_CHECKS: Final[dict[type[Any], Callable[[Any], None]]] = {
    RangeRequest: check_range,
    DeleteRangeRequest: _check_delete_range,
    LeaseGrantRequest: _check_grant,
    AlarmRequest: _check_alarm,
    DowngradeRequest: _check_downgrade,
    QuotaRequest: _check_quota,
    PrefixQuotaRequest: _check_prefix_quota,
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
"""The check for each request type that has constrained fields."""
