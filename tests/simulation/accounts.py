"""The reference model of users, roles and permissions, derived from the log alone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest, UserChangePasswordRequest
from esker.node.apply.requests import CLUSTER, Caller
from esker.node.apply.txn import the_request
from esker.protocol.messages import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PermissionType,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.model import Rejected

ROOT = "root"
PASSWORDS = {
    "spring": b"$2b$04$2L9f01PjnalsYeHtc./wSO5mIfr1J7M1BKXfeAH.2wJD0/DdnJksi",
    "summer": b"$2b$04$qAX3OPSdiUb4YlFuE6wKLe9fFVeeTRFSbbY1m.T3Iw8lejYyzp0S2",
}
"""All passwords of a run, and their hashes. bcrypt draws random salts, so the hashes must not be
part of the run's digest.
"""

_LAST = b"\xff" * 8
"""This key sorts after every key of the simulation."""
_FOR_USERS = (
    PutRequest,
    RangeRequest,
    DeleteRangeRequest,
    TxnRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
)
"""Requests that only need key permissions. All others require the root role."""

KeysOf = Callable[[int], list[bytes]]
"""Returns the keys that are attached to a lease."""


class User(NamedTuple):
    """`since` is the index of the entry that set the password. Earlier tokens are invalid."""

    hashed_password: bytes
    since: int
    roles: tuple[str, ...] = ()


class Need(NamedTuple):
    """Permission to read, or to write, an entire range."""

    writes: bool
    key: bytes
    range_end: bytes


@dataclass
class Accounts:
    """All users and roles at one point in the log.

    `roles` maps each role to its permission per range. `off_since` is the index of the entry that
    last disabled authentication.
    """

    enabled: bool = False
    revision: int = 1
    off_since: int = 0
    users: dict[str, User] = field(default_factory=dict)
    roles: dict[str, dict[tuple[bytes, bytes], int]] = field(default_factory=dict)

    # -- permissions

    def check(self, caller: Caller, request: Any, keys_of: KeysOf) -> None:
        """Raise Rejected unless `request` is authorized at this point in the log."""
        if not self.enabled or caller == CLUSTER:
            return
        if caller is None:
            raise Rejected("UserEmpty")
        if caller.revision < self.revision:
            raise Rejected("AuthOldRevision")
        if not self.may(caller.user, request, keys_of):
            raise Rejected("PermissionDenied")

    def may(self, name: str, request: Any, keys_of: KeysOf = lambda lease: []) -> bool:
        """Whether the roles of a user allow the request."""
        user = self.users.get(name)
        if user is None:
            return False
        if ROOT in user.roles:
            return not isinstance(request, AuthTokenRequest)
        granted = [each for role in user.roles for each in self.roles[role].items()]
        return isinstance(request, _FOR_USERS) and all(
            _covered(need, granted) for need in _needs(request, keys_of)
        )

    def holds(self, name: str, login: int) -> bool:
        """Whether the login that `name` made at log index `login` is still valid."""
        user = self.users.get(name)
        return user is not None and login > max(user.since, self.off_since)

    # -- changes

    def after(self, index: int, request: Any) -> Accounts:
        """Return the accounts after entry `index`, or raise Rejected.

        Simulated clients never try to remove root's access.
        """
        changed = deepcopy(self)
        _CHANGES[type(request)](changed, request, index)
        return changed

    def _enable(self, _request: AuthEnableRequest, _index: int) -> None:
        if ROOT not in self.users:
            raise Rejected("RootUserMissing")
        if ROOT not in self.users[ROOT].roles:
            raise Rejected("RootRoleMissing")
        self.enabled = True

    def _disable(self, _request: AuthDisableRequest, index: int) -> None:
        if self.enabled:
            self.enabled, self.off_since = False, index
            self.revision += 1

    def _let_in(self, request: AuthTokenRequest, _index: int) -> None:
        if not self.enabled:
            raise Rejected("AuthNotEnabled")
        if request.revision != self.revision:
            raise Rejected("AuthOldRevision")

    def _add_user(self, request: UserAddRequest, index: int) -> None:
        if request.name in self.users:
            raise Rejected("UserExists")
        self.users[request.name] = User(request.hashed_password, index)
        self.revision += 1

    def _delete_user(self, request: AuthUserDeleteRequest, _index: int) -> None:
        self._user(request.name)
        del self.users[request.name]
        self.revision += 1

    def _change_password(self, request: UserChangePasswordRequest, index: int) -> None:
        roles = self._user(request.name).roles
        self.users[request.name] = User(request.hashed_password, index, roles)
        self.revision += 1

    def _grant_role(self, request: AuthUserGrantRoleRequest, _index: int) -> None:
        user = self._user(request.user)
        if request.role != ROOT:
            self._role(request.role)
        if request.role not in user.roles:
            self.users[request.user] = user._replace(roles=(*user.roles, request.role))
            self.revision += 1

    def _revoke_role(self, request: AuthUserRevokeRoleRequest, _index: int) -> None:
        if request.role not in self._user(request.name).roles:
            raise Rejected("RoleNotGranted")
        self._take_role(request.name, request.role)
        self.revision += 1

    def _add_role(self, request: AuthRoleAddRequest, _index: int) -> None:
        if request.name in self.roles:
            raise Rejected("RoleExists")
        self.roles[request.name] = {}
        self.revision += 1

    def _delete_role(self, request: AuthRoleDeleteRequest, _index: int) -> None:
        self._role(request.role)
        del self.roles[request.role]
        for name in self.users:
            self._take_role(name, request.role)
        self.revision += 1

    def _grant(self, request: AuthRoleGrantPermissionRequest, _index: int) -> None:
        granted = request.perm
        assert granted is not None
        self._role(request.name)[granted.key, granted.range_end] = granted.permType
        self.revision += 1

    def _revoke(self, request: AuthRoleRevokePermissionRequest, _index: int) -> None:
        if self._role(request.role).pop((request.key, request.range_end), None) is None:
            raise Rejected("PermissionNotGranted")
        self.revision += 1

    def _user(self, name: str) -> User:
        if name not in self.users:
            raise Rejected("UserNotFound")
        return self.users[name]

    def _role(self, name: str) -> dict[tuple[bytes, bytes], int]:
        if name not in self.roles:
            raise Rejected("RoleNotFound")
        return self.roles[name]

    def _take_role(self, name: str, role: str) -> None:
        user = self.users[name]
        roles = tuple(each for each in user.roles if each != role)
        self.users[name] = user._replace(roles=roles)


_CHANGES: dict[type, Any] = {
    AuthEnableRequest: Accounts._enable,
    AuthDisableRequest: Accounts._disable,
    AuthTokenRequest: Accounts._let_in,
    UserAddRequest: Accounts._add_user,
    AuthUserDeleteRequest: Accounts._delete_user,
    UserChangePasswordRequest: Accounts._change_password,
    AuthUserGrantRoleRequest: Accounts._grant_role,
    AuthUserRevokeRoleRequest: Accounts._revoke_role,
    AuthRoleAddRequest: Accounts._add_role,
    AuthRoleDeleteRequest: Accounts._delete_role,
    AuthRoleGrantPermissionRequest: Accounts._grant,
    AuthRoleRevokePermissionRequest: Accounts._revoke,
}
CHANGES = tuple(_CHANGES)
"""Requests that manage users, roles and logins."""


def _needs(request: Any, keys_of: KeysOf) -> Iterator[Need]:
    """A txn needs permission for both branches, because the response reveals which one ran."""
    if isinstance(request, RangeRequest | Compare):
        yield Need(False, request.key, request.range_end)
    elif isinstance(request, PutRequest):
        yield Need(True, request.key, b"")
        if request.prev_kv:
            yield Need(False, request.key, b"")
        # A put with a lease also affects when the lease's other keys expire.
        yield from (Need(True, key, b"") for key in keys_of(request.lease))
    elif isinstance(request, DeleteRangeRequest):
        yield Need(True, request.key, request.range_end)
        if request.prev_kv:
            yield Need(False, request.key, request.range_end)
    elif isinstance(request, LeaseRevokeRequest):
        yield from (Need(True, key, b"") for key in keys_of(request.ID))
    elif isinstance(request, TxnRequest):
        for each in (*request.compare, *request.success, *request.failure):
            yield from _needs(each, keys_of)
    elif isinstance(request, RequestOp):
        yield from _needs(the_request(request), keys_of)


def _covered(need: Need, granted: list[tuple[tuple[bytes, bytes], int]]) -> bool:
    """Look for a key in the range that no permission covers.

    The first such key is either the start of the range or the end of a permission.
    """
    of_use = (
        PermissionType.READWRITE,
        PermissionType.WRITE if need.writes else PermissionType.READ,
    )
    spans = [(key, _end(key, end)) for (key, end), kind in granted if kind in of_use]
    last = _end(need.key, need.range_end)
    gaps = [need.key, *(end for _, end in spans if need.key <= end < last)]
    return all(any(start <= gap < end for start, end in spans) for gap in gaps)


def _end(key: bytes, range_end: bytes) -> bytes:
    """The first key after a range."""
    if not range_end:
        return key + b"\0"
    return _LAST if range_end == b"\0" else range_end
