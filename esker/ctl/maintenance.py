"""`defrag`, `alarm list|disarm` and `move-leader`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    ERROR,
    Command,
    Group,
    endpoints,
    fail,
    new_client,
    parse_int,
    require_no_args,
    single_arg,
)
from esker.ctl.output import BLANK, Field, emit_response, header_fields
from esker.ctl.progress import waiting
from esker.ctl.role import show_done


@click.command("defrag", cls=Command)
@click.option("--cluster", is_flag=True, help="defragment all members of the cluster")
@click.option("--data-dir", default="", hidden=True)
def defrag(cluster: bool, data_dir: str) -> None:
    """Defragment members one at a time, returning free space to the file system."""
    if data_dir:
        reason = "a running member defragments without blocking requests"
        fail(f"--data-dir is not needed: {reason}. Start it and use --endpoints", BAD_ARGUMENTS)
    client = new_client(no_deadline=True)
    failed = False
    for target in endpoints(client, cluster):
        try:
            with waiting(f"defragmenting {target}"):
                client.call("maintenance/defragment", {}, target)
        except CallError as error:
            failed = True
            click.echo(f"Failed to defragment etcd member[{target}] ({error})", err=True)
        else:
            click.echo(f"Finished defragmenting etcd member[{target}]")
    if failed:
        raise click.exceptions.Exit(ERROR)


@click.group("alarm", cls=Group)
def alarm() -> None:
    """List and disarm alarms, which report a full database or corrupt data."""


@alarm.command("list")
@ARGS
def alarm_list(args: Sequence[str]) -> None:
    """List the active alarms."""
    require_no_args(args, "alarm list command accepts no arguments")
    _show(new_client(table=False).call("maintenance/alarm", {"action": "GET"}))


@alarm.command("disarm")
@ARGS
def alarm_disarm(args: Sequence[str]) -> None:
    """Disarm all alarms and list them."""
    require_no_args(args, "alarm disarm command accepts no arguments")
    client = new_client(table=False)
    response = client.call("maintenance/alarm", {"action": "GET"})
    for raised in response.get("alarms", []):
        client.call("maintenance/alarm", {"action": "DEACTIVATE", **raised})
    _show(response)


def _show(response: Mapping[str, Any]) -> None:
    emit_response("AlarmResponse", response, _alarm_lines(response), _alarm_fields(response))


def _alarm_lines(response: Mapping[str, Any]) -> Iterator[str]:
    for raised in response.get("alarms", []):
        yield f"memberID:{raised.get('memberID', 0)} alarm:{raised.get('alarm', 'NONE')} "


def _alarm_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    for raised in response.get("alarms", []):
        yield "MemberID", int(raised.get("memberID", 0))
        yield "AlarmType", raised.get("alarm", "NONE")
        yield BLANK


@click.command("move-leader", cls=Command)
@ARGS
def move_leader(args: Sequence[str]) -> None:
    """Transfer leadership to a member: move-leader <ID in hexadecimal>."""
    arg = single_arg(args, "move-leader command needs 1 argument")
    target = parse_int(arg, "{}", base=16, signed=False)
    client = new_client(table=False)
    for endpoint in endpoints(client, cluster=False):
        status = client.call("maintenance/status", {}, endpoint)
        leader = int(status.get("leader", 0))
        if leader and leader == int(status["header"]["member_id"]):
            body = {"targetID": str(target)}
            response = client.call("maintenance/transfer-leadership", body, endpoint)
            show_done(response, f"Leadership transferred from {leader:x} to {target:x}")
            return
    fail(f"no leader endpoint given at {list(client.settings.endpoints)}", BAD_ARGUMENTS)
