"""`ui`: serve the web console for a running cluster or a snapshot file."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from contextlib import closing
from typing import TYPE_CHECKING

import click

from esker.client import rpcs
from esker.ctl.options import BACKUP, fail, new_client, until_interrupted
from esker.ctl.parsing import Command
from esker.scratch import scratch_directory

if TYPE_CHECKING:
    from esker.ctl.ui.source import Source


@click.command("ui", cls=Command)
@click.option("--from", "path", default="", help="a snapshot or etcd database, shown read-only")
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="port [any free one]")
@BACKUP
@until_interrupted
def ui(path: str, port: int, backup: str | None) -> None:
    """Serve the web console on loopback, for a running etcd or esker, or for a file (--from).

    Anyone who has the printed URL and can reach the port acts with your credentials.
    """
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        fail(f"cannot listen on port {port}: {reason}. Choose another with --port")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with listener, scratch_directory() as scratch:
        asyncio.run(_serve(path, backup, scratch, listener))


def _open(path: str, backup: str | None, scratch: str) -> Source:
    # Imported lazily, like the server: the help pages need neither aiohttp nor the store.
    from esker.ctl.ui.cluster import ClusterSource
    from esker.ctl.ui.snapshot import SnapshotSource
    from esker.ctl.ui.source import times_handler

    client = None if path else new_client()
    times = times_handler(client, backup)
    source: Source = ClusterSource(client, scratch) if client else SnapshotSource(path, scratch)
    if backup or source.about.kind != "esker":
        source.handlers[rpcs.TIMES] = times
    return source


async def _serve(path: str, backup: str | None, scratch: str, listener: socket.socket) -> None:
    from esker.ctl.ui.server import serving

    # asyncio would defer Ctrl-C until a large file has been loaded.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with closing(_open(path, backup, scratch)) as source:
        async with serving(source, listener) as url:
            stopped = asyncio.Event()
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                asyncio.get_running_loop().add_signal_handler(number, stopped.set)
            # The browser is not started for the user: `ps` would show the URL to everyone.
            click.echo(f"The console for {source.about.name} is at {url}")
            click.echo("Keep this URL to yourself. Press Ctrl-C to stop.")
            await stopped.wait()
