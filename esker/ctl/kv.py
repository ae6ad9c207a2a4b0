"""`put`, `get`, `del` and `compaction`.

The `*_request` functions build request bodies from command arguments; `txn` reuses them.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import Client, b64, unb64
from esker.ctl.moments import MomentType
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_FEATURE,
    ERROR,
    Command,
    fail,
    new_client,
    parse_int,
    single_arg,
    write_format,
)
from esker.ctl.output import Field, display_bytes, emit_response, header_fields, pair_fields, quoted
from esker.ctl.progress import counting
from esker.ctl.times import BACKUP, revision_at

PAGE_KEYS = 10_000
"""Keys per request for a range without a limit. Bounds memory on the client and the member."""

PREFIX = click.option("--prefix", is_flag=True, help="keys with this prefix")
FROM_KEY = click.option("--from-key", is_flag=True, help="keys greater than or equal to this one")
PREV_KV = click.option("--prev-kv", is_flag=True, help="also show the previous key-value pairs")

ORDERS = ("ASCEND", "DESCEND")
TARGETS = {
    "CREATE": "CREATE",
    "KEY": "KEY",
    "MODIFY": "MOD",
    "VALUE": "VALUE",
    "VERSION": "VERSION",
}


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that covers a prefix, or `\\0` (open-ended) if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else b"\0"


def _range(command: str, args: Sequence[str], prefix: bool, from_key: bool) -> dict[str, str]:
    """Build `key` and `range_end` from the arguments of get or del."""
    if prefix and from_key:
        message = "`--prefix` and `--from-key` cannot be set at the same time, choose one"
        fail(message, BAD_ARGUMENTS)
    if not 1 <= len(args) <= 2:
        message = (
            f"{command} command needs one argument as key and an optional argument as range_end"
        )
        fail(message, BAD_ARGUMENTS)
    key, *end = map(os.fsencode, args)
    if end and (prefix or from_key):
        message = (
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set"
        )
        fail(message, BAD_ARGUMENTS)
    if prefix:
        return {"key": b64(key or b"\0"), "range_end": b64(prefix_end(key))}
    if from_key:
        return {"key": b64(key or b"\0"), "range_end": b64(b"\0")}
    return {"key": b64(key)} | ({"range_end": b64(end[0])} if end else {})


# put


@click.command("put", cls=Command)
@ARGS
@click.option("--lease", default="0", help="lease ID (hexadecimal) to attach to the key")
@PREV_KV
@click.option("--ignore-value", is_flag=True, help="keep the key's value")
@click.option("--ignore-lease", is_flag=True, help="keep the key's lease")
def put(**options: Any) -> None:
    """Write a key: put <key> <value>. Without <value>, the value is read from standard input."""
    body = put_request(**options)
    response = new_client(table=False).call("kv/put", body)
    emit_response("PutResponse", response, put_lines(response), put_fields(response))


def put_request(
    *,
    args: Sequence[str],
    lease: str,
    prev_kv: bool,
    ignore_value: bool,
    ignore_lease: bool,
    stdin: bool = True,
) -> dict[str, Any]:
    """Build a put request. If `stdin` is true, a missing value is read from standard input."""
    if ignore_value and len(args) > 1:
        fail("put command needs only 1 argument when 'ignore-value' is set", BAD_ARGUMENTS)
    if not 1 <= len(args) <= 2:
        fail("put command needs 1 argument and input from stdin or 2 arguments", BAD_ARGUMENTS)
    body: dict[str, Any] = {"key": b64(os.fsencode(args[0])), "prev_kv": prev_kv}
    body |= {"ignore_value": ignore_value, "ignore_lease": ignore_lease}
    if len(args) == 2:
        body["value"] = b64(os.fsencode(args[1]))
    elif not ignore_value:
        readable = stdin and sys.stdin is not None and not sys.stdin.isatty()
        value = sys.stdin.buffer.read() if readable else b""
        if not value:
            fail("put command needs 1 argument and input from stdin or 2 arguments", BAD_ARGUMENTS)
        body["value"] = b64(value)
    body["lease"] = parse_int(lease, "bad lease ID ({}), expecting ID in Hex", base=16)
    return body


def put_lines(response: Mapping[str, Any]) -> Iterator[bytes]:
    yield b"OK"
    if "prev_kv" in response:
        yield from pair_lines(response["prev_kv"])


def put_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    if "prev_kv" in response:
        yield from pair_fields(response["prev_kv"], "Prev")


def pair_lines(pair: Mapping[str, Any]) -> Iterator[bytes]:
    yield display_bytes(unb64(pair.get("key", "")))
    yield display_bytes(unb64(pair.get("value", "")))


# get


@click.command("get", cls=Command)
@ARGS
@PREFIX
@FROM_KEY
@click.option("--consistency", default="l", help="l: linearizable, s: serializable")
@click.option("--order", default="", help="ASCEND or DESCEND")
@click.option("--sort-by", default="", help="CREATE, KEY, MODIFY, VALUE or VERSION")
@click.option("--limit", default=0, help="maximum number of keys")
@click.option("--rev", default=0, help="read at this revision")
@click.option("--at", type=MomentType(), help="read at a time (03:12) or a duration ago (10m)")
@BACKUP
@click.option("--min-create-rev", default=0, help="minimum create revision")
@click.option("--max-create-rev", default=0, help="maximum create revision")
@click.option("--min-mod-rev", default=0, help="minimum mod revision")
@click.option("--max-mod-rev", default=0, help="maximum mod revision")
@click.option("--keys-only", is_flag=True, help="omit the values")
@click.option("--count-only", is_flag=True, help="print only the number of keys")
@click.option("--print-value-only", is_flag=True, help="print only the values (simple format)")
@click.option("--stream", is_flag=True, help="read with RangeStream (etcd 3.7)")
def get(*, print_value_only: bool, stream: bool, **options: Any) -> None:
    """Read a key or a range: get <key> [range_end]."""
    body = get_request(**options)
    if print_value_only and write_format() != "simple":
        fail("print-value-only is only for `--write-out=simple`", BAD_ARGUMENTS)
    if stream and write_format() == "simple" and not body["count_only"]:
        for part in _stream(body):
            for line in get_lines(part, print_value_only):
                click.echo(line)
        return
    if write_format() == "simple" and _can_paginate(body):
        _show_pages(new_client(), body, print_value_only)
        return
    response = _join(_stream(body)) if stream else new_client(table=False).call("kv/range", body)
    if body["count_only"]:
        simple = iter([response.get("count", "0")])
    else:
        simple = get_lines(response, print_value_only)
    emit_response("RangeResponse", response, simple, get_fields(response))


def get_request(
    *, args: Sequence[str], consistency: str, order: str, sort_by: str, **flags: Any
) -> dict[str, Any]:
    """Build a range request from the arguments and flags of `get`."""
    if flags["keys_only"] and flags["count_only"]:
        message = "`--keys-only` and `--count-only` cannot be set at the same time, choose one"
        fail(message, BAD_ARGUMENTS)
    body: dict[str, Any] = _range("get", args, flags["prefix"], flags["from_key"])
    if consistency not in ("l", "s"):
        fail(f'unknown consistency flag "{consistency}"', BAD_FEATURE)
    if order and order.upper() not in ORDERS:
        fail(f"bad sort order {order}", BAD_FEATURE)
    if sort_by and sort_by.upper() not in TARGETS:
        fail(f"bad sort target {sort_by}", BAD_FEATURE)
    if order:
        body["sort_order"] = order.upper()
    if sort_by:
        body["sort_target"] = TARGETS[sort_by.upper()]
    return body | {
        "serializable": consistency == "s",
        "limit": flags["limit"],
        "revision": _revision(flags),
        "min_create_revision": flags["min_create_rev"],
        "max_create_revision": flags["max_create_rev"],
        "min_mod_revision": flags["min_mod_rev"],
        "max_mod_revision": flags["max_mod_rev"],
        "keys_only": flags["keys_only"],
        "count_only": flags["count_only"],
    }


def _revision(flags: Mapping[str, Any]) -> int:
    if flags["at"] is None:
        if flags["backup"]:
            fail("`--backup` only supplies the times for `--at`", BAD_ARGUMENTS)
        return int(flags["rev"])
    if flags["rev"]:
        fail("`--at` and `--rev` cannot be set at the same time, choose one", BAD_ARGUMENTS)
    return revision_at(new_client(table=False), flags["at"], flags["backup"])


def _stream(body: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    for message in new_client(table=False).stream("kv/rangestream", body):
        yield message["range_response"]


def _join(parts: Iterator[dict[str, Any]]) -> dict[str, Any]:
    """Return the response of Range, given those of RangeStream."""
    *earlier, last = parts
    if earlier:
        last["kvs"] = [pair for part in (*earlier, last) for pair in part["kvs"]]
    return last


def _can_paginate(body: Mapping[str, Any]) -> bool:
    """Return whether a request is an unlimited multi-key range in key order."""
    plain = not body["limit"] and not body["count_only"]
    return plain and "range_end" in body and not {"sort_order", "sort_target"} & body.keys()


def pages(call: Callable[[str, Mapping[str, Any]], Any], body: Mapping[str, Any]) -> Iterator[Any]:
    """Yield a range page by page. Every page is read at the revision of the first."""
    request = {**body, "limit": PAGE_KEYS}
    while True:
        response = call("kv/range", request)
        yield response
        if not response.get("more"):
            return
        request["revision"] = request.get("revision") or int(response["header"]["revision"])
        request["key"] = b64(unb64(response["kvs"][-1]["key"]) + b"\0")


def _show_pages(client: Client, body: Mapping[str, Any], values_only: bool) -> None:
    with counting("keys", hidden=sys.stdout.isatty()) as progress:
        for response in pages(client.call, body):
            found = len(response.get("kvs", []))
            progress.advance(found, remaining=int(response.get("count", 0)) - found)
            for line in get_lines(response, values_only):
                click.echo(line)


def get_lines(response: Mapping[str, Any], values_only: bool = False) -> Iterator[bytes]:
    for pair in response.get("kvs", []):
        yield from list(pair_lines(pair))[1 if values_only else 0 :]


def get_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    for pair in response.get("kvs", []):
        yield from pair_fields(pair)
    yield "More", response.get("more", False)
    yield "Count", int(response.get("count", 0))


# del


@click.command("del", cls=Command)
@ARGS
@PREFIX
@FROM_KEY
@PREV_KV
@click.option("--range", "confirmed", is_flag=True, help="delete a range without a 2 s warning")
def delete(**options: Any) -> None:
    """Delete a key or a range: del <key> [range_end]."""
    response = new_client(table=False).call("kv/deleterange", delete_request(**options))
    emit_response("DeleteRangeResponse", response, delete_lines(response), delete_fields(response))


def delete_request(
    *, args: Sequence[str], prefix: bool, from_key: bool, prev_kv: bool, confirmed: bool
) -> dict[str, Any]:
    """Build a delete request. Two keys may have been meant as a list, so warn and pause first."""
    request = {**_range("del", args, prefix, from_key), "prev_kv": prev_kv}
    if len(args) > 1 and not confirmed:
        click.echo(
            f"Warning: Keys between {quoted(args[0])} and {quoted(args[1])} will be deleted."
            " Please interrupt the command within next 2 seconds to cancel."
            " You can provide `--range` flag to avoid the delay.",
            err=True,
        )
        time.sleep(2)
    return request


def delete_lines(response: Mapping[str, Any]) -> Iterator[bytes]:
    yield str(response.get("deleted", 0)).encode()
    for pair in response.get("prev_kvs", []):
        yield from pair_lines(pair)


def delete_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    yield "Deleted", int(response.get("deleted", 0))
    for pair in response.get("prev_kvs", []):
        yield from pair_fields(pair, "Prev")


# compaction


@click.command("compaction", cls=Command)
@ARGS
@click.option("--physical", is_flag=True, help="wait until the old revisions are deleted")
def compaction(args: Sequence[str], physical: bool) -> None:
    """Discard the history before a revision: compaction <revision>."""
    arg = single_arg(args, "compaction command needs 1 argument")
    revision = parse_int(arg, "{}", exit_code=ERROR)
    body = {"revision": revision, "physical": physical}
    new_client(no_deadline=physical).call("kv/compaction", body)
    click.echo(f"compacted revision {revision}")
