"""The commands `put`, `get`, `del` and `compaction`: read and write keys, and delete old history.

Functions such as `put_request` turn the arguments of a command into the body of a request. The
command `txn` uses these functions, too.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import Client, b64, unb64
from esker.ctl.options import (
    BAD_ARGUMENTS,
    BAD_FEATURE,
    ERROR,
    WORDS,
    Command,
    client,
    fail,
    only_word,
    parse_int,
    write_format,
)
from esker.ctl.output import Field, emit_answer, header_fields, pair_fields, shown
from esker.ctl.progress import counting

PAGE = 10_000
"""The number of keys in one request if the user gives no limit for a range. This bounds the
memory of the client and of the member.
"""

PREFIX = click.option("--prefix", is_flag=True, help="keys with this prefix")
FROM_KEY = click.option("--from-key", is_flag=True, help="keys greater than or equal to this one")
PREV_KV = click.option("--prev-kv", is_flag=True, help="also show the pairs before the change")

ORDERS = ("ASCEND", "DESCEND")
TARGETS = {
    "CREATE": "CREATE",
    "KEY": "KEY",
    "MODIFY": "MOD",
    "VALUE": "VALUE",
    "VERSION": "VERSION",
}


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with this prefix. If there is no such end, return
    `\\0`, which means that the range goes on to the last key.
    """
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else b"\0"


def _range(command: str, words: Sequence[str], prefix: bool, from_key: bool) -> dict[str, str]:
    """Return `key` and `range_end` from the arguments of get and del."""
    if prefix and from_key:
        message = "`--prefix` and `--from-key` cannot be set at the same time, choose one"
        fail(message, BAD_ARGUMENTS)
    if not 1 <= len(words) <= 2:
        message = (
            f"{command} command needs one argument as key and an optional argument as range_end"
        )
        fail(message, BAD_ARGUMENTS)
    key, *end = map(os.fsencode, words)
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
@WORDS
@click.option("--lease", default="0", help="lease ID (hexadecimal) to attach to the key")
@PREV_KV
@click.option("--ignore-value", is_flag=True, help="keep the key's value")
@click.option("--ignore-lease", is_flag=True, help="keep the key's lease")
def put(**options: Any) -> None:
    """Write a key: put <key> <value>. Without <value>, the value is read from standard input."""
    body = put_request(**options)
    answer = client(table=False).call("kv/put", body)
    emit_answer("PutResponse", answer, put_lines(answer), put_fields(answer))


def put_request(
    *,
    words: Sequence[str],
    lease: str,
    prev_kv: bool,
    ignore_value: bool,
    ignore_lease: bool,
    stdin: bool = True,
) -> dict[str, Any]:
    """Return the body of a put request. If the value is missing and `stdin` is true, read the
    value from standard input.
    """
    if ignore_value and len(words) > 1:
        fail("put command needs only 1 argument when 'ignore-value' is set", BAD_ARGUMENTS)
    if not 1 <= len(words) <= 2:
        fail("put command needs 1 argument and input from stdin or 2 arguments", BAD_ARGUMENTS)
    body: dict[str, Any] = {"key": b64(os.fsencode(words[0])), "prev_kv": prev_kv}
    body |= {"ignore_value": ignore_value, "ignore_lease": ignore_lease}
    if len(words) == 2:
        body["value"] = b64(os.fsencode(words[1]))
    elif not ignore_value:
        readable = stdin and sys.stdin is not None and not sys.stdin.isatty()
        value = sys.stdin.buffer.read() if readable else b""
        if not value:
            fail("put command needs 1 argument and input from stdin or 2 arguments", BAD_ARGUMENTS)
        body["value"] = b64(value)
    body["lease"] = parse_int(lease, "bad lease ID ({}), expecting ID in Hex", base=16)
    return body


def put_lines(answer: Mapping[str, Any]) -> Iterator[bytes]:
    yield b"OK"
    if "prev_kv" in answer:
        yield from pair_lines(answer["prev_kv"])


def put_fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    if "prev_kv" in answer:
        yield from pair_fields(answer["prev_kv"], "Prev")


def pair_lines(pair: Mapping[str, Any]) -> Iterator[bytes]:
    yield shown(unb64(pair.get("key", "")))
    yield shown(unb64(pair.get("value", "")))


# get


@click.command("get", cls=Command)
@WORDS
@PREFIX
@FROM_KEY
@click.option("--consistency", default="l", help="l: linearizable, s: serializable")
@click.option("--order", default="", help="ASCEND or DESCEND")
@click.option("--sort-by", default="", help="CREATE, KEY, MODIFY, VALUE or VERSION")
@click.option("--limit", default=0, help="largest number of keys to show")
@click.option("--rev", default=0, help="read at this revision")
@click.option("--min-create-rev", default=0, help="only keys created since this revision")
@click.option("--max-create-rev", default=0, help="only keys created up to this revision")
@click.option("--min-mod-rev", default=0, help="only keys changed since this revision")
@click.option("--max-mod-rev", default=0, help="only keys last changed up to this revision")
@click.option("--keys-only", is_flag=True, help="no values")
@click.option("--count-only", is_flag=True, help="only the number of keys")
@click.option("--print-value-only", is_flag=True, help="only values (simple format)")
def get(*, print_value_only: bool, **options: Any) -> None:
    """Read a key or a range: get <key> [range_end]."""
    body = get_request(**options)
    if print_value_only and write_format() != "simple":
        fail("print-value-only is only for `--write-out=simple`", BAD_ARGUMENTS)
    if write_format() == "simple" and _has_pages(body):
        _show_pages(client(), body, print_value_only)
        return
    answer = client(table=False).call("kv/range", body)
    if body["count_only"]:
        simple = iter([answer.get("count", "0")])
    else:
        simple = get_lines(answer, print_value_only)
    emit_answer("RangeResponse", answer, simple, get_fields(answer))


def get_request(
    *, words: Sequence[str], consistency: str, order: str, sort_by: str, **flags: Any
) -> dict[str, Any]:
    """Return the body of a range request. The arguments are the flags of the command `get`."""
    if flags["keys_only"] and flags["count_only"]:
        message = "`--keys-only` and `--count-only` cannot be set at the same time, choose one"
        fail(message, BAD_ARGUMENTS)
    body: dict[str, Any] = _range("get", words, flags["prefix"], flags["from_key"])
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
        "revision": flags["rev"],
        "min_create_revision": flags["min_create_rev"],
        "max_create_revision": flags["max_create_rev"],
        "min_mod_revision": flags["min_mod_rev"],
        "max_mod_revision": flags["max_mod_rev"],
        "keys_only": flags["keys_only"],
        "count_only": flags["count_only"],
    }


def _has_pages(body: Mapping[str, Any]) -> bool:
    """Return whether a range may be read in several requests. It must have no limit, be sorted
    by key, and be able to hold more than one key.
    """
    plain = not body["limit"] and not body["count_only"]
    return plain and "range_end" in body and not {"sort_order", "sort_target"} & body.keys()


def pages(call: Callable[[str, Mapping[str, Any]], Any], body: Mapping[str, Any]) -> Iterator[Any]:
    """Read a whole range with several requests, and yield their answers. All requests read at the
    revision of the first request, so the answers fit together.
    """
    request = {**body, "limit": PAGE}
    while True:
        answer = call("kv/range", request)
        yield answer
        if not answer.get("more"):
            return
        request["revision"] = request.get("revision") or int(answer["header"]["revision"])
        request["key"] = b64(unb64(answer["kvs"][-1]["key"]) + b"\0")


def _show_pages(client: Client, body: Mapping[str, Any], values_only: bool) -> None:
    with counting("keys", hidden=sys.stdout.isatty()) as progress:
        for answer in pages(client.call, body):
            found = len(answer.get("kvs", []))
            progress.advance(found, remaining=int(answer.get("count", 0)) - found)
            for line in get_lines(answer, values_only):
                click.echo(line)


def get_lines(answer: Mapping[str, Any], values_only: bool = False) -> Iterator[bytes]:
    for pair in answer.get("kvs", []):
        yield from list(pair_lines(pair))[1 if values_only else 0 :]


def get_fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    for pair in answer.get("kvs", []):
        yield from pair_fields(pair)
    yield "More", answer.get("more", False)
    yield "Count", int(answer.get("count", 0))


# del


@click.command("del", cls=Command)
@WORDS
@PREFIX
@FROM_KEY
@PREV_KV
@click.option("--range", is_flag=True, expose_value=False, help="accepted, but not needed")
def delete(**options: Any) -> None:
    """Delete a key or a range: del <key> [range_end]."""
    answer = client(table=False).call("kv/deleterange", delete_request(**options))
    emit_answer("DeleteRangeResponse", answer, delete_lines(answer), delete_fields(answer))


def delete_request(
    *, words: Sequence[str], prefix: bool, from_key: bool, prev_kv: bool
) -> dict[str, Any]:
    """Return the body of a delete request."""
    return {**_range("del", words, prefix, from_key), "prev_kv": prev_kv}


def delete_lines(answer: Mapping[str, Any]) -> Iterator[bytes]:
    yield str(answer.get("deleted", 0)).encode()
    for pair in answer.get("prev_kvs", []):
        yield from pair_lines(pair)


def delete_fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    yield "Deleted", int(answer.get("deleted", 0))
    for pair in answer.get("prev_kvs", []):
        yield from pair_fields(pair, "Prev")


# compaction


@click.command("compaction", cls=Command)
@WORDS
@click.option("--physical", is_flag=True, help="return only when the old revisions are gone")
def compaction(words: Sequence[str], physical: bool) -> None:
    """Delete the history before a revision: compaction <revision>."""
    word = only_word(words, "compaction command needs 1 argument")
    revision = parse_int(word, "{}", exit_code=ERROR)
    body = {"revision": revision, "physical": physical}
    client(patient=physical).call("kv/compaction", body)
    click.echo(f"compacted revision {revision}")
