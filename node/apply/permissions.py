"""The permissions that each request needs, and the check whether a user has them.

`RULES` has one rule for each type of request. A request without a rule is refused for every user,
even with the role root. So each new type of request needs a rule here.

A transaction needs the permissions for all its operations, in both branches and in all nested
transactions. Otherwise a user could find out the result of a compare, without permission to read
the keys, by looking at which branch was executed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any

from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.api.messages import (
    AlarmAction,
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
    Compare,
    DeleteRangeRequest,
    DowngradeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    MemberUpdateRequest,
    Permission,
    PermissionType,
    PutRequest,
    QuotaRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from esker.node.apply.key_ranges import NO_END, KeyRanges, end_of
from esker.node.apply.lessor import NO_LEASE, Lessor
from esker.node.apply.requests import Request

_READ, _WRITE = PermissionType.READ, PermissionType.WRITE


class PermissionSet:
    """The permissions of one user, from all roles of that user. They never change.

    - `root`: the user may do everything.
    - `read`, `write`: the keys that the user may read and write.
    - `_judged`: stored results of `may_end_lease` by lease id, because a transaction may name a
      lease with many keys many times. They are valid as long as `_lessor.changes` is equal to
      `_changes`.
    """

    __slots__ = ("_changes", "_judged", "_lessor", "read", "root", "write")

    def __init__(self, permissions: Iterable[Permission] = (), *, root: bool = False) -> None:
        self.root = root
        self._judged: dict[int, bool] = {}
        self._lessor: Lessor | None = None
        self._changes = 0
        ordered = sorted(permissions, key=attrgetter("key"))
        reading = [each for each in ordered if each.permType != _WRITE]
        writing = [each for each in ordered if each.permType != _READ]
        self.read = KeyRanges(reading)
        self.write = self.read if reading == writing else KeyRanges(writing)
        if root:
            assert self.write is self.read, "root needs no other permission"
            self.read.add(b"", NO_END)

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        return self.read.covers(key, end_of(key, range_end))

    def may_write(self, key: bytes, range_end: bytes = b"") -> bool:
        return self.write.covers(key, end_of(key, range_end))

    def may_end_lease(self, lease: int, lessor: Lessor) -> bool:
        """Return whether the user may write every key of `lease`.

        A user needs this permission to revoke the lease, because that deletes its keys. A user also
        needs it to attach a key to the lease, as in etcd. Otherwise this user could add a key that
        the lease's owner may not write, and the owner could no longer revoke the lease. A lease
        that does not exist has no keys.
        """
        if self.root or lease == NO_LEASE or not lessor.exists(lease):
            return True
        if self._lessor is not lessor or self._changes != lessor.changes:
            self._lessor, self._changes, self._judged = lessor, lessor.changes, {}
        may = self._judged.get(lease)
        if may is None:
            may = self._judged[lease] = self.write.contains_all(lessor.attached(lease))
        return may


NO_PERMISSIONS = PermissionSet()


def permits(rights: PermissionSet, request: Request | RangeRequest, lessor: Lessor) -> bool:
    """Return whether `rights` are enough for `request`."""
    rule = RULES.get(type(request))
    return rule is not None and rule(rights, request, lessor)


def _put(rights: PermissionSet, request: PutRequest, lessor: Lessor) -> bool:
    return (
        request.key in rights.write
        and (not request.prev_kv or request.key in rights.read)
        and rights.may_end_lease(request.lease, lessor)
    )


def _range(rights: PermissionSet, request: RangeRequest | Compare, lessor: Lessor) -> bool:
    return rights.may_read(request.key, request.range_end)


def _delete_range(rights: PermissionSet, request: DeleteRangeRequest, lessor: Lessor) -> bool:
    return rights.may_write(request.key, request.range_end) and (
        not request.prev_kv or rights.may_read(request.key, request.range_end)
    )


def _txn(rights: PermissionSet, request: TxnRequest, lessor: Lessor) -> bool:
    return all(_range(rights, compare, lessor) for compare in request.compare) and all(
        _op(rights, op, lessor) for branch in (request.success, request.failure) for op in branch
    )


def _op(rights: PermissionSet, op: RequestOp, lessor: Lessor) -> bool:
    """Check every request that `op` contains. A client can set several of its fields in JSON. Only
    one of these requests is executed, but this module does not decide which one.
    """
    put, range_, delete = op.request_put, op.request_range, op.request_delete_range
    return (
        (put is None or _put(rights, put, lessor))
        and (range_ is None or _range(rights, range_, lessor))
        and (delete is None or _delete_range(rights, delete, lessor))
        and (op.request_txn is None or _txn(rights, op.request_txn, lessor))
    )


def _revoke(rights: PermissionSet, request: LeaseRevokeRequest, lessor: Lessor) -> bool:
    return rights.may_end_lease(request.ID, lessor)


def _alarm(rights: PermissionSet, request: AlarmRequest, lessor: Lessor) -> bool:
    return rights.root or request.action == AlarmAction.GET


def _any_user(rights: PermissionSet, request: Request, lessor: Lessor) -> bool:
    return True


def _root(rights: PermissionSet, request: Request, lessor: Lessor) -> bool:
    return rights.root


def _members_only(rights: PermissionSet, request: Request, lessor: Lessor) -> bool:
    return False


RULES: dict[type[Any], Callable[[PermissionSet, Any, Lessor], bool]] = {
    PutRequest: _put,
    RangeRequest: _range,
    DeleteRangeRequest: _delete_range,
    TxnRequest: _txn,
    CompactionRequest: _root,
    LeaseGrantRequest: _any_user,
    LeaseRevokeRequest: _revoke,
    LeaseCheckpointRequest: _members_only,
    LeaseExpireRequest: _members_only,
    AlarmRequest: _alarm,
    DowngradeRequest: _root,
    QuotaRequest: _root,
    MemberAttributesRequest: _root,
    MemberUpdateRequest: _root,
    AuthEnableRequest: _root,
    AuthDisableRequest: _root,
    # A member proposes an AuthTokenRequest after it has checked a password. A client that could
    # make this request itself would get a token without a password.
    AuthTokenRequest: _members_only,
    UserAddRequest: _root,
    AuthUserDeleteRequest: _root,
    UserChangePasswordRequest: _root,
    AuthUserGrantRoleRequest: _root,
    AuthUserRevokeRoleRequest: _root,
    AuthRoleAddRequest: _root,
    AuthRoleDeleteRequest: _root,
    AuthRoleGrantPermissionRequest: _root,
    AuthRoleRevokePermissionRequest: _root,
}
"""The rule for each type of request in the log, and the rule for reads, which do not enter the
log.
"""
