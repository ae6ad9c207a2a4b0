"""`defrag`, `alarm list|disarm`, `downgrade validate|enable|cancel` and `move-leader`."""

from __future__ import annotations

import time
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
from esker.ctl.output import (
    BLANK,
    Bare,
    Field,
    display_id,
    emit_response,
    header_fields,
    human_seconds,
)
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
        started = time.monotonic()
        try:
            with waiting(f"defragmenting {target}"):
                client.call("maintenance/defragment", {}, target)
        except CallError as error:
            failed = True
            took = human_seconds(time.monotonic() - started)
            click.echo(
                f"Failed to defragment etcd member[{target}]. took {took}. ({error})", err=True
            )
        else:
            took = human_seconds(time.monotonic() - started)
            click.echo(f"Finished defragmenting etcd member[{target}]. took {took}")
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
        yield f"memberID:{raised.get('memberID', 0)} alarm:{raised.get('alarm', 'NONE')}"


def _alarm_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    for raised in response.get("alarms", []):
        yield "MemberID", display_id(raised.get("memberID", 0))
        yield "AlarmType", Bare(raised.get("alarm", "NONE"))
        yield BLANK


@click.group("downgrade", cls=Group)
def downgrade() -> None:
    """Prepare a cluster for the previous minor version of etcd. esker only records the target."""


@downgrade.command("validate")
@ARGS
def downgrade_validate(args: Sequence[str]) -> None:
    """Check that the cluster can be downgraded: downgrade validate <version>."""
    _downgrade("validate", _target_version(args))


@downgrade.command("enable")
@ARGS
def downgrade_enable(args: Sequence[str]) -> None:
    """Start a downgrade: downgrade enable <version>."""
    _downgrade("enable", _target_version(args))


@downgrade.command("cancel")
@ARGS
def downgrade_cancel(args: Sequence[str]) -> None:
    """Cancel the downgrade in progress."""
    require_no_args(args, "downgrade cancel command accepts no arguments")
    _downgrade("cancel", "")


def _target_version(args: Sequence[str]) -> str:
    return single_arg(args, "too many arguments" if args else "TARGET_VERSION not provided")


def _downgrade(action: str, version: str) -> None:
    body = {"action": action.upper(), "version": version}
    response = new_client(table=False).call("maintenance/downgrade", body)
    current = response.get("version", "")
    line = f"Downgrade {action} success, cluster version {current}"
    fields = [*header_fields(response), ("Version", current)]
    emit_response("DowngradeResponse", response, [line], fields)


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
