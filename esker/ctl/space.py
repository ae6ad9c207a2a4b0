"""The commands `space` and `space explain`: they say what fills a database, and why.

The database is read from a file, from the data directory of a member, or from a running cluster.
In a cluster, the first endpoint that can be reached is asked. A member of esker makes the report
itself. For etcd, and for `space explain`, the command downloads a snapshot.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Any

import click

from esker.analyzer.analysis import analyse
from esker.analyzer.explain import explain
from esker.analyzer.report_json import json_of
from esker.analyzer.source import SourceError
from esker.ctl.client import CallError, b64
from esker.ctl.options import Group, client, fail, write_format
from esker.ctl.progress import counting, show_progress
from esker.ctl.recover import recover
from esker.ctl.snapshot import download
from esker.ctl.space_view import show_report, show_steps

PROGRESS_SECONDS = 0.5
_SOURCE = "eskerctl.space"


@click.group("space", cls=Group, invoke_without_command=True)
@click.option(
    "--from", "path", default="", help="a snapshot, a database of etcd, or a data directory"
)
@click.option("--prefix", default="", help="show only the keys that begin with this text")
@click.pass_context
def space(ctx: click.Context, path: str, prefix: str) -> None:
    """Say what fills a database, and why: of a cluster, or of a file (--from)."""
    ctx.meta[_SOURCE] = path
    if ctx.invoked_subcommand is not None:
        return
    wanted = os.fsencode(prefix)
    report = None if path else _report_of_member(wanted)
    show_report(report or _report_of_file(path, wanted))


def _report_of_file(path: str, prefix: bytes) -> dict[str, Any]:
    with _file(path) as file, counting("space", in_bytes=True) as progress:
        return json_of(analyse(file, prefix, progress.reach))


def _report_of_member(prefix: bytes) -> dict[str, Any] | None:
    """Let a member analyse its database now. Return None for etcd, which does not have the call."""
    caller, body = client(patient=True, table=False), {"prefix": b64(prefix)}
    ended = threading.Event()

    def follow() -> None:
        # These answers only move the bar. A report in them may be older than this command.
        with suppress(CallError):
            while not ended.wait(PROGRESS_SECONDS):
                answer = caller.call("maintenance/space", {**body, "progress": True})
                progress.reach(int(answer.get("percent", 0)), 100)

    with counting("space") as progress:
        if show_progress():
            threading.Thread(target=follow, daemon=True).start()
        try:
            return dict(caller.call("maintenance/space", {**body, "fresh": True})["report"])
        except CallError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None
        finally:
            ended.set()


@space.command("explain")
@click.argument("key")
@click.pass_context
def explain_key(ctx: click.Context, key: str) -> None:
    """Show the revisions of a key, and what changed from one revision to the next."""
    wanted = os.fsencode(key)
    with _file(ctx.meta[_SOURCE]) as file, counting("space", in_bytes=True) as progress:
        found = explain(wanted, file, progress.reach)
    if not found.steps:
        fail(f"the database has no revision of the key {key}")
    show_steps(found)


@contextmanager
def _file(path: str) -> Iterator[str]:
    """Return `path`, or the path of a new snapshot of the cluster if `path` is empty. A SourceError
    within the `with` block ends the command.
    """
    write_format()  # Refuse an invalid format before the long work.
    try:
        if path:
            yield path
            return
        caller = client(patient=True)
        with tempfile.TemporaryDirectory(prefix="eskerctl-") as directory:
            file = os.path.join(directory, "snapshot")
            download(caller, None, file)
            yield file
    except SourceError as error:
        fail(str(error))


space.add_command(recover)
