"""`defrag`, `alarm list|disarm` and `downgrade validate|enable|cancel`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import click

from esker.client import Error, rpcs
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    ERROR,
    error_text,
    fail,
    new_client,
    takes,
)
from esker.ctl.output import BLANK, Bare, Field, display_id, emit_response, human_seconds
from esker.ctl.parsing import Command, Group
from esker.ctl.progress import TERMINAL
from esker.ctl.targets import targets
from esker.protocol import messages as m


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
    for target in targets(client, cluster):
        started = time.monotonic()
        try:
            with TERMINAL.waiting(f"defragmenting {target.name}"):
                target.defragment()
        except Error as error:
            failed = True
            took = human_seconds(time.monotonic() - started)
            problem = f"Failed to defragment etcd member[{target.name}]. took {took}."
            click.echo(f"{problem} ({error_text(error)})", err=True)
        else:
            took = human_seconds(time.monotonic() - started)
            click.echo(f"Finished defragmenting etcd member[{target.name}]. took {took}")
    if failed:
        raise click.exceptions.Exit(ERROR)


@click.group("alarm", cls=Group)
def alarm() -> None:
    """List and disarm alarms, which report a full database or corrupt data."""


@alarm.command("list")
@takes(error="alarm list command accepts no arguments")
def alarm_list() -> None:
    """List the active alarms."""
    _show(new_client(table=False).call(rpcs.ALARM))


@alarm.command("disarm")
@takes(error="alarm disarm command accepts no arguments")
def alarm_disarm() -> None:
    """Disarm all alarms and list them."""
    client = new_client(table=False)
    response = client.call(rpcs.ALARM)
    for raised in response.alarms:
        client.call(
            rpcs.ALARM, m.AlarmRequest(m.AlarmAction.DEACTIVATE, raised.memberID, raised.alarm)
        )
    _show(response)


def _show(response: m.AlarmResponse) -> None:
    lines = (
        f"memberID:{one.memberID} alarm:{m.AlarmType(one.alarm).name}" for one in response.alarms
    )
    emit_response(response, lines, _alarm_fields(response))


def _alarm_fields(response: m.AlarmResponse) -> Iterator[Field]:
    for raised in response.alarms:
        yield "MemberID", display_id(raised.memberID)
        yield "AlarmType", Bare(m.AlarmType(raised.alarm).name)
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
@takes(error="downgrade cancel command accepts no arguments")
def downgrade_cancel() -> None:
    """Cancel the downgrade in progress."""
    _downgrade("cancel", "")


def _target_version(args: Sequence[str]) -> str:
    if len(args) != 1:
        fail("too many arguments" if args else "TARGET_VERSION not provided", BAD_ARGUMENTS)
    return args[0]


def _downgrade(action: str, version: str) -> None:
    request = m.DowngradeRequest(m.DowngradeAction[action.upper()], version)
    response = new_client(table=False).call(rpcs.DOWNGRADE, request)
    line = f"Downgrade {action} success, cluster version {response.version}"
    emit_response(response, [line], [("Version", response.version)])
