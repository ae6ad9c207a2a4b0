"""`watch`: print events as they happen, or run a command for each one.

With -i, it reads commands from standard input and runs several watches concurrently.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Any

import click
from msgspec.structs import replace

from esker.client import BlockingClient, BlockingWatch, Error, Event
from esker.ctl.executable import user_environment
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_INPUT,
    ERROR,
    INTERRUPTED,
    PREFIX,
    PREV_KV,
    Failure,
    error_text,
    fail,
    from_environment,
    new_client,
    until_interrupted,
)
from esker.ctl.output import Bare, Field, as_json, emit, header_fields, pair_fields
from esker.ctl.parsing import Command
from esker.ctl.views.kv import pair_lines
from esker.objects.quoting import quoted
from esker.protocol.messages import WatchResponse

_EXEC = "eskerctl.exec"


class WatchCommand(Command):
    """Splits off the arguments after `--`, which are the command to run for each event."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if "--" in args:
            separator = args.index("--")
            args, ctx.meta[_EXEC] = args[:separator], args[separator + 1 :]
        return super().parse_args(ctx, args)


@click.command("watch", cls=WatchCommand)
@ARGS
@click.option("-i", "--interactive", is_flag=True, help="read `watch ...` and `progress` lines")
@PREFIX
@click.option("--rev", default=0, help="start at this revision")
@PREV_KV
@click.option("--progress-notify", is_flag=True, help="report the current revision while idle")
@click.pass_context
@until_interrupted
def watch(ctx: click.Context, interactive: bool, **options: Any) -> None:
    """Watch for changes: watch <key> [range_end] [-- command arg ...].

    The command runs for each event, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY
    and ETCD_WATCH_VALUE in its environment. Without arguments, ETCDCTL_WATCH_KEY and
    ETCDCTL_WATCH_RANGE_END select the keys.
    """
    client = new_client(table=False)
    if interactive:
        _interactive(ctx, client)
    command = ctx.meta.get(_EXEC)
    _follow(_new_watch(client, command=command, **options), command or ())


def _new_watch(
    client: BlockingClient,
    *,
    args: Sequence[str],
    prefix: bool,
    rev: int,
    command: Sequence[str] | None,
    **flags: bool,
) -> BlockingWatch:
    """Create a watch from the arguments and the environment, or fail.

    `flags` are `prev_kv` and `progress_notify`.
    """
    if command is not None and not command:
        fail("bad number of arguments (found separator --, but no commands)", BAD_ARGUMENTS)
    key_range = [os.fsencode(arg) for arg in args]
    given, end = from_environment("watch_key"), from_environment("watch_range_end")
    if end and not given:
        message = f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted(end)}"
        fail(message, BAD_ARGUMENTS)
    if given:
        if args:
            fail("bad number of arguments (found conflicting environment key)", BAD_ARGUMENTS)
        key_range = [os.fsencode(arg) for arg in (given, end) if arg]
    if not 1 <= len(key_range) <= 2:
        fail("bad number of arguments", BAD_ARGUMENTS)
    if prefix and len(key_range) == 2:
        fail("`range_end` and `--prefix` are mutually exclusive", BAD_ARGUMENTS)
    end_key = key_range[1] if len(key_range) == 2 else None
    return client.watch(key_range[0], end_key, prefix=prefix, start_revision=rev, **flags)


def _follow(events: BlockingWatch, command: Sequence[str]) -> None:
    """Print a watch's events until a member cancels it or the command fails."""
    try:
        for response in events.responses():
            with _OUTPUT:
                show(response)
            for event in response.events:
                _execute(command, response, event)
        return
    except Error as error:
        if error.cancellation is None:
            raise
        click.echo(f"watch was canceled ({error.cancellation.cancel_reason or error})", err=True)
        with _OUTPUT:
            show(error.cancellation)
    fail("watch is canceled by the server", INTERRUPTED)


_OUTPUT = threading.Lock()
"""Keeps concurrent watches from interleaving their output."""


# Output


def show(response: WatchResponse) -> None:
    if not response.events and not response.canceled:
        click.echo(f"progress notify: {response.revision}")
    emit(
        simple=_lines(response),
        json=lambda: _as_etcdctl(response),
        fields=_fields(response),
        protobuf=replace(response, watch_id=0, cancel_reason=""),
    )


def _as_etcdctl(response: WatchResponse) -> object:
    return {
        "Header": as_json(response.header),
        "Events": list(map(as_json, response.events)) or None,
        "CompactRevision": response.compact_revision,
        "Canceled": response.canceled,
        "Created": response.created,
        "CancelReason": response.cancel_reason,
    }


def _lines(response: WatchResponse) -> Iterator[bytes]:
    for event in response.events:
        yield event.type.name.encode()
        yield from pair_lines(event.prev_kv, event.kv)


def _fields(response: WatchResponse) -> Iterator[Field]:
    yield from header_fields(response)
    for event in response.events:
        yield "Type", Bare(event.type.name)
        if event.prev_kv:
            yield from pair_fields(event.prev_kv, "Prev")
        yield from pair_fields(event.kv)


# Running a command per event


def _execute(command: Sequence[str], response: WatchResponse, event: Event) -> None:
    """Run the command for one event. If it fails, say so and exit."""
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
    args = " ".join(map(quoted, command))
    click.echo(f"command [{args}] error ({problem})", err=True)
    raise click.exceptions.Exit(ERROR)


def environment(response: WatchResponse, event: Event) -> dict[str, str]:
    """Return the environment for an event's command. The type, key and value are quoted."""
    return {
        **user_environment(),
        "ETCD_WATCH_REVISION": str(response.revision),
        "ETCD_WATCH_EVENT_TYPE": quoted(event.type.name),
        "ETCD_WATCH_KEY": quoted(event.kv.key),
        "ETCD_WATCH_VALUE": quoted(event.kv.value),
    }


# Interactive mode


class _Session:
    """The watches started by `watch -i`, each in its own thread."""

    def __init__(self, ctx: click.Context, client: BlockingClient) -> None:
        self.has_ended = False
        self._ctx = ctx
        self._client = client
        self._running: list[BlockingWatch] = []

    def execute(self, line: str) -> None:
        """Execute one line: `watch [flags] key [range_end] [-- command arg ...]` or `progress`."""
        try:
            args = shlex.split(line)
        except ValueError as error:
            _invalid(f" {line} ({error})")
            return
        match args:
            case ["progress"]:
                for events in list(self._running):
                    events.request_progress()
            case ["watch"]:
                _invalid(f" {line} (command type or key is not provided)")
            case ["watch", *arguments]:
                self._start(line, arguments)
            case []:
                _invalid(f": {line} (watch and progress supported)")
            case _:
                _invalid(f" {line} (only support watch)")

    def _start(self, line: str, args: list[str]) -> None:
        with watch.make_context("watch", args, parent=self._ctx) as given:
            command = given.meta.pop(_EXEC, None)
            options = {name: value for name, value in given.params.items() if name != "interactive"}
        try:
            events = _new_watch(self._client, command=command, **options)
        except Failure as error:
            _invalid(f" {line} ({error})")
            return
        self._running.append(events)
        thread = threading.Thread(target=self._run, args=(events, command or ()), daemon=True)
        thread.start()

    def _run(self, events: BlockingWatch, command: Sequence[str]) -> None:
        """Run one watch. The others continue when it ends."""
        with self._ctx.scope(cleanup=False):
            try:
                _follow(events, command)
            except Error as error:
                if not self.has_ended:  # Otherwise the error is that the client was closed.
                    click.echo(f"Error: {error_text(error)}", err=True)
            except (Failure, click.exceptions.Exit):  # The reason has been printed.
                return
            finally:
                self._running.remove(events)


def _invalid(text: str) -> None:
    click.echo(f"Invalid command{text}", err=True)


def _interactive(ctx: click.Context, client: BlockingClient) -> None:
    session = _Session(ctx, client)
    try:
        for line in iter(sys.stdin.readline, ""):
            session.execute(line.rstrip("\n"))
    finally:
        session.has_ended = True
    fail("error reading watch request line: EOF", BAD_INPUT)
