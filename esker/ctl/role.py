"""`role ...`: manage roles and their permissions. `user` shares some of these functions."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import b64, unb64
from esker.ctl.kv import FROM_KEY, PREFIX, prefix_end
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    Group,
    fail,
    new_client,
    require_no_args,
    single_arg,
)
from esker.ctl.output import Bare, Field, emit, emit_response, header_fields, quoted, with_numbers

PERMISSIONS = ("READ", "WRITE", "READWRITE")


@click.group("role", cls=Group)
def role() -> None:
    """Manage roles, which grant read or write permission on key ranges."""


def show_done(response: Mapping[str, Any], line: str | bytes) -> None:
    """Print a header-only response. `line` is the simple output."""
    emit_response("RevisionResponse", response, [line], header_fields(response))


def change(path: str, body: Mapping[str, Any], line: str | bytes) -> None:
    """Change a role or user and print the response. `line` is the simple output."""
    show_done(new_client(table=False).call(path, body), line)


@role.command("add")
@ARGS
def add(args: Sequence[str]) -> None:
    """Create a role without permissions: role add <name>."""
    name = single_arg(args, "role add command requires role name as its argument")
    change("auth/role/add", {"name": name}, f"Role {name} created")


@role.command("delete")
@ARGS
def delete(args: Sequence[str]) -> None:
    """Delete a role and revoke it from its users: role delete <name>."""
    name = single_arg(args, "role delete command requires role name as its argument")
    change("auth/role/delete", {"role": name}, f"Role {name} deleted")


@role.command("list")
@ARGS
def role_list(args: Sequence[str]) -> None:
    """List all roles."""
    require_no_args(args, "role list command requires no arguments")
    show_names(new_client(table=False).call("auth/role/list", {}), "AuthRoleListResponse", "roles")


def show_names(response: Mapping[str, Any], message: str, field: str) -> None:
    """Print the names in the response's `field`, one per line. `message` is the response type."""
    names = response.get(field, [])
    listed = (field.title(), Bare(" ".join(map(quoted, names))))
    emit_response(message, response, names, [*header_fields(response), listed])


# get


@role.command("get")
@ARGS
def get(args: Sequence[str]) -> None:
    """Show the permissions of a role: role get <name>."""
    name = single_arg(args, "role get command requires role name as its argument")
    show_role(name, new_client(table=False).call("auth/role/get", {"role": name}))


def show_role(name: str, response: Mapping[str, Any]) -> None:
    """Show the permissions of a role in the selected format."""
    emit(
        simple=role_lines(name, response),
        json=lambda: _as_etcdctl(response),
        fields=_fields(response),
        protobuf=("AuthRoleGetResponse", response),
    )


def _as_etcdctl(response: Mapping[str, Any]) -> Any:
    """Convert permission types to numbers, omitting READ (0) as etcdctl does."""
    shown = with_numbers(response)
    for permission in shown.get("perm", []):
        if not permission.get("permType"):
            permission.pop("permType", None)
    return shown


def role_lines(name: str, response: Mapping[str, Any]) -> Iterator[bytes]:
    """Yield the role's readable ranges, then its writable ones."""
    yield b"Role " + name.encode()
    for title, kinds in (("Read", ("READ", "READWRITE")), ("Write", ("WRITE", "READWRITE"))):
        yield f"KV {title}:".encode()
        for permission in response.get("perm", []):
            if permission.get("permType", "READ") in kinds:
                key, end = (unb64(permission.get(part, "")) for part in ("key", "range_end"))
                yield b"\t" + (_describe_range(key, end) if end else key)


def _describe_range(key: bytes, end: bytes) -> bytes:
    """Format a key range, noting the prefix if it covers exactly one."""
    text = format_range(key, end)
    return text + b" (prefix %s)" % key if key and prefix_end(key) == end else text


def format_range(key: bytes, end: bytes) -> bytes:
    """Format a key range as etcdctl does."""
    return b"[%s, <open ended>" % key if end == b"\0" else b"[%s, %s)" % (key, end)


def _fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    for permission in response.get("perm", []):
        yield "PermType", Bare(f" {permission.get('permType', 'READ')}")
        yield "Key", unb64(permission.get("key", ""))
        yield "RangeEnd", unb64(permission.get("range_end", ""))


# permissions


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
    if kind.upper() not in PERMISSIONS:
        fail(f"invalid permission type: {kind}", BAD_ARGUMENTS)
    key, end = _parse_range(keys, prefix, from_key)
    permission = {"permType": kind.upper(), "key": b64(key), "range_end": b64(end)}
    change("auth/role/grant", {"name": name, "perm": permission}, f"Role {name} updated")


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
    body = {"role": name, "key": b64(key), "range_end": b64(end)}
    response = new_client(table=False).call("auth/role/revoke", body)
    given = os.fsencode(keys[0])
    what = b"range " + format_range(given, end) if end else b"key " + given
    show_done(response, b"Permission of %s is revoked from role %s" % (what, name.encode()))


def _parse_range(keys: Sequence[str], prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return the `key` and `range_end` that the arguments describe."""
    if prefix and from_key:
        fail("--from-key and --prefix flags are mutually exclusive", BAD_ARGUMENTS)
    key, *end = map(os.fsencode, keys)
    if end and (prefix or from_key):
        flag = "--prefix" if prefix else "--from-key"
        fail(f"unexpected endkey argument with {flag} flag", BAD_ARGUMENTS)
    if prefix:
        return key or b"\0", prefix_end(key)
    if from_key:
        return key or b"\0", b"\0"
    return key or b"\0", end[0] if end else b""
