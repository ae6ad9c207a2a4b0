"""`make-mirror`: copy the keys under a prefix to another cluster, then stream every change."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Any

import click

from esker.client import BlockingClient, Error, Settings, connect_blocking
from esker.ctl.mirroring import Mirror
from esker.ctl.options import (
    BAD_ARGUMENTS,
    INTERRUPTED,
    error_text,
    fail,
    new_client,
    parse_endpoints,
    prompt_password,
    takes,
    until_interrupted,
)
from esker.ctl.parsing import Command
from esker.ctl.progress import TERMINAL

REPORT_SECONDS = 30.0


@click.command("make-mirror", cls=Command)
@takes("destination", error="make-mirror takes one destination argument")
@click.option("--prefix", default="", help="mirror only keys with this prefix")
@click.option("--dest-prefix", default="", help="replace --prefix with this at the destination")
@click.option("--no-dest-prefix", is_flag=True, help="strip --prefix at the destination")
@click.option("--rev", default=0, help="mirror only changes, starting at this revision")
@click.option("--max-txn-ops", default=128, help="maximum operations per transaction")
@click.option("--dest-cacert", default="", help="CA bundle to verify the destination")
@click.option("--dest-cert", default="", help="client certificate for the destination")
@click.option("--dest-key", default="", help="private key for --dest-cert")
@click.option("--dest-user", default="", help="name[:password] at the destination")
@click.option("--dest-password", default="", help="password for --dest-user")
@click.option(
    "--dest-insecure-transport/--no-dest-insecure-transport",
    default=True,
    help="=false uses TLS for a destination without http://",
)
@until_interrupted
def make_mirror(
    *,
    destination: str,
    prefix: str,
    dest_prefix: str,
    no_dest_prefix: bool,
    rev: int,
    max_txn_ops: int,
    **dest_flags: Any,
) -> None:
    """Mirror keys and all later changes to another cluster: make-mirror <destination>.

    Prints the number of keys and changes copied every 30 seconds.
    """
    if dest_prefix and no_dest_prefix:
        message = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time"
        fail(f"{message}, choose one", BAD_ARGUMENTS)
    if max_txn_ops < 1:
        fail("--max-txn-ops must be at least 1", BAD_ARGUMENTS)
    replacement = "" if no_dest_prefix else dest_prefix or prefix
    source = new_client().with_options(retry_timeout=None, fail_fast=False, on_retry=_reporter())
    with _connect(destination, source.settings, **dest_flags) as target:
        mirror = Mirror(
            source,
            target,
            prefix=os.fsencode(prefix),
            replacement=os.fsencode(replacement),
            txn_ops_max=max_txn_ops,
            reporter=TERMINAL,
        )
        ended = threading.Event()
        threading.Thread(target=_report_count, args=(mirror, ended), daemon=True).start()
        try:
            mirror.follow(rev or mirror.copy() + 1)
        except Error as error:
            if error.cancellation is None:
                raise
            fail(f"watch is canceled by the server ({error})", INTERRUPTED)
        finally:
            ended.set()


def _connect(
    endpoints: str,
    source: Settings,
    *,
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_user: str,
    dest_password: str,
    dest_insecure_transport: bool,
) -> BlockingClient:
    """Return the destination's client. It takes only its timeouts from the source's, because the
    destination may belong to someone else, who must not see the source's credentials.
    """
    name, colon, password = dest_user.partition(":")
    if name and not colon and not dest_password:
        password = prompt_password("Destination Password: ")
    return connect_blocking(
        parse_endpoints(endpoints),
        user=name,
        password=dest_password or password,
        cacert=dest_cacert,
        cert=dest_cert,
        key=dest_key,
        tls=not dest_insecure_transport,
        timeout=source.timeout,
        dial_timeout=source.dial_timeout,
        keepalive_time=source.keepalive_time,
        keepalive_timeout=source.keepalive_timeout,
        retry_timeout=None,
        fail_fast=False,
        on_retry=_reporter(),
    )


def _reporter() -> Callable[[Error], None]:
    """Return a function that says why the mirror waits, and repeats a reason only rarely."""
    reported_at: dict[str, float] = {}

    def report(error: Error) -> None:
        text, now = error_text(error), time.monotonic()
        if text not in reported_at or now - reported_at[text] > REPORT_SECONDS:
            reported_at[text] = now
            click.echo(f"waiting: {text}", err=True)

    return report


def _report_count(mirror: Mirror, ended: threading.Event) -> None:
    while not ended.wait(REPORT_SECONDS):
        click.echo(mirror.copied)
