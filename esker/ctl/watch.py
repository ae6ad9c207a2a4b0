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
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError, Client, b64, unb64
from esker.ctl.executable import user_environment
from esker.ctl.kv import PREFIX, PREV_KV, pair_lines, prefix_end
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_INPUT,
    ERROR,
    INTERRUPTED,
    Command,
    fail,
    from_environment,
    new_client,
    setting,
    until_interrupted,
)
from esker.ctl.output import Bare, Field, emit, header_fields, pair_fields, quoted, with_numbers
from esker.ctl.watching import Canceled, ResumableWatch

_EXEC = "eskerctl.exec"


class WatchCommand(Command):
    """Splits off the arguments after `--`, which are the command to run for each event."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if "--" in args:
            separator = args.index("--")
            args, ctx.meta[_EXEC] = args[:separator], args[separator + 1 :]
        return super().parse_args(ctx, args)


class BadWatch(Exception):
    """The arguments do not describe a valid watch."""


class CommandFailed(Exception):
    """The command run for an event failed, which ends the watch."""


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
    client = new_client(no_deadline=True, table=False)
    if interactive:
        _interactive(ctx, client)
    command = ctx.meta.get(_EXEC)
    try:
        request = watch_request(command=command, **options)
    except BadWatch as error:
        fail(str(error), BAD_ARGUMENTS)
    try:
        _follow(ResumableWatch(client, request, setting("command_timeout", 5.0)), command or ())
    except Canceled:
        fail("watch is canceled by the server", INTERRUPTED)
    except CommandFailed:
        raise click.exceptions.Exit(ERROR) from None


def watch_request(
    *, args: Sequence[str], prefix: bool, rev: int, command: Sequence[str] | None, **flags: bool
) -> dict[str, Any]:
    """Build a watch request from the arguments and the environment, or raise BadWatch.

    `flags` (`prev_kv` and `progress_notify`) are copied into the request.
    """
    if command is not None and not command:
        raise BadWatch("bad number of arguments (found separator --, but no commands)")
    key_range = [os.fsencode(arg) for arg in args]
    given, end = from_environment("watch_key"), from_environment("watch_range_end")
    if end and not given:
        raise BadWatch(f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted(end)}")
    if given:
        if args:
            raise BadWatch("bad number of arguments (found conflicting environment key)")
        key_range = [os.fsencode(arg) for arg in (given, end) if arg]
    if not 1 <= len(key_range) <= 2:
        raise BadWatch("bad number of arguments")
    if prefix and len(key_range) == 2:
        raise BadWatch("`range_end` and `--prefix` are mutually exclusive")
    key, end_key = key_range[0], key_range[1] if len(key_range) == 2 else b""
    if prefix:
        key, end_key = key or b"\0", prefix_end(key)
    return {"key": b64(key), "range_end": b64(end_key), "start_revision": rev, **flags}


def _follow(resumable: ResumableWatch, command: Sequence[str]) -> None:
    """Print a watch's events until it raises Canceled or CommandFailed; print the reason too."""
    try:
        for response in resumable:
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
"""Keeps concurrent watches from interleaving their output."""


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
    """Return a watch response with etcdctl's field names."""
    events = [
        with_numbers(event) | ({"type": 1} if "type" in event else {})
        for event in response.get("events", [])
    ]
    return {
        "Header": with_numbers(response["header"]),
        "Events": events or None,
        "CompactRevision": int(response.get("compact_revision", 0)),
        "Canceled": response.get("canceled", False),
        "Created": response.get("created", False),
        "CancelReason": response.get("cancel_reason", ""),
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


# Running a command per event


def _execute(command: Sequence[str], response: Mapping[str, Any], event: Mapping[str, Any]) -> None:
    """Run the command for one event. Raises CommandFailed."""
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
    raise CommandFailed(problem)


def environment(response: Mapping[str, Any], event: Mapping[str, Any]) -> dict[str, str]:
    """Return the environment for an event's command. The type, key and value are quoted."""
    return {
        **user_environment(),
        "ETCD_WATCH_REVISION": str(response["header"]["revision"]),
        "ETCD_WATCH_EVENT_TYPE": quoted(event.get("type", "PUT")),
        "ETCD_WATCH_KEY": quoted(unb64(event["kv"]["key"])),
        "ETCD_WATCH_VALUE": quoted(unb64(event["kv"].get("value", ""))),
    }


# Interactive mode


class _Session:
    """The watches started by `watch -i`, each in its own thread."""

    def __init__(self, ctx: click.Context, client: Client) -> None:
        self._ctx = ctx
        self._client = client
        self._running: list[ResumableWatch] = []

    def execute(self, line: str) -> None:
        """Execute one line: `watch [flags] key [range_end] [-- command arg ...]` or `progress`."""
        try:
            args = shlex.split(line)
        except ValueError as error:
            _invalid(f" {line} ({error})")
            return
        match args:
            case ["progress"]:
                for resumable in list(self._running):
                    resumable.request_progress()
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
            request = watch_request(command=command, **options)
        except BadWatch as error:
            _invalid(f" {line} ({error})")
            return
        resumable = ResumableWatch(self._client, request, None)
        self._running.append(resumable)
        thread = threading.Thread(target=self._run, args=(resumable, command or ()), daemon=True)
        thread.start()

    def _run(self, resumable: ResumableWatch, command: Sequence[str]) -> None:
        """Run one watch. The others continue when it ends."""
        with self._ctx.scope(cleanup=False):
            try:
                _follow(resumable, command)
            except CallError as error:
                click.echo(f"Error: {error}", err=True)
            except (Canceled, CommandFailed):
                return
            finally:
                self._running.remove(resumable)


def _invalid(text: str) -> None:
    click.echo(f"Invalid command{text}", err=True)


def _interactive(ctx: click.Context, client: Client) -> None:
    session = _Session(ctx, client)
    for line in iter(sys.stdin.readline, ""):
        session.execute(line.rstrip("\n"))
    fail("error reading watch request line: EOF", BAD_INPUT)
