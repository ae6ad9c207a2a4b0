"""`make-mirror`: copy the keys under a prefix to another cluster, then stream every change."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, Settings, b64, is_retryable, unb64
from esker.ctl.kv import pages, prefix_end
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    INTERRUPTED,
    Command,
    fail,
    new_client,
    parse_endpoints,
    prompt_password,
    setting,
    single_arg,
    until_interrupted,
)
from esker.ctl.tls import Files
from esker.ctl.watching import Canceled, ResumableWatch

REPORT_SECONDS = 30.0
RETRY_SECONDS = 0.2


@click.command("make-mirror", cls=Command)
@ARGS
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
    args: Sequence[str],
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
    destination = single_arg(args, "make-mirror takes one destination argument")
    if dest_prefix and no_dest_prefix:
        message = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time"
        fail(f"{message}, choose one", BAD_ARGUMENTS)
    if max_txn_ops < 1:
        fail("--max-txn-ops must be at least 1", BAD_ARGUMENTS)
    replacement = "" if no_dest_prefix else dest_prefix or prefix
    rewriter = KeyRewriter(prefix.encode("utf-8", "surrogateescape"), replacement.encode())
    source, target = new_client(), Client(_destination(destination, **dest_flags))
    mirror = Mirror(source, target, rewriter, max_txn_ops)
    _start_reporting(mirror)
    try:
        mirror.follow(rev or mirror.copy() + 1)
    except Canceled as ended:
        fail(f"watch is canceled by the server ({ended})", INTERRUPTED)


def _destination(
    arg: str,
    *,
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_user: str,
    dest_password: str,
    dest_insecure_transport: bool,
) -> Settings:
    """Return the destination's settings, which inherit the source's timeouts."""
    name, colon, password = dest_user.partition(":")
    if name and not colon and not dest_password:
        password = prompt_password("Destination Password: ")
    source_settings = new_client().settings
    return replace(
        source_settings,
        endpoints=parse_endpoints(arg),
        files=Files(dest_cacert, dest_cert, dest_key),
        secure=not dest_insecure_transport,
        user=name,
        password=dest_password or password,
    )


class KeyRewriter(NamedTuple):
    """Replaces `prefix` with `replacement` in keys written to the destination."""

    prefix: bytes
    replacement: bytes

    def key(self, text: str) -> str:
        """Rewrite a base64-encoded key."""
        return b64(self.replacement + unb64(text)[len(self.prefix) :])


class Mirror:
    """Copies keys and changes from one cluster to another, counting them in `copied`.

    Each change is retried until the destination acknowledges it, and only then is the next one
    sent. The writes are idempotent.
    """

    def __init__(
        self, source: Client, target: Client, rewriter: KeyRewriter, max_txn_ops: int
    ) -> None:
        self.copied = 0
        self._source = source
        self._target = target
        self._rewriter = rewriter
        self._max_txn_ops = max_txn_ops
        self._range = {
            "key": b64(rewriter.prefix or b"\0"),
            "range_end": b64(prefix_end(rewriter.prefix)),
        }

    def copy(self) -> int:
        """Copy all keys at one revision and return that revision."""
        revision = 0
        for response in pages(partial(_call_with_retry, self._source), self._range):
            self._write([self._put(pair) for pair in response.get("kvs", [])])
            revision = revision or int(response["header"]["revision"])
        return revision

    def follow(self, revision: int) -> None:
        """Copy every change from `revision` on."""
        request = {**self._range, "start_revision": revision}
        for response in ResumableWatch(self._source, request, setting("command_timeout", 5.0)):
            events = response.get("events", [])
            for _, change in groupby(events, lambda event: event["kv"]["mod_revision"]):
                self._write([self._operation(event) for event in change])

    def _put(self, pair: Mapping[str, Any]) -> dict[str, Any]:
        key = self._rewriter.key(pair["key"])
        return {"request_put": {"key": key, "value": pair.get("value", "")}}

    def _operation(self, event: Mapping[str, Any]) -> dict[str, Any]:
        if event.get("type") == "DELETE":
            return {"request_delete_range": {"key": self._rewriter.key(event["kv"]["key"])}}
        return self._put(event["kv"])

    def _write(self, operations: Sequence[dict[str, Any]]) -> None:
        """Write the operations in transactions of at most `max_txn_ops` each."""
        for start in range(0, len(operations), self._max_txn_ops):
            part = operations[start : start + self._max_txn_ops]
            _call_with_retry(self._target, "kv/txn", {"success": part})
            self.copied += len(part)


def _call_with_retry(client: Client, path: str, body: Mapping[str, Any]) -> Any:
    """Send a request, retrying transient errors indefinitely to ride out elections and restarts."""
    last_message = ""
    while True:
        try:
            return client.call(path, body)
        except CallError as error:
            if not is_retryable(error):
                raise
            if str(error) != last_message:
                last_message = str(error)
                click.echo(f"waiting: {last_message}", err=True)
            time.sleep(RETRY_SECONDS)


def _start_reporting(mirror: Mirror) -> None:
    """Print the number of copied keys and changes every 30 seconds."""

    def report() -> None:
        while True:
            time.sleep(REPORT_SECONDS)
            click.echo(mirror.copied)

    threading.Thread(target=report, daemon=True).start()
