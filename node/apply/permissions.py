"""The permissions that each request requires, and the check against a user's permissions.

`RULES` has one rule per request type. A request without a rule is denied even to root, so every new
type needs one.

A transaction requires the permissions for all of its operations, in both branches and at every
depth. Otherwise a user could learn the result of a compare on keys that they cannot read by
observing which branch ran.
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
    PrefixCountRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.apply.key_ranges import NO_END, KeyRanges, end_of
from esker.node.apply.lessor import NO_LEASE, Lessor
from esker.node.apply.requests import Request
from esker.protocol import messages as m
from esker.protocol.quota_messages import PrefixQuotaRequest

_READ, _WRITE = m.PermissionType.READ, m.PermissionType.WRITE


class PermissionSet:
    """A user's permissions, merged from all of their roles. Immutable.

    - `root`: the user may do everything.
    - `read`, `write`: the keys that the user may read and write.
    - `_lease_cache`: results of `may_end_lease` by lease ID, because a transaction may name a
      large lease many times. Valid as long as `_lessor.changes` equals `_changes`.
    """

    __slots__ = ("_changes", "_lease_cache", "_lessor", "read", "root", "write")

    def __init__(self, permissions: Iterable[m.Permission] = (), *, root: bool = False) -> None:
        self.root = root
        self._lease_cache: dict[int, bool] = {}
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
        """Whether the user may write every key attached to `lease`; true for an unknown lease.

        Revoking a lease requires this, because it deletes the keys. As in etcd, so does attaching a
        key. Otherwise a user could attach one that the lease's owner may not write, and the
        owner could no longer revoke the lease.
        """
        if self.root or lease == NO_LEASE or not lessor.exists(lease):
            return True
        if self._lessor is not lessor or self._changes != lessor.changes:
            self._lessor, self._changes, self._lease_cache = lessor, lessor.changes, {}
        allowed = self._lease_cache.get(lease)
        if allowed is None:
            allowed = self._lease_cache[lease] = self.write.contains_all(lessor.attached(lease))
        return allowed


NO_PERMISSIONS = PermissionSet()


def permits(user: PermissionSet, request: Request | m.RangeRequest, lessor: Lessor) -> bool:
    rule = RULES.get(type(request))
    return rule is not None and rule(user, request, lessor)


def _put(user: PermissionSet, request: m.PutRequest, lessor: Lessor) -> bool:
    return (
        request.key in user.write
        and (not request.prev_kv or request.key in user.read)
        and user.may_end_lease(request.lease, lessor)
    )


def _range(user: PermissionSet, request: m.RangeRequest | m.Compare, lessor: Lessor) -> bool:
    return user.may_read(request.key, request.range_end)


def _delete_range(user: PermissionSet, request: m.DeleteRangeRequest, lessor: Lessor) -> bool:
    return user.may_write(request.key, request.range_end) and (
        not request.prev_kv or user.may_read(request.key, request.range_end)
    )


def _txn(user: PermissionSet, request: m.TxnRequest, lessor: Lessor) -> bool:
    return all(_range(user, compare, lessor) for compare in request.compare) and all(
        _op(user, op, lessor) for branch in (request.success, request.failure) for op in branch
    )


def _op(user: PermissionSet, op: m.RequestOp, lessor: Lessor) -> bool:
    """Check every request in `op`. A JSON client can set several, and although only one of them
    runs, this module does not decide which.
    """
    put, range_, delete = op.request_put, op.request_range, op.request_delete_range
    return (
        (put is None or _put(user, put, lessor))
        and (range_ is None or _range(user, range_, lessor))
        and (delete is None or _delete_range(user, delete, lessor))
        and (op.request_txn is None or _txn(user, op.request_txn, lessor))
    )


def _revoke(user: PermissionSet, request: m.LeaseRevokeRequest, lessor: Lessor) -> bool:
    return user.may_end_lease(request.ID, lessor)


def _alarm(user: PermissionSet, request: m.AlarmRequest, lessor: Lessor) -> bool:
    return user.root or request.action == m.AlarmAction.GET


def _any_user(user: PermissionSet, request: Request, lessor: Lessor) -> bool:
    return True


def _root(user: PermissionSet, request: Request, lessor: Lessor) -> bool:
    return user.root


def _members_only(user: PermissionSet, request: Request, lessor: Lessor) -> bool:
    return False


RULES: dict[type[Any], Callable[[PermissionSet, Any, Lessor], bool]] = {
    m.PutRequest: _put,
    m.RangeRequest: _range,
    m.DeleteRangeRequest: _delete_range,
    m.TxnRequest: _txn,
    m.CompactionRequest: _root,
    m.LeaseGrantRequest: _any_user,
    m.LeaseRevokeRequest: _revoke,
    LeaseCheckpointRequest: _members_only,
    LeaseExpireRequest: _members_only,
    m.AlarmRequest: _alarm,
    m.DowngradeRequest: _root,
    m.QuotaRequest: _root,
    PrefixQuotaRequest: _root,
    PrefixCountRequest: _members_only,
    MemberAttributesRequest: _root,
    m.MemberUpdateRequest: _root,
    m.AuthEnableRequest: _root,
    m.AuthDisableRequest: _root,
    # A member proposes this after verifying a password. A client that could send it directly would
    # get a token without one.
    AuthTokenRequest: _members_only,
    UserAddRequest: _root,
    m.AuthUserDeleteRequest: _root,
    UserChangePasswordRequest: _root,
    m.AuthUserGrantRoleRequest: _root,
    m.AuthUserRevokeRoleRequest: _root,
    m.AuthRoleAddRequest: _root,
    m.AuthRoleDeleteRequest: _root,
    m.AuthRoleGrantPermissionRequest: _root,
    m.AuthRoleRevokePermissionRequest: _root,
}
"""The rule for each request type in the log, and for reads, which bypass it."""
