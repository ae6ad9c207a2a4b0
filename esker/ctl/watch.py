"""The command `watch`: shows events as they happen, or runs a command for each event.

An event is a change of a key. With -i, the command reads lines from standard input and handles
several watches at once.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError, Client, b64, unb64
from esker.ctl.kv import PREFIX, PREV_KV, pair_lines, prefix_end
from esker.ctl.options import (
    BAD_ARGUMENTS,
    BAD_INPUT,
    ERROR,
    INTERRUPTED,
    WORDS,
    Command,
    client,
    endless,
    fail,
    from_environment,
    setting,
)
from esker.ctl.output import Bare, Field, emit, header_fields, numbered, pair_fields, quoted
from esker.ctl.watching import Canceled, Watching

_EXEC = "eskerctl.exec"


class WatchCommand(Command):
    """Keeps the words after `--` apart: they are the command to run, not arguments of the watch."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if "--" in args:
            cut = args.index("--")
            args, ctx.meta[_EXEC] = args[:cut], args[cut + 1 :]
        return super().parse_args(ctx, args)


class BadWatch(Exception):
    """Raised when the arguments do not describe a valid watch."""


class CommandFailed(Exception):
    """Raised when the command for an event has failed. This ends the watch."""


@click.command("watch", cls=WatchCommand)
@WORDS
@click.option("-i", "--interactive", is_flag=True, help="read `watch ...` and `progress` lines")
@PREFIX
@click.option("--rev", default=0, help="start at this revision")
@PREV_KV
@click.option("--progress-notify", is_flag=True, help="show the revision reached while idle")
@click.pass_context
@endless
def watch(ctx: click.Context, interactive: bool, **options: Any) -> None:
    """Show changes: watch <key> [range_end] [-- command arg ...].

    The command runs for each event, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY
    and ETCD_WATCH_VALUE in its environment. Without arguments, ETCDCTL_WATCH_KEY and
    ETCDCTL_WATCH_RANGE_END select the keys.
    """
    caller = client(patient=True, table=False)
    if interactive:
        _interactive(ctx, caller)
    command = ctx.meta.get(_EXEC)
    try:
        request = watch_request(command=command, **options)
    except BadWatch as error:
        fail(str(error), BAD_ARGUMENTS)
    try:
        _follow(Watching(caller, request, setting("command_timeout", 5.0)), command or ())
    except Canceled:
        fail("watch is canceled by the server", INTERRUPTED)
    except CommandFailed:
        raise click.exceptions.Exit(ERROR) from None


def watch_request(
    *, words: Sequence[str], prefix: bool, rev: int, command: Sequence[str] | None, **flags: bool
) -> dict[str, Any]:
    """Make the request for a watch from flags, arguments and environment. Raise BadWatch if they
    are invalid. `flags` are `prev_kv` and `progress_notify`, which the request has, too.
    """
    if command is not None and not command:
        raise BadWatch("bad number of arguments (found separator --, but no commands)")
    key_range = [os.fsencode(word) for word in words]
    given, end = from_environment("watch_key"), from_environment("watch_range_end")
    if end and not given:
        raise BadWatch(f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted(end)}")
    if given:
        if words:
            raise BadWatch("bad number of arguments (found conflicting environment key)")
        key_range = [os.fsencode(word) for word in (given, end) if word]
    if not 1 <= len(key_range) <= 2:
        raise BadWatch("bad number of arguments")
    if prefix and len(key_range) == 2:
        raise BadWatch("`range_end` and `--prefix` are mutually exclusive")
    key, end_key = key_range[0], key_range[1] if len(key_range) == 2 else b""
    if prefix:
        key, end_key = key or b"\0", prefix_end(key)
    return {"key": b64(key), "range_end": b64(end_key), "start_revision": rev, **flags}


def _follow(watching: Watching, command: Sequence[str]) -> None:
    """Show the events of a watch until a member ends it or a command fails. Print the reason,
    and raise Canceled or CommandFailed.
    """
    try:
        for response in watching:
            with _OUTPUT:
                show(response)
            for event in response.get("events", []):
                _execute(command, response, event)
    except Canceled as ended:
        click.echo(f"watch was canceled ({ended})", err=True)
        with _OUTPUT:
            show(ended.response)
        raise


_OUTPUT = threading.Lock()
"""Held while output is printed, so that several watches do not mix their output."""


# Output


def show(response: Mapping[str, Any]) -> None:
    """Print one response in the selected format."""
    if not response.get("events") and not response.get("canceled"):
        click.echo(f"progress notify: {response['header']['revision']}")
    emit(
        simple=_lines(response),
        json=lambda: as_json(response),
        fields=_fields(response),
        protobuf=("WatchResponse", {**response, "watch_id": 0, "cancel_reason": ""}),
    )


def as_json(response: Mapping[str, Any]) -> dict[str, Any]:
    """Return a watch response with the names that etcdctl uses."""
    events = [
        numbered(event) | ({"type": 1} if "type" in event else {})
        for event in response.get("events", [])
    ]
    return {
        "Header": numbered(response["header"]),
        "Events": events,
        "CompactRevision": int(response.get("compact_revision", 0)),
        "Canceled": response.get("canceled", False),
        "Created": response.get("created", False),
    }


def _lines(response: Mapping[str, Any]) -> Iterator[bytes]:
    for event in response.get("events", []):
        yield event.get("type", "PUT").encode()
        for pair in filter(None, (event.get("prev_kv"), event["kv"])):
            yield from pair_lines(pair)


def _fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    for event in response.get("events", []):
        yield "Type", Bare(event.get("type", "PUT"))
        if "prev_kv" in event:
            yield from pair_fields(event["prev_kv"], "Prev")
        yield from pair_fields(event["kv"])


# The command of each event


def _execute(command: Sequence[str], response: Mapping[str, Any], event: Mapping[str, Any]) -> None:
    """Run the command for an event. If the command fails, raise CommandFailed, which ends the
    watch.
    """
    if not command:
        return
    if shutil.which(command[0]) is None:
        problem = f'exec: "{command[0]}": executable file not found in $PATH'
    else:
        with _OUTPUT:
            code = subprocess.run(command, env=environment(response, event), check=False).returncode
        if code == 0:
            return
        problem = f"exit status {code}" if code > 0 else f"signal: {-code}"
    words = " ".join(map(quoted, command))
    click.echo(f"command [{words}] error ({problem})", err=True)
    raise CommandFailed(problem)


def environment(response: Mapping[str, Any], event: Mapping[str, Any]) -> dict[str, str]:
    """Return the environment for the command of an event. The type, the key and the value are
    quoted.
    """
    return {
        **os.environ,
        "ETCD_WATCH_REVISION": str(response["header"]["revision"]),
        "ETCD_WATCH_EVENT_TYPE": quoted(event.get("type", "PUT")),
        "ETCD_WATCH_KEY": quoted(unb64(event["kv"]["key"])),
        "ETCD_WATCH_VALUE": quoted(unb64(event["kv"].get("value", ""))),
    }


# Several watches


class _Session:
    """The watches that were started with `watch -i`. Each watch has its own thread."""

    def __init__(self, ctx: click.Context, caller: Client) -> None:
        self._ctx = ctx
        self._client = caller
        self._running: list[Watching] = []

    def obey(self, line: str) -> None:
        """Execute one line: `watch [flags] key [range_end] [-- command arg ...]` or `progress`."""
        try:
            words = shlex.split(line)
        except ValueError as error:
            _invalid(f" {line} ({error})")
            return
        match words:
            case ["progress"]:
                for watching in list(self._running):
                    watching.ask_progress()
            case ["watch"]:
                _invalid(f" {line} (command type or key is not provided)")
            case ["watch", *arguments]:
                self._start(line, arguments)
            case []:
                _invalid(f": {line} (watch and progress supported)")
            case _:
                _invalid(f" {line} (only support watch)")

    def _start(self, line: str, words: list[str]) -> None:
        with watch.make_context("watch", words, parent=self._ctx) as given:
            command = given.meta.pop(_EXEC, None)
            options = {name: value for name, value in given.params.items() if name != "interactive"}
        try:
            request = watch_request(command=command, **options)
        except BadWatch as error:
            _invalid(f" {line} ({error})")
            return
        watching = Watching(self._client, request, None)
        self._running.append(watching)
        thread = threading.Thread(target=self._run, args=(watching, command or ()), daemon=True)
        thread.start()

    def _run(self, watching: Watching, command: Sequence[str]) -> None:
        """Run one watch. When it ends, the other watches go on."""
        with self._ctx.scope(cleanup=False):
            try:
                _follow(watching, command)
            except CallError as error:
                click.echo(f"Error: {error}", err=True)
            except (Canceled, CommandFailed):
                return
            finally:
                self._running.remove(watching)


def _invalid(text: str) -> None:
    click.echo(f"Invalid command{text}", err=True)


def _interactive(ctx: click.Context, caller: Client) -> None:
    session = _Session(ctx, caller)
    for line in iter(sys.stdin.readline, ""):
        session.obey(line.rstrip("\n"))
    fail("error reading watch request line: EOF", BAD_INPUT)
