"""`auth`, `user` and `role`: who may log in, and what they may do."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TypeVar

import click

from esker.client import RoleExists, RootRoleMissing, op, rpcs
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    FROM_KEY,
    PREFIX,
    fail,
    key_range,
    new_client,
    prompt_password,
    takes,
)
from esker.ctl.output import Bare, Field, emit_response
from esker.ctl.parsing import Group
from esker.objects.quoting import quoted
from esker.protocol import messages as m

Request = TypeVar("Request")


def _change(
    rpc: rpcs.Rpc[Request, m.RevisionResponse], request: Request, line: str | bytes
) -> None:
    """Change a role or user and print the response. `line` is the simple output."""
    emit_response(new_client(table=False).call(rpc, request), [line])


def _show_names(response: m.Response, title: str, names: Sequence[str]) -> None:
    emit_response(response, names, [(title, Bare(" ".join(map(quoted, names))))])


@click.group("auth", cls=Group)
def auth() -> None:
    """Enable or disable authentication."""


@auth.command("enable")
@takes(error="auth enable command does not accept any arguments")
def enable() -> None:
    """Require authentication for all requests. The root user must exist and have a password."""
    client = new_client()
    try:
        client.call(rpcs.AUTH_ENABLE)
    except RootRoleMissing:
        with suppress(RoleExists):
            client.call(rpcs.ROLE_ADD, m.AuthRoleAddRequest("root"))
        client.call(rpcs.USER_GRANT_ROLE, m.AuthUserGrantRoleRequest("root", "root"))
        client.call(rpcs.AUTH_ENABLE)
    click.echo("Authentication Enabled")


@auth.command("disable")
@takes(error="auth disable command does not accept any arguments")
def disable() -> None:
    """Allow all requests without authentication."""
    new_client().call(rpcs.AUTH_DISABLE)
    click.echo("Authentication Disabled")


@auth.command("status")
@takes(error="auth status command does not accept any arguments")
def status() -> None:
    """Show whether authentication is enabled, and the auth revision."""
    response = new_client(table=False).call(rpcs.AUTH_STATUS)
    enabled, revision = response.enabled, response.authRevision
    lines = [f"Authentication Status: {str(enabled).lower()}", f"AuthRevision: {revision}"]
    emit_response(response, lines, [("Enabled", enabled), ("AuthRevision", revision)])


INTERACTIVE = click.option(
    "--interactive/--no-interactive",
    default=True,
    help="prompt for the password; =false reads it from standard input",
)


@click.group("user", cls=Group)
def user() -> None:
    """Manage users, their passwords and their roles."""


@user.command("add")
@takes("name", error="user add command requires user name as its argument")
@INTERACTIVE
@click.option("--new-user-password", default="", help="the password")
@click.option("--no-password", is_flag=True, help="the user can only log in with a certificate")
def user_add(name: str, interactive: bool, new_user_password: str, no_password: bool) -> None:
    """Create a user: user add <name> or <name>:<password>."""
    if no_password:
        request = m.AuthUserAddRequest(name, options=m.UserAddOptions(no_password=True))
    elif new_user_password:
        request = m.AuthUserAddRequest(name, new_user_password)
    elif ":" in name:
        name, _, password = name.partition(":")
        if not name:
            fail("empty user name is not allowed", BAD_ARGUMENTS)
        request = m.AuthUserAddRequest(name, password)
    else:
        request = m.AuthUserAddRequest(name, _new_password(name, interactive))
    _change(rpcs.USER_ADD, request, f"User {name} created")


def _new_password(name: str, interactive: bool) -> str:
    if not interactive:
        return sys.stdin.readline().rstrip("\r\n")
    password = prompt_password(f"Password of {name}: ")
    if not password:
        fail("empty password", BAD_ARGUMENTS)
    if prompt_password(f"Type password of {name} again for confirmation: ") != password:
        fail("given passwords are different", BAD_ARGUMENTS)
    return password


@user.command("passwd")
@takes("name", error="user passwd command requires user name as its argument")
@INTERACTIVE
def passwd(name: str, interactive: bool) -> None:
    """Change the password of a user: user passwd <name>."""
    request = m.AuthUserChangePasswordRequest(name, _new_password(name, interactive))
    _change(rpcs.USER_CHANGE_PASSWORD, request, "Password updated")


@user.command("delete")
@takes("name", error="user delete command requires user name as its argument")
def user_delete(name: str) -> None:
    """Delete a user: user delete <name>."""
    _change(rpcs.USER_DELETE, m.AuthUserDeleteRequest(name), f"User {name} deleted")


@user.command("get")
@takes("name", error="user get command requires user name as its argument")
@click.option("--detail", is_flag=True, help="also show each role's permissions")
def user_get(name: str, detail: bool) -> None:
    """Show the roles of a user: user get <name>."""
    client = new_client(table=False)
    response = client.call(rpcs.USER_GET, m.AuthUserGetRequest(name))
    roles = response.roles
    if detail:
        click.echo(f"User: {name}")
        for each in roles:
            click.echo()
            _show_role(each, client.call(rpcs.ROLE_GET, m.AuthRoleGetRequest(each)))
        return
    lines = [f"User: {name}", " ".join(["Roles:", *roles])]
    emit_response(response, lines, [("Roles", each) for each in roles])


@user.command("list")
@takes(error="user list command requires no arguments")
def user_list() -> None:
    """List all users."""
    response = new_client(table=False).call(rpcs.USER_LIST)
    _show_names(response, "Users", response.users)


@user.command("grant-role")
@takes("name", "role", error="user grant command requires user name and role name as its argument")
def grant_role(name: str, role: str) -> None:
    """Grant a role to a user: user grant-role <name> <role>."""
    request = m.AuthUserGrantRoleRequest(name, role)
    _change(rpcs.USER_GRANT_ROLE, request, f"Role {role} is granted to user {name}")


@user.command("revoke-role")
@takes("name", "role", error="user revoke-role requires user name and role name as its argument")
def revoke_role(name: str, role: str) -> None:
    """Revoke a role from a user: user revoke-role <name> <role>."""
    request = m.AuthUserRevokeRoleRequest(name, role)
    _change(rpcs.USER_REVOKE_ROLE, request, f"Role {role} is revoked from user {name}")


@click.group("role", cls=Group)
def role() -> None:
    """Manage roles, which grant read or write permission on key ranges."""


@role.command("add")
@takes("name", error="role add command requires role name as its argument")
def role_add(name: str) -> None:
    """Create a role without permissions: role add <name>."""
    _change(rpcs.ROLE_ADD, m.AuthRoleAddRequest(name), f"Role {name} created")


@role.command("delete")
@takes("name", error="role delete command requires role name as its argument")
def role_delete(name: str) -> None:
    """Delete a role and revoke it from its users: role delete <name>."""
    _change(rpcs.ROLE_DELETE, m.AuthRoleDeleteRequest(name), f"Role {name} deleted")


@role.command("list")
@takes(error="role list command requires no arguments")
def role_list() -> None:
    """List all roles."""
    response = new_client(table=False).call(rpcs.ROLE_LIST)
    _show_names(response, "Roles", response.roles)


@role.command("get")
@takes("name", error="role get command requires role name as its argument")
def role_get(name: str) -> None:
    """Show the permissions of a role: role get <name>."""
    _show_role(name, new_client(table=False).call(rpcs.ROLE_GET, m.AuthRoleGetRequest(name)))


def _show_role(name: str, response: m.AuthRoleGetResponse) -> None:
    emit_response(response, _role_lines(name, response), _role_fields(response))


def _role_lines(name: str, response: m.AuthRoleGetResponse) -> Iterator[bytes]:
    """Yield the role's readable ranges, then its writable ones."""
    yield b"Role " + os.fsencode(name)
    for title, kind in ((b"Read", m.PermissionType.READ), (b"Write", m.PermissionType.WRITE)):
        yield b"KV %s:" % title
        for permission in response.perm:
            if permission.permType in (kind, m.PermissionType.READWRITE):
                key, end = permission.key, permission.range_end
                is_prefix = key and op.key_range(key, prefix=True) == (key, end)
                note = b" (prefix %s)" % key if is_prefix else b""
                yield b"\t" + (_format_range(key, end) + note if end else key)


def _format_range(key: bytes, end: bytes) -> bytes:
    """Format a key range as etcdctl does."""
    return b"[%s, <open ended>" % key if end == b"\0" else b"[%s, %s)" % (key, end)


def _role_fields(response: m.AuthRoleGetResponse) -> Iterator[Field]:
    for permission in response.perm:
        yield "PermType", Bare(f" {m.PermissionType(permission.permType).name}")
        yield "Key", permission.key
        yield "RangeEnd", permission.range_end


@role.command("grant-permission")
@ARGS
@PREFIX
@FROM_KEY
def grant_permission(args: Sequence[str], prefix: bool, from_key: bool) -> None:
    """Grant a permission: role grant-permission <name> read|write|readwrite <key> [endkey]."""
    if not 3 <= len(args) <= 4:
        message = "role grant command requires role name, permission type, and key [endkey] as its"
        fail(f"{message} argument", BAD_ARGUMENTS)
    name, kind, *keys = args
    if kind.upper() not in m.PermissionType.__members__:
        fail(f"invalid permission type: {kind}", BAD_ARGUMENTS)
    permission = m.Permission(m.PermissionType[kind.upper()], *_parse_range(keys, prefix, from_key))
    request = m.AuthRoleGrantPermissionRequest(name, permission)
    _change(rpcs.ROLE_GRANT_PERMISSION, request, f"Role {name} updated")


@role.command("revoke-permission")
@ARGS
@PREFIX
@FROM_KEY
def revoke_permission(args: Sequence[str], prefix: bool, from_key: bool) -> None:
    """Revoke a permission: role revoke-permission <name> <key> [endkey]."""
    if not 2 <= len(args) <= 3:
        message = "role revoke-permission command requires role name and key [endkey] as its"
        fail(f"{message} argument", BAD_ARGUMENTS)
    name, *keys = args
    key, end = _parse_range(keys, prefix, from_key)
    given = os.fsencode(keys[0])
    what = b"range " + _format_range(given, end) if end else b"key " + given
    line = b"Permission of %s is revoked from role %s" % (what, os.fsencode(name))
    _change(rpcs.ROLE_REVOKE_PERMISSION, m.AuthRoleRevokePermissionRequest(name, key, end), line)


def _parse_range(keys: Sequence[str], prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    if prefix and from_key:
        fail("--from-key and --prefix flags are mutually exclusive", BAD_ARGUMENTS)
    if len(keys) > 1 and (prefix or from_key):
        flag = "--prefix" if prefix else "--from-key"
        fail(f"unexpected endkey argument with {flag} flag", BAD_ARGUMENTS)
    key, end = key_range(keys, prefix=prefix, from_key=from_key)
    return key or b"\0", end
