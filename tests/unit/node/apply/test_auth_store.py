"""Users, roles and permissions, each change as an entry of the log."""

from __future__ import annotations

import re
from unittest.mock import Mock

import pytest

from esker.mvcc.steps import keys_in_slice
from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest, UserChangePasswordRequest
from esker.node.apply import auth_store
from esker.node.apply.auth_store import EVERYTHING
from esker.node.apply.requests import CLUSTER, Request
from esker.protocol import errors
from esker.protocol import messages as m
from tests.memory_backend import MemoryBackend
from tests.unit.node.apply_fixture import Machine, error_type
from tests.unit.node.auth_fixture import (
    HASH,
    READ,
    READWRITE,
    WRITE,
    as_user,
    done,
    switch_on,
)

OTHER_HASH = b"$2a$04$" + b"b" * 53
DIGEST = b"d" * 32


@pytest.fixture
def machine() -> Machine:
    """Authentication is off; alice has the role editor, which may write [a, c)."""
    machine = Machine()
    done(
        machine,
        UserAddRequest("alice", HASH),
        m.AuthRoleAddRequest("editor"),
        m.AuthUserGrantRoleRequest("alice", "editor"),
        m.AuthRoleGrantPermissionRequest("editor", m.Permission(WRITE, b"a", b"c")),
    )
    return machine


# -- rejections


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (UserAddRequest("", HASH), errors.UserEmpty),
        (m.AuthUserGrantRoleRequest("alice", ""), errors.RoleNotFound),
        (m.AuthRoleAddRequest(""), errors.RoleEmpty),
        (m.AuthRoleGrantPermissionRequest("editor"), errors.PermissionMissing),
        (
            m.AuthRoleGrantPermissionRequest("nothing", m.Permission(READ, b"", b"z")),
            errors.InvalidAuthManagement,
        ),
        (
            m.AuthRoleGrantPermissionRequest("editor", m.Permission(READ, b"b", b"b")),
            errors.InvalidAuthManagement,
        ),
        (m.AuthRoleRevokePermissionRequest("editor", b"a", b""), errors.PermissionNotGranted),
        (AuthTokenRequest("alice", DIGEST, 5), errors.AuthNotEnabled),
    ],
)
def test_a_rejected_change_is_none(
    machine: Machine, request_: Request, error: type[Exception]
) -> None:
    revision = machine.auth.revision
    assert error_type(machine.apply(request_, decoded=False)) is error
    assert machine.auth.revision == revision
    assert machine.auth.users() == ["alice"]
    assert machine.auth.roles_of("alice") == ["editor"]
    assert machine.auth.permissions_of("editor") == [m.Permission(WRITE, b"a", b"c")]
    machine.check()


def test_root_stays_while_it_is_needed(machine: Machine) -> None:
    done(machine, m.AuthRoleAddRequest("root"))
    switch_on(machine)
    for request in (
        m.AuthUserDeleteRequest("root"),
        m.AuthRoleDeleteRequest("root"),
        m.AuthUserRevokeRoleRequest("root", "root"),
    ):
        assert error_type(machine.apply(request, CLUSTER)) is errors.InvalidAuthManagement
    done(machine, m.AuthDisableRequest(), m.AuthRoleDeleteRequest("root"))
    assert error_type(machine.apply(m.AuthEnableRequest())) is errors.RootRoleMissing
    done(machine, m.AuthUserDeleteRequest("root"))
    assert error_type(machine.apply(m.AuthEnableRequest())) is errors.RootUserMissing


# -- changes


@pytest.mark.parametrize(
    ("request_", "counts"),
    [
        (UserAddRequest("bob", HASH), 1),
        (UserAddRequest("bob"), 1),
        (m.AuthUserDeleteRequest("alice"), 1),
        (UserChangePasswordRequest("alice", OTHER_HASH), 1),
        (m.AuthUserGrantRoleRequest("alice", "root"), 1),
        (m.AuthUserGrantRoleRequest("alice", "editor"), 0),
        (m.AuthUserRevokeRoleRequest("alice", "editor"), 1),
        (m.AuthRoleAddRequest("viewer"), 1),
        (m.AuthRoleDeleteRequest("editor"), 1),
        (m.AuthRoleGrantPermissionRequest("editor", m.Permission(READ, b"a", b"c")), 1),
        (m.AuthRoleRevokePermissionRequest("editor", b"a", b"c"), 1),
    ],
)
def test_each_change_counts_and_none_moves_the_store(
    machine: Machine, request_: Request, counts: int
) -> None:
    revision = machine.auth.revision
    assert machine.apply(request_, decoded=False) == m.RevisionResponse(1)
    assert machine.auth.revision == revision + counts
    machine.check()


def test_the_role_root_always_shows_all_permissions(machine: Machine) -> None:
    done(machine, m.AuthRoleAddRequest("root"))
    done(machine, m.AuthRoleGrantPermissionRequest("root", m.Permission(READ, b"a")))
    assert machine.auth.permissions_of("root") == [EVERYTHING]


def test_a_role_with_very_many_users_is_deleted_in_slices(machine: Machine) -> None:
    """Between two slices every user still has the permissions of the role."""
    names = [f"user{number}" for number in range(3 * keys_in_slice())]
    for name in names:
        done(machine, UserAddRequest(name), m.AuthUserGrantRoleRequest(name, "editor"))
    allowed: list[bool] = []

    def look() -> None:
        users = (names[0], names[-1], "alice")
        allowed.append(
            all(machine.auth.permission_set_of(user).may_write(b"a", b"c") for user in users)
        )

    machine.between_slices = look
    done(machine, m.AuthRoleDeleteRequest("editor"))
    assert len(allowed) >= 3
    assert all(allowed)
    assert not any(machine.auth.roles_of(name) for name in (*names, "alice"))
    assert not machine.auth.permission_set_of(names[0]).may_write(b"a")
    machine.check()


def test_no_grant_gives_a_user_too_many_permissions(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_store, "PERMISSIONS_MAX", 2)
    done(
        machine,
        m.AuthRoleAddRequest("reader"),
        m.AuthRoleAddRequest("other"),
        m.AuthRoleGrantPermissionRequest("other", m.Permission(READ, b"x")),
        m.AuthUserGrantRoleRequest("alice", "reader"),
        m.AuthRoleGrantPermissionRequest("reader", m.Permission(READ, b"d")),
    )
    revision = machine.auth.revision
    for request in (
        m.AuthRoleGrantPermissionRequest("editor", m.Permission(READ, b"e")),
        m.AuthUserGrantRoleRequest("alice", "other"),
    ):
        error = machine.apply(request, CLUSTER)
        assert error_type(error) is errors.InvalidArgument
        assert re.search(r"alice.* 3 .* 2\b", str(error))
    assert machine.auth.revision == revision
    machine.check()
    done(
        machine,
        m.AuthRoleGrantPermissionRequest(
            "reader", m.Permission(READWRITE, b"d")
        ),  # It replaces one.
        m.AuthRoleGrantPermissionRequest(
            "other", m.Permission(READ, b"y")
        ),  # Alice lacks this role.
        m.AuthUserGrantRoleRequest("alice", "root"),  # A user with this role has no limit.
        m.AuthUserGrantRoleRequest("alice", "other"),
        m.AuthRoleGrantPermissionRequest("other", m.Permission(READ, b"z")),
    )


def test_a_user_without_a_password_does_not_get_one(machine: Machine) -> None:
    done(machine, UserAddRequest("bot"), UserChangePasswordRequest("bot", HASH))
    done(machine, UserChangePasswordRequest("alice", OTHER_HASH))
    assert machine.auth.hashed_password_of("bot") == b""
    assert machine.auth.hashed_password_of("alice") == OTHER_HASH
    assert machine.auth.roles_of("alice") == ["editor"]


# -- tokens and logins


def test_a_token_is_rejected_after_a_change_and_without_a_password(
    machine: Machine,
) -> None:
    done(machine, UserAddRequest("bot"))
    switch_on(machine)
    notified: list[tuple[str, bytes, int]] = []
    machine.auth.token_observers.append(lambda *token: notified.append(token))
    now = machine.auth.revision
    for name, revision, error in [
        ("alice", now - 1, errors.AuthOldRevision),
        ("alice", now + 1, errors.AuthOldRevision),
        ("bob", now, errors.AuthFailed),
        ("bot", now, errors.AuthFailed),
    ]:
        request = AuthTokenRequest(name, DIGEST, revision)
        assert error_type(machine.apply(request, CLUSTER)) is error
    for caller in (None, as_user(machine, "alice"), as_user(machine, "root")):
        request = AuthTokenRequest("alice", DIGEST, now)
        assert error_type(machine.apply(request, caller)) in (
            errors.UserEmpty,
            errors.PermissionDenied,
        )
    assert notified == []


@pytest.mark.parametrize(
    ("requests", "holds"),
    [
        ([m.AuthRoleDeleteRequest("editor"), UserAddRequest("bob")], True),
        ([UserChangePasswordRequest("root", OTHER_HASH)], True),
        ([m.AuthUserRevokeRoleRequest("alice", "editor")], True),
        ([UserChangePasswordRequest("alice", OTHER_HASH)], False),
        ([m.AuthUserDeleteRequest("alice")], False),
        ([m.AuthUserDeleteRequest("alice"), UserAddRequest("alice", HASH)], False),
        ([m.AuthDisableRequest()], False),
        ([m.AuthDisableRequest(), m.AuthEnableRequest()], False),
    ],
)
def test_a_login_ends_with_its_user_password_or_authentication(
    machine: Machine, requests: list[Request], holds: bool
) -> None:
    switch_on(machine)
    revision = machine.auth.revision
    done(machine, *requests)
    assert machine.auth.is_login_valid("alice", revision) == holds
    assert Machine(machine.backend).auth.is_login_valid("alice", revision) == holds
    if machine.auth.enabled and machine.auth.has_user("alice"):
        assert machine.auth.is_login_valid("alice", machine.auth.revision)


# -- restarts and snapshots


def copy_rows(source: MemoryBackend, target: MemoryBackend) -> None:
    """The tables of users and roles, as a snapshot brings them."""
    for table in ("auth", "auth_users", "auth_roles"):
        for key, _ in target.range(table, b"", b"\xff", 0):
            target.delete(table, key)
        for key, row in source.range(table, b"", b"\xff", 0):
            target.put(table, key, row)


def test_a_snapshot_replaces_the_permissions_that_were_cached(machine: Machine) -> None:
    switch_on(machine)
    behind = Machine()
    copy_rows(machine.backend, behind.backend)
    behind.applier.restore(behind.store)
    assert behind.auth.permission_set_of("alice").may_write(b"a")
    done(machine, m.AuthRoleRevokePermissionRequest("editor", b"a", b"c"))
    done(machine, m.AuthRoleGrantPermissionRequest("editor", m.Permission(READ, b"x", b"\0")))
    copy_rows(machine.backend, behind.backend)
    behind.applier.restore(behind.store)
    behind.check()
    assert behind.auth.revision == machine.auth.revision
    assert not behind.auth.permission_set_of("alice").may_write(b"a")
    assert behind.auth.permission_set_of("alice").may_read(b"y", b"\0")


def test_deleting_a_role_writes_its_users_in_the_order_of_their_names(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restarted member does not know in which order the users were added."""
    done(machine, UserAddRequest("adam", HASH), m.AuthUserGrantRoleRequest("adam", "editor"))
    put = Mock(wraps=machine.backend.put)
    monkeypatch.setattr(machine.backend, "put", put)
    done(machine, m.AuthRoleDeleteRequest("editor"))
    written = [call.args[1] for call in put.call_args_list if call.args[0] == "auth_users"]
    assert written == [b"adam", b"alice"]
