"""The commands `defrag`, `alarm list|disarm` and `move-leader`, for operators of a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError
from esker.ctl.options import (
    BAD_ARGUMENTS,
    ERROR,
    WORDS,
    Command,
    Group,
    client,
    endpoints,
    fail,
    no_words,
    only_word,
    parse_int,
)
from esker.ctl.output import BLANK, Field, emit_answer, header_fields
from esker.ctl.progress import waiting
from esker.ctl.role import show_done


@click.command("defrag", cls=Command)
@click.option("--cluster", is_flag=True, help="all members of the cluster")
@click.option("--data-dir", default="", hidden=True)
def defrag(cluster: bool, data_dir: str) -> None:
    """Return the free space in the database files to the file system, one member after the
    other.
    """
    if data_dir:
        reason = "a running member defragments its data without a pause"
        fail(f"--data-dir is not needed: {reason}. Start it, and use --endpoints", BAD_ARGUMENTS)
    caller = client(patient=True)
    failed = False
    for target in endpoints(caller, cluster):
        try:
            with waiting(f"defragmenting {target}"):
                caller.call("maintenance/defragment", {}, target)
        except CallError as error:
            failed = True
            click.echo(f"Failed to defragment etcd member[{target}] ({error})", err=True)
        else:
            click.echo(f"Finished defragmenting etcd member[{target}]")
    if failed:
        raise click.exceptions.Exit(ERROR)


@click.group("alarm", cls=Group)
def alarm() -> None:
    """Show and disarm alarms. An alarm reports a full database or corrupt data."""


@alarm.command("list")
@WORDS
def alarm_list(words: Sequence[str]) -> None:
    """Show the active alarms."""
    no_words(words, "alarm list command accepts no arguments")
    _show(client(table=False).call("maintenance/alarm", {"action": "GET"}))


@alarm.command("disarm")
@WORDS
def alarm_disarm(words: Sequence[str]) -> None:
    """Disarm all alarms, and show them."""
    no_words(words, "alarm disarm command accepts no arguments")
    caller = client(table=False)
    answer = caller.call("maintenance/alarm", {"action": "GET"})
    for raised in answer.get("alarms", []):
        caller.call("maintenance/alarm", {"action": "DEACTIVATE", **raised})
    _show(answer)


def _show(answer: Mapping[str, Any]) -> None:
    emit_answer("AlarmResponse", answer, _alarm_lines(answer), _alarm_fields(answer))


def _alarm_lines(answer: Mapping[str, Any]) -> Iterator[str]:
    for raised in answer.get("alarms", []):
        yield f"memberID:{raised.get('memberID', 0)} alarm:{raised.get('alarm', 'NONE')} "


def _alarm_fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    for raised in answer.get("alarms", []):
        yield "MemberID", int(raised.get("memberID", 0))
        yield "AlarmType", raised.get("alarm", "NONE")
        yield BLANK


@click.command("move-leader", cls=Command)
@WORDS
def move_leader(words: Sequence[str]) -> None:
    """Transfer the leadership to a member: move-leader <id in hexadecimal>."""
    word = only_word(words, "move-leader command needs 1 argument")
    target = parse_int(word, "{}", base=16, signed=False)
    caller = client(table=False)
    for endpoint in endpoints(caller, cluster=False):
        status = caller.call("maintenance/status", {}, endpoint)
        leader = int(status.get("leader", 0))
        if leader and leader == int(status["header"]["member_id"]):
            body = {"targetID": str(target)}
            answer = caller.call("maintenance/transfer-leadership", body, endpoint)
            show_done(answer, f"Leadership transferred from {leader:x} to {target:x}")
            return
    fail(f"no leader endpoint given at {list(caller.settings.endpoints)}", BAD_ARGUMENTS)
