"""The commands `role ...`: manage roles and their permissions. `user` uses some of the
functions, too.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import b64, unb64
from esker.ctl.kv import FROM_KEY, PREFIX, prefix_end
from esker.ctl.options import BAD_ARGUMENTS, WORDS, Group, client, fail, no_words, only_word
from esker.ctl.output import Bare, Field, emit, emit_answer, header_fields, numbered, quoted

PERMISSIONS = ("READ", "WRITE", "READWRITE")


@click.group("role", cls=Group)
def role() -> None:
    """Manage roles. A role gives its users the permission to read or write certain keys."""


def show_done(answer: Mapping[str, Any], line: str | bytes) -> None:
    """Show the answer to a change, which contains only a header. `line` is the simple output."""
    emit_answer("RevisionResponse", answer, [line], header_fields(answer))


def change(path: str, body: Mapping[str, Any], line: str | bytes) -> None:
    """Change a role or a user, and show the answer. `line` is the simple output."""
    show_done(client(table=False).call(path, body), line)


@role.command("add")
@WORDS
def add(words: Sequence[str]) -> None:
    """Create a role without permissions: role add <name>."""
    name = only_word(words, "role add command requires role name as its argument")
    change("auth/role/add", {"name": name}, f"Role {name} created")


@role.command("delete")
@WORDS
def delete(words: Sequence[str]) -> None:
    """Delete a role, and take it from its users: role delete <name>."""
    name = only_word(words, "role delete command requires role name as its argument")
    change("auth/role/delete", {"role": name}, f"Role {name} deleted")


@role.command("list")
@WORDS
def role_list(words: Sequence[str]) -> None:
    """Show the names of all roles."""
    no_words(words, "role list command requires no arguments")
    show_names(client(table=False).call("auth/role/list", {}), "AuthRoleListResponse", "roles")


def show_names(answer: Mapping[str, Any], message: str, member: str) -> None:
    """Show a list of names, one on each line. `message` is the type of the answer, and `member`
    the field with the names.
    """
    names = answer.get(member, [])
    listed = (member.title(), Bare(" ".join(map(quoted, names))))
    emit_answer(message, answer, names, [*header_fields(answer), listed])


# get


@role.command("get")
@WORDS
def get(words: Sequence[str]) -> None:
    """Show the permissions of a role: role get <name>."""
    name = only_word(words, "role get command requires role name as its argument")
    show_role(name, client(table=False).call("auth/role/get", {"role": name}))


def show_role(name: str, answer: Mapping[str, Any]) -> None:
    """Show the permissions of a role in the selected format."""
    emit(
        simple=role_lines(name, answer),
        json=lambda: _as_etcdctl(answer),
        fields=_fields(answer),
        protobuf=("AuthRoleGetResponse", answer),
    )


def _as_etcdctl(answer: Mapping[str, Any]) -> Any:
    """Convert the types of permissions to numbers. The number of READ is 0, and etcdctl leaves
    it out.
    """
    shown = numbered(answer)
    for permission in shown.get("perm", []):
        if not permission.get("permType"):
            permission.pop("permType", None)
    return shown


def role_lines(name: str, answer: Mapping[str, Any]) -> Iterator[bytes]:
    """Yield the keys that the role may read, and then the keys that it may write."""
    yield b"Role " + name.encode()
    for title, kinds in (("Read", ("READ", "READWRITE")), ("Write", ("WRITE", "READWRITE"))):
        yield f"KV {title}:".encode()
        for permission in answer.get("perm", []):
            if permission.get("permType", "READ") in kinds:
                key, end = (unb64(permission.get(part, "")) for part in ("key", "range_end"))
                yield b"\t" + (_span(key, end) if end else key)


def _span(key: bytes, end: bytes) -> bytes:
    """Return the text for a range of keys. If the range holds all keys with a prefix, the text
    names the prefix.
    """
    text = spelled(key, end)
    return text + b" (prefix %s)" % key if key and prefix_end(key) == end else text


def spelled(key: bytes, end: bytes) -> bytes:
    """Return the text for a range of keys in etcdctl's form."""
    return b"[%s, <open ended>" % key if end == b"\0" else b"[%s, %s)" % (key, end)


def _fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    for permission in answer.get("perm", []):
        yield "PermType", Bare(f" {permission.get('permType', 'READ')}")
        yield "Key", unb64(permission.get("key", ""))
        yield "RangeEnd", unb64(permission.get("range_end", ""))


# permissions


@role.command("grant-permission")
@WORDS
@PREFIX
@FROM_KEY
def grant_permission(words: Sequence[str], prefix: bool, from_key: bool) -> None:
    """Give a role a permission: role grant-permission <name> read|write|readwrite <key>
    [endkey].
    """
    if not 3 <= len(words) <= 4:
        message = "role grant command requires role name, permission type, and key [endkey] as its"
        fail(f"{message} argument", BAD_ARGUMENTS)
    name, kind, *keys = words
    if kind.upper() not in PERMISSIONS:
        fail(f"invalid permission type: {kind}", BAD_ARGUMENTS)
    key, end = _span_of(keys, prefix, from_key)
    permission = {"permType": kind.upper(), "key": b64(key), "range_end": b64(end)}
    change("auth/role/grant", {"name": name, "perm": permission}, f"Role {name} updated")


@role.command("revoke-permission")
@WORDS
@PREFIX
@FROM_KEY
def revoke_permission(words: Sequence[str], prefix: bool, from_key: bool) -> None:
    """Revoke the permission of a role for a range: role revoke-permission <name> <key> [endkey]."""
    if not 2 <= len(words) <= 3:
        message = "role revoke-permission command requires role name and key [endkey] as its"
        fail(f"{message} argument", BAD_ARGUMENTS)
    name, *keys = words
    key, end = _span_of(keys, prefix, from_key)
    body = {"role": name, "key": b64(key), "range_end": b64(end)}
    answer = client(table=False).call("auth/role/revoke", body)
    given = os.fsencode(keys[0])
    what = b"range " + spelled(given, end) if end else b"key " + given
    show_done(answer, b"Permission of %s is revoked from role %s" % (what, name.encode()))


def _span_of(keys: Sequence[str], prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return the key and the end of the range that the arguments describe."""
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
