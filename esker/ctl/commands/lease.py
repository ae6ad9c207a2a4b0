"""`lease grant|revoke|timetolive|list|keep-alive`."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

import click

from esker.client import Error, rpcs
from esker.ctl.options import (
    BAD_CONNECTION,
    error_text,
    fail,
    new_client,
    parse_int,
    takes,
    until_interrupted,
    write_format,
)
from esker.ctl.output import Field, as_json, b64, display_id, emit, emit_response, header_fields
from esker.ctl.parsing import Group
from esker.protocol import messages as m


@click.group("lease", cls=Group)
def lease() -> None:
    """Grant, renew, inspect and revoke leases."""


def format_lease_id(lease_id: int) -> str:
    """Format a lease ID as etcdctl does."""
    return f"{lease_id:016x}"


def _show(
    response: m.Response,
    lines: Sequence[bytes | str],
    json_fields: Mapping[str, object],
    fields: Sequence[Field],
) -> None:
    """Print a response as etcdctl does for most lease commands: JSON merges the header with
    `json_fields`, and protobuf has only the header.
    """
    emit(
        simple=lines,
        json=lambda: {**as_json(response.header), **json_fields},
        fields=[*header_fields(response), *fields],
        protobuf=response.header,
    )


def _lease_id(hex_id: str) -> int:
    return parse_int(hex_id, "bad lease ID arg ({}), expecting ID in Hex", base=16)


@lease.command("grant")
@takes("seconds", error="lease grant command needs TTL argument")
def grant(seconds: str) -> None:
    """Grant a lease: lease grant <seconds>."""
    ttl = parse_int(seconds, "bad TTL ({})")
    try:
        response = new_client(table=False).call(rpcs.LEASE_GRANT, m.LeaseGrantRequest(ttl))
    except Error as error:
        fail(f"failed to grant lease ({error_text(error)})")
    lease_id, granted = response.ID, response.TTL
    line = f"lease {format_lease_id(lease_id)} granted with TTL({granted}s)"
    json_fields = {"ID": lease_id, "TTL": granted, "Error": ""}
    _show(response, [line], json_fields, [("ID", display_id(lease_id, 16)), ("TTL", granted)])


@lease.command("revoke")
@takes("hex_id", error="lease revoke command needs 1 argument")
def revoke(hex_id: str) -> None:
    """Revoke a lease and delete its keys: lease revoke <lease ID>."""
    lease_id = _lease_id(hex_id)
    try:
        response = new_client(table=False).call(rpcs.LEASE_REVOKE, m.LeaseRevokeRequest(lease_id))
    except Error as error:
        fail(f"failed to revoke lease ({error_text(error)})")
    emit_response(response, [f"lease {format_lease_id(lease_id)} revoked"])


@lease.command("timetolive")
@takes("hex_id", error="lease timetolive command needs lease ID as argument")
@click.option("--keys", is_flag=True, help="also show the attached keys")
def timetolive(hex_id: str, keys: bool) -> None:
    """Show a lease's remaining TTL: lease timetolive <lease ID>."""
    lease_id = _lease_id(hex_id)
    request = m.LeaseTimeToLiveRequest(lease_id, keys)
    response = new_client(table=False).call(rpcs.LEASE_TIME_TO_LIVE, request)
    remaining, granted, attached = response.TTL, response.grantedTTL, response.keys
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


@lease.command("list")
def lease_list() -> None:
    """List all leases."""
    response = new_client(table=False).call(rpcs.LEASE_LEASES)
    found = [one.ID for one in response.leases]
    lines = [f"found {len(found)} leases", *map(format_lease_id, found)]
    json_fields = {"leases": [{"id": one} for one in found]}
    _show(response, lines, json_fields, [("ID", display_id(one, 16)) for one in found])


@lease.command("keep-alive")
@takes("hex_id", error="lease keep-alive command needs lease ID as argument")
@click.option("--once", is_flag=True, help="renew once and exit")
@until_interrupted
def keep_alive(hex_id: str, once: bool) -> None:
    """Keep a lease alive until interrupted: lease keep-alive <lease ID>."""
    lease_id = _lease_id(hex_id)
    client, request = new_client(table=False), m.LeaseKeepAliveRequest(lease_id)
    while (response := client.call(rpcs.LEASE_KEEP_ALIVE, request)).TTL > 0:
        _show_renewal(response)
        if once:
            return
        time.sleep(response.TTL / 3)
        # Keep trying for as long as the lease may live, and leave time for another member.
        client = client.with_options(timeout=response.TTL / 3, retry_timeout=response.TTL)
    if once:
        fail("etcdserver: requested lease not found", BAD_CONNECTION)
    if write_format() == "simple":
        click.echo(f"lease {format_lease_id(lease_id)} expired or revoked.")


def _show_renewal(response: m.LeaseKeepAliveResponse) -> None:
    lease_id, ttl = response.ID, response.TTL
    line = f"lease {format_lease_id(lease_id)} keepalived with TTL({ttl})"
    fields = [("ID", display_id(lease_id, 16)), ("TTL", ttl)]
    _show(response, [line], {"ID": lease_id, "TTL": ttl}, fields)
