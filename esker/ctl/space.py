"""`space` and `space explain`: show what fills a database, and why.

The source is a file, a member's data directory or the first reachable endpoint. An esker member
builds the report itself; for etcd, and for `space explain`, the command downloads a snapshot.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import click

from esker.analyzer.analysis import analyze
from esker.analyzer.explain import explain
from esker.analyzer.report_json import json_of
from esker.analyzer.source import SourceError
from esker.ctl.client import CallError, b64
from esker.ctl.errors import UNIMPLEMENTED
from esker.ctl.options import Group, fail, new_client, take_format, write_format
from esker.ctl.progress import counting, show_progress
from esker.ctl.recover import recover
from esker.ctl.snapshot import download
from esker.ctl.space_view import show_report, show_steps
from esker.ctl.ui.page import page_of

PROGRESS_SECONDS = 0.5
_SOURCE = "eskerctl.space"


@click.group("space", cls=Group, invoke_without_command=True)
@click.option("--from", "path", default="", help="a snapshot, etcd database or data directory")
@click.option("--prefix", default="", help="show only keys with this prefix")
@click.pass_context
def space(ctx: click.Context, path: str, prefix: str) -> None:
    """Show what fills the database of a cluster or a file (--from), and why.

    With -w html, print a self-contained page with a treemap.
    """
    ctx.meta[_SOURCE] = path
    if ctx.invoked_subcommand is not None:
        return
    html = take_format("html")
    wanted = os.fsencode(prefix)
    report = (None if path else _report_from_member(wanted)) or _report_from_file(path, wanted)
    if html:
        name = os.path.basename(os.path.abspath(path)) if path else "the cluster"
        click.echo(page_of(report, name).encode())
    else:
        show_report(report)


def _report_from_file(path: str, prefix: bytes) -> dict[str, Any]:
    with _file(path) as file, counting("space", in_bytes=True) as progress:
        return json_of(analyze(file, prefix, progress.reach))


def _report_from_member(prefix: bytes) -> dict[str, Any] | None:
    """Ask a member for a fresh report. Return None for etcd, which lacks this RPC."""
    client, body = new_client(no_deadline=True, table=False), {"prefix": b64(prefix)}
    done = threading.Event()

    def poll_progress() -> None:
        # Use these responses only for the progress bar: a report in them may be stale.
        with suppress(CallError):
            while not done.wait(PROGRESS_SECONDS):
                response = client.call("maintenance/space", {**body, "progress": True})
                progress.reach(int(response.get("percent", 0)), 100)

    with counting("space") as progress:
        if show_progress():
            threading.Thread(target=poll_progress, daemon=True).start()
        try:
            return dict(client.call("maintenance/space", {**body, "fresh": True})["report"])
        except CallError as error:
            if error.code != UNIMPLEMENTED:
                raise
            return None
        finally:
            done.set()


@space.command("explain")
@click.argument("key")
@click.pass_context
def explain_key(ctx: click.Context, key: str) -> None:
    """Show a key's revisions and what changed between them."""
    wanted = os.fsencode(key)
    with _file(ctx.meta[_SOURCE]) as file, counting("space", in_bytes=True) as progress:
        found = explain(wanted, file, progress.reach)
    if not found.steps:
        fail(f"the database has no revision of key {key}")
    show_steps(found)


@contextmanager
def _file(path: str) -> Iterator[str]:
    """Yield `path` or, if it is empty, the path of a freshly downloaded snapshot.

    A SourceError inside the block fails the command.
    """
    write_format()  # Reject an invalid format before the slow part.
    try:
        if path:
            yield path
            return
        client = new_client(no_deadline=True)
        with tempfile.TemporaryDirectory(prefix="eskerctl-") as directory:
            file = os.path.join(directory, "snapshot")
            download(client, None, file)
            yield file
    except SourceError as error:
        fail(str(error))


space.add_command(recover)
