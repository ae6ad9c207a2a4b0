"""`lease grant|revoke|timetolive|list|keep-alive`. `lock` and `elect` reuse the keep-alive loop."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError, Client, Unreachable, b64, unb64
from esker.ctl.options import (
    ARGS,
    BAD_CONNECTION,
    Group,
    fail,
    new_client,
    parse_int,
    single_arg,
    until_interrupted,
    write_format,
)
from esker.ctl.output import Field, display_id, emit, emit_response, header_fields, with_numbers


@click.group("lease", cls=Group)
def lease() -> None:
    """Grant, renew, inspect and revoke leases."""


def format_lease_id(lease_id: int) -> str:
    """Format a lease ID as etcdctl does."""
    return f"{lease_id:016x}"


def _show(
    response: Mapping[str, Any],
    lines: Sequence[bytes | str],
    json_fields: Mapping[str, Any],
    fields: Sequence[Field],
) -> None:
    """Print a response as etcdctl does for most lease commands: JSON merges the header with
    `json_fields`, and protobuf has only the header.
    """
    emit(
        simple=lines,
        json=lambda: {**with_numbers(response["header"]), **json_fields},
        fields=[*header_fields(response), *fields],
        protobuf=("ResponseHeader", response["header"]),
    )


def _lease_id(args: Sequence[str], message: str) -> int:
    arg = single_arg(args, message)
    return parse_int(arg, "bad lease ID arg ({}), expecting ID in Hex", base=16)


# grant


@lease.command("grant")
@ARGS
def grant(args: Sequence[str]) -> None:
    """Grant a lease: lease grant <seconds>."""
    arg = single_arg(args, "lease grant command needs TTL argument")
    ttl = parse_int(arg, "bad TTL ({})")
    try:
        response = new_client(table=False).call("lease/grant", {"TTL": ttl})
    except CallError as error:
        fail(f"failed to grant lease ({error})")
    lease_id, granted = int(response["ID"]), int(response["TTL"])
    line = f"lease {format_lease_id(lease_id)} granted with TTL({granted}s)"
    json_fields = {"ID": lease_id, "TTL": granted, "Error": response.get("error", "")}
    _show(response, [line], json_fields, [("ID", display_id(lease_id, 16)), ("TTL", granted)])


# revoke


@lease.command("revoke")
@ARGS
def revoke(args: Sequence[str]) -> None:
    """Revoke a lease and delete its keys: lease revoke <lease ID>."""
    lease_id = _lease_id(args, "lease revoke command needs 1 argument")
    try:
        response = new_client(table=False).call("lease/revoke", {"ID": str(lease_id)})
    except CallError as error:
        fail(f"failed to revoke lease ({error})")
    line = f"lease {format_lease_id(lease_id)} revoked"
    emit_response("LeaseRevokeResponse", response, [line], header_fields(response))


# timetolive


@lease.command("timetolive")
@ARGS
@click.option("--keys", is_flag=True, help="also show the attached keys")
def timetolive(args: Sequence[str], keys: bool) -> None:
    """Show a lease's remaining TTL: lease timetolive <lease ID>."""
    lease_id = _lease_id(args, "lease timetolive command needs lease ID as argument")
    response = new_client(table=False).call("lease/timetolive", {"ID": str(lease_id), "keys": keys})
    remaining, granted = int(response.get("TTL", 0)), int(response.get("grantedTTL", 0))
    attached = [unb64(key) for key in response.get("keys", [])]
    line = _time_line(lease_id, remaining, granted, attached if keys else None)
    encoded = [b64(key) for key in attached] or None
    json_fields = {"id": lease_id, "ttl": remaining, "granted-ttl": granted, "keys": encoded}
    fields = [("ID", display_id(lease_id, 16)), ("TTL", remaining), ("GrantedTTL", granted)]
    _show(response, [line], json_fields, [*fields, *(("Key", key) for key in attached)])


def _time_line(lease_id: int, remaining: int, granted: int, keys: Sequence[bytes] | None) -> bytes:
    name = format_lease_id(lease_id)
    if not granted:
        return f"lease {name} already expired".encode()
    line = f"lease {name} granted with TTL({granted}s), remaining({remaining}s)".encode()
    if keys is not None:
        line += b", attached keys([" + b" ".join(keys) + b"])"
    return line


# list


@lease.command("list")
def lease_list() -> None:
    """List all leases."""
    response = new_client(table=False).call("lease/leases", {})
    found = [int(one["ID"]) for one in response.get("leases", [])]
    lines = [f"found {len(found)} leases", *map(format_lease_id, found)]
    json_fields = {"leases": [{"id": one} for one in found]}
    _show(response, lines, json_fields, [("ID", display_id(one, 16)) for one in found])


# keep-alive


@lease.command("keep-alive")
@ARGS
@click.option("--once", is_flag=True, help="renew once and exit")
@until_interrupted
def keep_alive(args: Sequence[str], once: bool) -> None:
    """Keep a lease alive until interrupted: lease keep-alive <lease ID>."""
    lease_id = _lease_id(args, "lease keep-alive command needs lease ID as argument")
    client = new_client(table=False)
    if once:
        response = renew(client, lease_id)
        if not response:
            fail("etcdserver: requested lease not found", BAD_CONNECTION)
        _show_renewal(response)
        return
    for response in renewals(client, lease_id):
        _show_renewal(response)
    if write_format() == "simple":
        click.echo(f"lease {format_lease_id(lease_id)} expired or revoked.")


def renew(client: Client, lease_id: int) -> dict[str, Any] | None:
    """Renew a lease once through the first endpoint that responds. Return None if it is gone."""
    last_error: CallError | None = None
    for endpoint in client.settings.endpoints:
        try:
            for response in client.stream("lease/keepalive", {"ID": str(lease_id)}, endpoint):
                return response if int(response.get("TTL", 0)) > 0 else None
        except Unreachable as error:  # Renewal is idempotent, so try the next endpoint.
            last_error = error
    raise last_error or Unreachable(["no response"])


def renewals(client: Client, lease_id: int) -> Iterator[dict[str, Any]]:
    """Renew a lease now and then every TTL/3 until it is gone, yielding each response.

    Errors are retried until the lease must have expired.
    """
    expires = None
    while True:
        try:
            response = renew(client, lease_id)
        except CallError:
            if expires is None or time.monotonic() > expires:
                raise
            time.sleep(0.2)
            continue
        if response is None:
            return
        expires = time.monotonic() + int(response["TTL"])
        yield response
        time.sleep(int(response["TTL"]) / 3)


def _show_renewal(response: Mapping[str, Any]) -> None:
    lease_id, ttl = int(response["ID"]), int(response["TTL"])
    line = f"lease {format_lease_id(lease_id)} keepalived with TTL({ttl})"
    _show(
        response,
        [line],
        {"ID": lease_id, "TTL": ttl},
        [("ID", display_id(lease_id, 16)), ("TTL", ttl)],
    )
