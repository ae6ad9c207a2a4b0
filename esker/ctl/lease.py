"""The commands `lease grant|revoke|timetolive|list|keep-alive`.

A lease deletes its keys when its time is over, unless a client renews it. `lock` and `elect` renew
their leases with the functions in this file, too.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError, Client, Unreachable, b64, unb64
from esker.ctl.options import (
    BAD_CONNECTION,
    WORDS,
    Group,
    client,
    endless,
    fail,
    only_word,
    parse_int,
    write_format,
)
from esker.ctl.output import Field, emit, emit_answer, header_fields, numbered


@click.group("lease", cls=Group)
def lease() -> None:
    """Grant, renew, inspect and revoke leases. A lease deletes its keys when its time is over."""


def named(lease_id: int) -> str:
    """Return a lease id in the form that etcdctl prints."""
    return f"{lease_id:016x}"


def _show(
    answer: Mapping[str, Any],
    lines: Sequence[bytes | str],
    members: Mapping[str, Any],
    fields: Sequence[Field],
) -> None:
    """Show an answer as etcdctl does for most lease commands. In JSON, the fields of the header are
    merged with `members`. In protobuf, only the header is written.
    """
    emit(
        simple=lines,
        json=lambda: {**numbered(answer["header"]), **members},
        fields=[*header_fields(answer), *fields],
        protobuf=("ResponseHeader", answer["header"]),
    )


def _lease_id(words: Sequence[str], complaint: str) -> int:
    word = only_word(words, complaint)
    return parse_int(word, "bad lease ID arg ({}), expecting ID in Hex", base=16)


# grant


@lease.command("grant")
@WORDS
def grant(words: Sequence[str]) -> None:
    """Grant a lease: lease grant <seconds>."""
    word = only_word(words, "lease grant command needs TTL argument")
    ttl = parse_int(word, "bad TTL ({})")
    try:
        answer = client(table=False).call("lease/grant", {"TTL": ttl})
    except CallError as error:
        fail(f"failed to grant lease ({error})")
    lease_id, granted = int(answer["ID"]), int(answer["TTL"])
    line = f"lease {named(lease_id)} granted with TTL({granted}s)"
    members = {"ID": lease_id, "TTL": granted, "Error": answer.get("error", "")}
    _show(answer, [line], members, [("ID", lease_id), ("TTL", granted)])


# revoke


@lease.command("revoke")
@WORDS
def revoke(words: Sequence[str]) -> None:
    """Revoke a lease, and delete its keys: lease revoke <lease ID>."""
    lease_id = _lease_id(words, "lease revoke command needs 1 argument")
    try:
        answer = client(table=False).call("lease/revoke", {"ID": str(lease_id)})
    except CallError as error:
        fail(f"failed to revoke lease ({error})")
    line = f"lease {named(lease_id)} revoked"
    emit_answer("LeaseRevokeResponse", answer, [line], header_fields(answer))


# timetolive


@lease.command("timetolive")
@WORDS
@click.option("--keys", is_flag=True, help="also show the keys attached to it")
def timetolive(words: Sequence[str], keys: bool) -> None:
    """Show the remaining time of a lease: lease timetolive <lease ID>."""
    lease_id = _lease_id(words, "lease timetolive command needs lease ID as argument")
    answer = client(table=False).call("lease/timetolive", {"ID": str(lease_id), "keys": keys})
    left, granted = int(answer.get("TTL", 0)), int(answer.get("grantedTTL", 0))
    attached = [unb64(key) for key in answer.get("keys", [])]
    line = _time_line(lease_id, left, granted, attached if keys else None)
    encoded = [b64(key) for key in attached] or None
    members = {"id": lease_id, "ttl": left, "granted-ttl": granted, "keys": encoded}
    fields = [("ID", lease_id), ("TTL", left), ("GrantedTTL", granted)]
    _show(answer, [line], members, [*fields, *(("Key", key) for key in attached)])


def _time_line(lease_id: int, left: int, granted: int, keys: Sequence[bytes] | None) -> bytes:
    if not granted:
        return f"lease {named(lease_id)} already expired".encode()
    line = f"lease {named(lease_id)} granted with TTL({granted}s), remaining({left}s)".encode()
    if keys is not None:
        line += b", attached keys([" + b" ".join(keys) + b"])"
    return line


# list


@lease.command("list")
def lease_list() -> None:
    """Show all leases."""
    answer = client(table=False).call("lease/leases", {})
    found = [int(one["ID"]) for one in answer.get("leases", [])]
    lines = [f"found {len(found)} leases", *map(named, found)]
    members = {"leases": [{"id": one} for one in found]}
    _show(answer, lines, members, [("ID", one) for one in found])


# keep-alive


@lease.command("keep-alive")
@WORDS
@click.option("--once", is_flag=True, help="renew it now, and leave")
@endless
def keep_alive(words: Sequence[str], once: bool) -> None:
    """Renew a lease again and again until it ends: lease keep-alive <lease ID>."""
    lease_id = _lease_id(words, "lease keep-alive command needs lease ID as argument")
    caller = client(table=False)
    if once:
        answer = renewed(caller, lease_id)
        if not answer:
            fail("etcdserver: requested lease not found", BAD_CONNECTION)
        _show_renewed(answer)
        return
    for answer in renewals(caller, lease_id):
        _show_renewed(answer)
    if write_format() == "simple":
        click.echo(f"lease {named(lease_id)} expired or revoked.")


def renewed(caller: Client, lease_id: int) -> dict[str, Any] | None:
    """Renew a lease once, and return the answer of the first endpoint that gives an answer.
    Return None if the lease has ended.
    """
    problem: CallError | None = None
    for endpoint in caller.settings.endpoints:
        try:
            for answer in caller.stream("lease/keepalive", {"ID": str(lease_id)}, endpoint):
                return answer if int(answer.get("TTL", 0)) > 0 else None
        except Unreachable as error:  # Try the next endpoint, because renewing twice is harmless.
            problem = error
    raise problem or Unreachable(["no answer"])


def renewals(caller: Client, lease_id: int) -> Iterator[dict[str, Any]]:
    """Renew a lease now, and again after each third of its time, until it ends. Yield each answer.

    If no member can be reached, try again until the lease must have ended.
    """
    expires = None
    while True:
        try:
            answer = renewed(caller, lease_id)
        except CallError:
            if expires is None or time.monotonic() > expires:
                raise
            time.sleep(0.2)
            continue
        if answer is None:
            return
        expires = time.monotonic() + int(answer["TTL"])
        yield answer
        time.sleep(int(answer["TTL"]) / 3)


def _show_renewed(answer: Mapping[str, Any]) -> None:
    lease_id, ttl = int(answer["ID"]), int(answer["TTL"])
    line = f"lease {named(lease_id)} keepalived with TTL({ttl})"
    _show(answer, [line], {"ID": lease_id, "TTL": ttl}, [("ID", lease_id), ("TTL", ttl)])
