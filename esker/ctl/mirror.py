"""The command `make-mirror`: copies all keys with a prefix to another cluster, and then every
change.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, Settings, b64, passes, unb64
from esker.ctl.kv import pages, prefix_end
from esker.ctl.options import (
    BAD_ARGUMENTS,
    INTERRUPTED,
    WORDS,
    Command,
    ask_password,
    client,
    endless,
    endpoints_of,
    fail,
    only_word,
    setting,
)
from esker.ctl.tls import Files
from esker.ctl.watching import Canceled, Watching

REPORT_SECONDS = 30.0
RETRY_SECONDS = 0.2


@click.command("make-mirror", cls=Command)
@WORDS
@click.option("--prefix", default="", help="mirror only keys with this prefix")
@click.option("--dest-prefix", default="", help="replace --prefix by this one at the destination")
@click.option("--no-dest-prefix", is_flag=True, help="remove --prefix at the destination")
@click.option("--rev", default=0, help="mirror only the changes from this revision on")
@click.option("--max-txn-ops", default=128, help="most changes in one transaction")
@click.option("--dest-cacert", default="", help="CA of the destination's certificate")
@click.option("--dest-cert", default="", help="client certificate for the destination")
@click.option("--dest-key", default="", help="key of --dest-cert")
@click.option("--dest-user", default="", help="name[:password] at the destination")
@click.option("--dest-password", default="", help="password of --dest-user")
@click.option(
    "--dest-insecure-transport/--no-dest-insecure-transport",
    default=True,
    help="=false uses TLS for a destination without http://",
)
@endless
def make_mirror(
    *,
    words: Sequence[str],
    prefix: str,
    dest_prefix: str,
    no_dest_prefix: bool,
    rev: int,
    max_txn_ops: int,
    **there: Any,
) -> None:
    """Copy keys to another cluster, and then every change: make-mirror <destination>.

    The command prints the number of copied keys and changes every 30 seconds.
    """
    destination = only_word(words, "make-mirror takes one destination argument")
    if dest_prefix and no_dest_prefix:
        message = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time"
        fail(f"{message}, choose one", BAD_ARGUMENTS)
    if max_txn_ops < 1:
        fail("--max-txn-ops must be at least 1", BAD_ARGUMENTS)
    put_in_place = "" if no_dest_prefix else dest_prefix or prefix
    names = Renaming(prefix.encode("utf-8", "surrogateescape"), put_in_place.encode())
    source, target = client(), Client(_destination(destination, **there))
    mirror = Mirror(source, target, names, max_txn_ops)
    _report(mirror)
    try:
        mirror.follow(rev or mirror.copy() + 1)
    except Canceled as ended:
        fail(f"watch is canceled by the server ({ended})", INTERRUPTED)


def _destination(
    word: str,
    *,
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_user: str,
    dest_password: str,
    dest_insecure_transport: bool,
) -> Settings:
    """Return the settings for the destination. The time-outs are those of the source."""
    name, colon, password = dest_user.partition(":")
    if name and not colon and not dest_password:
        password = ask_password("Destination Password: ")
    here = client().settings
    return replace(
        here,
        endpoints=endpoints_of(word),
        files=Files(dest_cacert, dest_cert, dest_key),
        secure=not dest_insecure_transport,
        user=name,
        password=dest_password or password,
    )


class Renaming(NamedTuple):
    """Replaces `prefix` by `other` in the keys that are written to the destination."""

    prefix: bytes
    other: bytes

    def key(self, text: str) -> str:
        """Return the new name of a key. Both names are in base64."""
        return b64(self.other + unb64(text)[len(self.prefix) :])


class Mirror:
    """Copies keys and changes from one cluster to another. `copied` is their number.

    Each change is written again until the destination answers, and only then comes the next change.
    Writing the same state twice is harmless.
    """

    def __init__(self, source: Client, target: Client, names: Renaming, max_txn_ops: int) -> None:
        self.copied = 0
        self._source = source
        self._target = target
        self._names = names
        self._max_txn_ops = max_txn_ops
        self._range = {
            "key": b64(names.prefix or b"\0"),
            "range_end": b64(prefix_end(names.prefix)),
        }

    def copy(self) -> int:
        """Copy all keys at one revision, and return that revision."""
        revision = 0
        for answer in pages(partial(_insisted, self._source), self._range):
            self._write([self._put(pair) for pair in answer.get("kvs", [])])
            revision = revision or int(answer["header"]["revision"])
        return revision

    def follow(self, revision: int) -> None:
        """Copy every change from `revision` on."""
        request = {**self._range, "start_revision": revision}
        for response in Watching(self._source, request, setting("command_timeout", 5.0)):
            events = response.get("events", [])
            for _, change in groupby(events, lambda event: event["kv"]["mod_revision"]):
                self._write([self._operation(event) for event in change])

    def _put(self, pair: Mapping[str, Any]) -> dict[str, Any]:
        key = self._names.key(pair["key"])
        return {"request_put": {"key": key, "value": pair.get("value", "")}}

    def _operation(self, event: Mapping[str, Any]) -> dict[str, Any]:
        if event.get("type") == "DELETE":
            return {"request_delete_range": {"key": self._names.key(event["kv"]["key"])}}
        return self._put(event["kv"])

    def _write(self, operations: Sequence[dict[str, Any]]) -> None:
        """Write the operations in transactions. A change of many keys may need several
        transactions.
        """
        for start in range(0, len(operations), self._max_txn_ops):
            part = operations[start : start + self._max_txn_ops]
            _insisted(self._target, "kv/txn", {"success": part})
            self.copied += len(part)


def _insisted(client: Client, path: str, body: Mapping[str, Any]) -> Any:
    """Repeat a call until it is answered, because elections and restarts take only a while.
    Raise every other error.
    """
    said = ""
    while True:
        try:
            return client.call(path, body)
        except CallError as error:
            if not passes(error):
                raise
            if str(error) != said:
                said = str(error)
                click.echo(f"waiting: {said}", err=True)
            time.sleep(RETRY_SECONDS)


def _report(mirror: Mirror) -> None:
    """Print the number of copied keys and changes every 30 seconds."""

    def report() -> None:
        while True:
            time.sleep(REPORT_SECONDS)
            click.echo(mirror.copied)

    threading.Thread(target=report, daemon=True).start()
