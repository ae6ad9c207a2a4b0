"""AuthStore: the replicated users, roles and permissions.

    auth        state    AuthState: enabled, revision
    auth_users  alice    User: password hash, sorted roles
    auth_roles  editor   Role: permissions sorted by key

A member authenticates each request before proposing it, and records the user name and the current
auth revision in the entry. The authoritative permission check happens here, when the entry is
applied; the same check before the proposal only fails early.

Only the member that receives a password ever sees it. The log holds its hash.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping
from itertools import chain
from typing import Any

import msgspec
from msgspec.structs import replace

from esker.mvcc.backend import Backend
from esker.mvcc.steps import PAIR_BYTES, Steps, Work
from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest, UserChangePasswordRequest
from esker.node.apply.key_ranges import end_of
from esker.node.apply.lessor import Lessor
from esker.node.apply.permissions import NO_PERMISSIONS, PermissionSet, permits
from esker.node.apply.requests import Caller, Request
from esker.node.apply.schema import AUTH, AUTH_ROLES, AUTH_STATE, AUTH_USERS, END, FIRST
from esker.protocol import messages as m
from esker.protocol.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthOldRevision,
    InvalidArgument,
    InvalidAuthManagement,
    PermissionDenied,
    PermissionMissing,
    PermissionNotGranted,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    RootRoleMissing,
    RootUserMissing,
    UserEmpty,
    UserExists,
    UserNotFound,
)

ROOT = "root"
"""The user that must exist while authentication is enabled, and the role that permits everything.
"""
EVERYTHING = m.Permission(m.PermissionType.READWRITE, b"", b"\0")
"""The permission shown for the root role, regardless of what was granted to it."""

FIRST_REVISION = 1

PERMISSIONS_MAX = 25_000
"""The maximum number of permissions per user, across all roles. After any auth change, a user's
next request rebuilds their `PermissionSet`, which blocks the event loop for up to 20 ms at this
size.
"""


class AuthState(msgspec.Struct, omit_defaults=True, frozen=True):
    """Whether authentication is enabled.

    - `revision`: the auth revision. It increases with every change to users, roles or permissions,
      and when authentication is disabled.
    - `logins_from`: the auth revision at which authentication was last disabled. Older logins are
      invalid.
    """

    enabled: bool = False
    revision: int = FIRST_REVISION
    logins_from: int = 0


def has_auth_in(row: bytes | None) -> bool:
    """Whether the row AUTH_STATE, which may be missing, enables authentication."""
    return row is not None and msgspec.msgpack.decode(row, type=AuthState).enabled


class User(msgspec.Struct, omit_defaults=True, frozen=True):
    """One user.

    - `hashed_password`: empty for a user who authenticates with a certificate.
    - `logins_from`: the auth revision at which the password was set. Older logins are invalid.
    """

    hashed_password: bytes = b""
    roles: tuple[str, ...] = ()
    logins_from: int = 0


class AuthRole(msgspec.Struct, omit_defaults=True, frozen=True):
    """One role, with at most one permission per key range."""

    permissions: tuple[m.Permission, ...] = ()


_ENCODE = msgspec.msgpack.Encoder().encode


class AuthStore:
    """All users and roles.

    - `enabled`, `revision`: mirror AuthState as plain attributes, because they are read for every
      entry.
    - `token_observers`: called with (name, digest, index) for every login. There is no callback
      when a login becomes invalid, because a snapshot may skip that entry; use `is_login_valid`.
    """

    def __init__(self, backend: Backend, lessor: Lessor) -> None:
        self._backend = backend
        self._lessor = lessor
        self.token_observers: list[Callable[[str, bytes, int], None]] = []
        self.operations: Mapping[type[Any], Callable[[Any], None]] = {
            m.AuthEnableRequest: self._enable,
            m.AuthDisableRequest: self._disable,
            UserAddRequest: self._user_add,
            m.AuthUserDeleteRequest: self._user_delete,
            UserChangePasswordRequest: self._user_change_password,
            m.AuthUserGrantRoleRequest: self._user_grant_role,
            m.AuthUserRevokeRoleRequest: self._user_revoke_role,
            m.AuthRoleAddRequest: self._role_add,
            m.AuthRoleRevokePermissionRequest: self._role_revoke,
        }
        """The handlers for auth requests. If one raises a RequestError, nothing has changed."""
        self.long_operations: Mapping[type[Any], Callable[[Any], Steps[None]]] = {
            m.AuthRoleDeleteRequest: self._role_delete,
            m.AuthRoleGrantPermissionRequest: self._role_grant,
        }
        """The handlers that visit every user, and therefore run in steps."""
        self._set_state(AuthState(), {}, {})

    def restore(self) -> None:
        """Load the rows and drop the cached permissions."""
        users = msgspec.msgpack.Decoder(User).decode
        roles = msgspec.msgpack.Decoder(AuthRole).decode
        state = self._backend.get(AUTH, AUTH_STATE)
        self._set_state(
            AuthState() if state is None else msgspec.msgpack.decode(state, type=AuthState),
            {key.decode(): users(row) for key, row in self._rows(AUTH_USERS)},
            {key.decode(): roles(row) for key, row in self._rows(AUTH_ROLES)},
        )

    # -- Permissions

    def check(self, caller: Caller, request: Request | m.RangeRequest) -> None:
        """Raise UserEmpty, AuthOldRevision or PermissionDenied unless `caller` may make `request`.

        Everything is allowed while authentication is disabled. Reads bypass the log, so the member
        calls this before a read, and may respond only if `revision` is still the same afterwards.
        """
        if not self.enabled:
            return
        if caller is None:
            raise UserEmpty
        if not caller.user:
            return
        if caller.revision < self.revision:
            raise AuthOldRevision
        if not self.allows(caller.user, request):
            raise PermissionDenied

    def allows(self, user: str, request: Request | m.RangeRequest) -> bool:
        """Whether `user` has the permissions for `request`. The empty name is a member itself."""
        if not self.enabled or not user:
            return True
        return user in self._users and permits(self.permission_set_of(user), request, self._lessor)

    def permission_set_of(self, user: str) -> PermissionSet:
        """A user's current permissions. An unknown user has none."""
        permissions = self._permission_sets.get(user)
        if permissions is None:
            permissions = NO_PERMISSIONS
            if user in self._users:
                permissions = self._permission_sets[user] = self._merge_roles(self._users[user])
        return permissions

    def is_root(self, user: str) -> bool:
        return self.permission_set_of(user).root

    def is_login_valid(self, user: str, revision: int) -> bool:
        """Whether a login at this auth revision is still valid: since then, the user has not been
        deleted, the password has not changed, and authentication has not been disabled.
        """
        known = self._users.get(user)
        return (
            self.enabled
            and known is not None
            and revision >= max(known.logins_from, self._state.logins_from)
        )

    # -- Users and roles

    def users(self) -> list[str]:
        """All user names, sorted."""
        return sorted(self._users)

    def roles(self) -> list[str]:
        """All role names, sorted."""
        return sorted(self._roles)

    def has_user(self, name: str) -> bool:
        return name in self._users

    def roles_of(self, user: str) -> list[str]:
        """The user's roles, sorted; `root` need not be a defined role. Raises UserNotFound."""
        return list(self._user(user).roles)

    def permissions_of(self, role: str) -> list[m.Permission]:
        """A role's permissions, sorted by key. Raises RoleNotFound."""
        permissions = self._role(role).permissions
        return [EVERYTHING] if role == ROOT else list(permissions)

    def hashed_password_of(self, user: str) -> bytes:
        """The user's password hash, or b"" if there is no password. Raises UserNotFound."""
        return self._user(user).hashed_password

    # -- Requests from the log

    def record_login(self, request: AuthTokenRequest, index: int) -> None:
        """Log a user in by passing the new token's digest to the observers.

        Raises AuthNotEnabled, AuthOldRevision if users or roles have changed since the password was
        verified, or AuthFailed if the user does not exist or has no password.
        """
        if not self.enabled:
            raise AuthNotEnabled
        if request.revision != self.revision:
            raise AuthOldRevision
        user = self._users.get(request.name)
        if user is None or not user.hashed_password:
            raise AuthFailed
        for observer in self.token_observers:
            observer(request.name, request.digest, index)

    def _enable(self, request: m.AuthEnableRequest) -> None:
        """Enable authentication. Idempotent."""
        if self.enabled:
            return
        root = self._users.get(ROOT)
        if root is None:
            raise RootUserMissing
        if ROOT not in root.roles:
            raise RootRoleMissing
        self._put_state(replace(self._state, enabled=True))

    def _disable(self, request: m.AuthDisableRequest) -> None:
        if self.enabled:
            revision = self.revision + 1
            self._put_state(AuthState(enabled=False, revision=revision, logins_from=revision))

    def _user_add(self, request: UserAddRequest) -> None:
        if not request.name:
            raise UserEmpty
        if request.name in self._users:
            raise UserExists
        self._changed()
        self._put_user(request.name, User(request.hashed_password, (), self.revision))

    def _user_delete(self, request: m.AuthUserDeleteRequest) -> None:
        if self.enabled and request.name == ROOT:
            raise InvalidAuthManagement
        self._user(request.name)
        self._changed()
        del self._users[request.name]
        self._backend.delete(AUTH_USERS, request.name.encode())

    def _user_change_password(self, request: UserChangePasswordRequest) -> None:
        """Change a user's password. A passwordless user stays passwordless."""
        user = self._user(request.name)
        self._changed()
        hashed = request.hashed_password if user.hashed_password else b""
        self._put_user(
            request.name, replace(user, hashed_password=hashed, logins_from=self.revision)
        )

    def _user_grant_role(self, request: m.AuthUserGrantRoleRequest) -> None:
        """Grant a role to a user. Idempotent. The root role need not be defined."""
        user = self._user(request.user)
        if request.role != ROOT:
            self._role(request.role)
        if request.role not in user.roles:
            roles = tuple(sorted((*user.roles, request.role)))
            self._check_count(request.user, roles, more=0)
            self._changed()
            self._put_user(request.user, replace(user, roles=roles))

    def _user_revoke_role(self, request: m.AuthUserRevokeRoleRequest) -> None:
        if self.enabled and request.name == ROOT and request.role == ROOT:
            raise InvalidAuthManagement
        user = self._user(request.name)
        if request.role not in user.roles:
            raise RoleNotGranted
        self._changed()
        self._put_user(request.name, _without(user, request.role))

    def _role_add(self, request: m.AuthRoleAddRequest) -> None:
        if not request.name:
            raise RoleEmpty
        if request.name in self._roles:
            raise RoleExists
        self._changed()
        self._put_role(request.name, AuthRole())

    def _role_delete(self, request: m.AuthRoleDeleteRequest) -> Steps[None]:
        """Delete a role and remove it from its users, in steps. The in-memory state changes only in
        the last step, because other requests read it in between.
        """
        if self.enabled and request.role == ROOT:
            raise InvalidAuthManagement
        self._role(request.role)
        changed = {}
        for name in self.users():  # Sorted, so that all members write the rows in the same order.
            user = self._users[name]
            if request.role in user.roles:
                changed[name] = _without(user, request.role)
                self._backend.put(AUTH_USERS, name.encode(), _ENCODE(changed[name]))
            yield Work(PAIR_BYTES * (1 + len(user.roles)))
        self._changed()
        self._users.update(changed)
        del self._roles[request.role]
        self._backend.delete(AUTH_ROLES, request.role.encode())

    def _role_grant(self, request: m.AuthRoleGrantPermissionRequest) -> Steps[None]:
        """Grant a permission to a role, replacing any for exactly the same range. The steps only
        check the role's users; nothing changes until the last one.
        """
        granted = request.perm
        if granted is None:
            raise PermissionMissing
        if not granted.key or granted.key >= end_of(granted.key, granted.range_end):
            raise InvalidAuthManagement
        # The type may be an enum on the proposing member and an int on the others, but all must
        # write the same row.
        granted = m.Permission(int(granted.permType), granted.key, granted.range_end)
        permissions = list(self._role(request.name).permissions)
        at = _position(permissions, granted.key, granted.range_end)
        if at is None:
            yield from self._check_users(request.name)
            at = bisect_right(permissions, granted.key, key=lambda each: each.key)
            permissions.insert(at, granted)
        else:
            permissions[at] = granted
        self._changed()
        self._put_role(request.name, AuthRole(tuple(permissions)))

    def _role_revoke(self, request: m.AuthRoleRevokePermissionRequest) -> None:
        permissions = list(self._role(request.role).permissions)
        at = _position(permissions, request.key, request.range_end)
        if at is None:
            raise PermissionNotGranted
        del permissions[at]
        self._changed()
        self._put_role(request.role, AuthRole(tuple(permissions)))

    # -- Rows

    def check_invariants(self) -> None:
        rows = AuthStore(self._backend, self._lessor)
        rows.restore()
        assert (self._state, self._users, self._roles) == (rows._state, rows._users, rows._roles)
        assert (self.enabled, self.revision) == (self._state.enabled, self._state.revision)
        for name, user in self._users.items():
            assert list(user.roles) == sorted({*user.roles}), (name, user.roles)
            assert {*user.roles} <= {ROOT, *self._roles}, (name, user.roles)
            assert user.logins_from <= self.revision, (name, user.logins_from, self.revision)
        if self.enabled:
            assert ROOT in self._users[ROOT].roles, "no user could administer this cluster"

    def _set_state(
        self, state: AuthState, users: dict[str, User], roles: dict[str, AuthRole]
    ) -> None:
        self._state = state
        self.enabled = state.enabled
        self.revision = state.revision
        self._users = users
        self._roles = roles
        self._permission_sets: dict[str, PermissionSet] = {}

    def _rows(self, table: str) -> list[tuple[bytes, bytes]]:
        return self._backend.range(table, FIRST, END, 0)

    def _user(self, name: str) -> User:
        user = self._users.get(name)
        if user is None:
            raise UserNotFound
        return user

    def _role(self, name: str) -> AuthRole:
        role = self._roles.get(name)
        if role is None:
            raise RoleNotFound
        return role

    def _check_users(self, role: str) -> Steps[None]:
        """Raise InvalidArgument if one more permission on `role` exceeds a user's limit."""
        if sum([len(each.permissions) for each in self._roles.values()]) < PERMISSIONS_MAX:
            return
        for name in self.users():  # Sorted, so that all members name the same user in the error.
            roles = self._users[name].roles
            if role in roles:
                self._check_count(name, roles, more=1)
            yield Work(PAIR_BYTES * (1 + len(roles)))

    def _check_count(self, user: str, roles: tuple[str, ...], *, more: int) -> None:
        """Raise InvalidArgument if the permissions of `roles`, plus `more`, exceed the limit. Users
        with the root role are exempt, because `_merge_roles` has nothing to merge for them.
        """
        if ROOT in roles:
            return
        count = more + sum([len(self._roles[role].permissions) for role in roles])
        if count > PERMISSIONS_MAX:
            raise InvalidArgument(
                f"user {user} would have {count} permissions, but the limit is {PERMISSIONS_MAX};"
                " grant a prefix instead of many keys"
            )

    def _merge_roles(self, user: User) -> PermissionSet:
        if ROOT in user.roles:
            return PermissionSet(root=True)
        return PermissionSet(
            chain.from_iterable(self._roles[role].permissions for role in user.roles)
        )

    def _changed(self) -> None:
        """Increment the auth revision ahead of a change, which also drops cached permissions."""
        self._put_state(replace(self._state, revision=self.revision + 1))

    def _put_state(self, state: AuthState) -> None:
        self._set_state(state, self._users, self._roles)
        self._backend.put(AUTH, AUTH_STATE, _ENCODE(state))

    def _put_user(self, name: str, user: User) -> None:
        self._users[name] = user
        self._backend.put(AUTH_USERS, name.encode(), _ENCODE(user))

    def _put_role(self, name: str, role: AuthRole) -> None:
        self._roles[name] = role
        self._backend.put(AUTH_ROLES, name.encode(), _ENCODE(role))


def _without(user: User, role: str) -> User:
    return replace(user, roles=tuple([each for each in user.roles if each != role]))


def _position(permissions: list[m.Permission], key: bytes, range_end: bytes) -> int | None:
    """The position of the permission for exactly this range in the sorted list, or None."""
    first = bisect_left(permissions, key, key=lambda each: each.key)
    last = bisect_right(permissions, key, first, key=lambda each: each.key)
    for at in range(first, last):
        if permissions[at].range_end == range_end:
            return at
    return None
