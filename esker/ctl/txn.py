"""`txn`: compare keys and atomically read or change them.

Standard input holds three lists, each ended by a blank line: the comparisons, the success requests
and the failure requests.

    value("color") = "red"
    mod("color") > "0"

    put color "dark red"

    get color
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import click

from esker.ctl import kv
from esker.ctl.client import b64
from esker.ctl.options import ARGS, BAD_INPUT, Command, fail, new_client, require_no_args
from esker.ctl.output import ESCAPES, Field, emit, header_fields, with_numbers

TARGETS = {
    "ver": ("VERSION", "version"),
    "version": ("VERSION", "version"),
    "c": ("CREATE", "create_revision"),
    "create": ("CREATE", "create_revision"),
    "m": ("MOD", "mod_revision"),
    "mod": ("MOD", "mod_revision"),
    "val": ("VALUE", "value"),
    "value": ("VALUE", "value"),
    "lease": ("LEASE", "lease"),
}
RESULTS = {"=": "EQUAL", "!=": "NOT_EQUAL", ">": "GREATER", "<": "LESS"}

_QUOTED = r'"((?:[^"\\]|\\.)*)"'
_COMPARE = re.compile(rf"\s*(\w+)\s*\(\s*{_QUOTED}\s*\)\s*(=|!=|<|>)\s*{_QUOTED}\s*")
_ARGUMENT = re.compile(rf"{_QUOTED}|'([^']*)'|(\S+)")
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|[0-7]{3}|.)", re.DOTALL)
_UNESCAPES = {escape[1:].encode(): char.encode() for char, escape in ESCAPES.items()}


def unquote(text: str) -> bytes:
    """Decode Go's escapes in the contents of a double-quoted string."""

    def unescape(match: re.Match[bytes]) -> bytes:
        escape = match[1]
        if escape[:1] == b"x":
            return bytes([int(escape[1:], 16)])
        if escape[:1] == b"u" and len(escape) > 1:
            return chr(int(escape[1:], 16)).encode("utf-8", "replace")
        if escape.isdigit() and len(escape) == 3:
            return bytes([int(escape, 8) & 0xFF])
        return _UNESCAPES.get(escape, escape)

    return _ESCAPE.sub(unescape, text.encode("utf-8", "surrogateescape"))


def parse_compare(line: str) -> dict[str, Any]:
    """Parse a comparison, such as `mod("a") > "0"`."""
    match = _COMPARE.fullmatch(line)
    if match is None:
        fail(f"malformed comparison: {line}", BAD_INPUT)
    if match[1] not in TARGETS:
        fail(f"malformed comparison: {line} (unknown target {match[1]})", BAD_INPUT)
    target, field = TARGETS[match[1]]
    key, operand = unquote(match[2]), unquote(match[4])
    value: object
    if target == "VALUE":
        value = b64(operand)
    else:
        try:
            value = int(operand, 16 if target == "LEASE" else 10)
        except ValueError:
            fail(f"invalid txn compare request: {line}", BAD_INPUT)
    return {"key": b64(key), "target": target, "result": RESULTS[match[3]], field: value}


_REQUESTS: dict[str, tuple[click.Command, Callable[..., dict[str, Any]], str]] = {
    "put": (kv.put, partial(kv.put_request, stdin=False), "request_put"),
    "get": (kv.get, kv.get_request, "request_range"),
    "del": (kv.delete, kv.delete_request, "request_delete_range"),
}


def parse_request(line: str) -> dict[str, Any]:
    """Parse a get, put or del request, which takes the same flags as the command."""
    args = [_argument(match) for match in _ARGUMENT.finditer(line)]
    if len(args) < 2:
        fail(f"invalid txn compare request: {line}", BAD_INPUT)
    if args[0] not in _REQUESTS:
        fail(f"invalid txn request: {line}", BAD_INPUT)
    name, *args = args
    command, body, field = _REQUESTS[name]
    try:
        ctx = command.make_context(name, args, parent=click.get_current_context())
    except click.UsageError as error:
        fail(f"invalid txn request: {line} ({error.format_message()})", BAD_INPUT)
    with ctx:
        return {field: body(**ctx.params)}


def _argument(match: re.Match[str]) -> str:
    if match[1] is not None:
        return unquote(match[1]).decode("utf-8", "surrogateescape")
    return match[2] if match[2] is not None else match[3]


def _read_section(title: str) -> Iterator[str]:
    """Yield lines up to the next blank one. An early EOF is an error, so that truncated input
    cannot send a partial transaction.
    """
    if title:
        click.echo(title)
    while True:
        line = sys.stdin.readline()
        if not line.endswith("\n"):
            fail("EOF", BAD_INPUT)
        if not line.strip():
            return
        yield line.rstrip("\n")


@click.command("txn", cls=Command)
@ARGS
@click.option("-i", "--interactive", is_flag=True, help="print a prompt for each list")
def txn(args: Sequence[str], interactive: bool) -> None:
    """Compare keys and atomically read or change them.

    Reads three lists from standard input, each ended by a blank line: the comparisons, the success
    requests and the failure requests.
    """
    require_no_args(args, "txn command does not accept argument")
    client = new_client(table=False)
    titles = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")
    compares, success, failure = titles if interactive else ("", "", "")
    body = {
        "compare": [parse_compare(line) for line in _read_section(compares)],
        "success": [parse_request(line) for line in _read_section(success)],
        "failure": [parse_request(line) for line in _read_section(failure)],
    }
    response = client.call("kv/txn", body)
    emit(
        simple=txn_lines(response),
        json=lambda: _as_etcdctl(with_numbers(response)),
        fields=txn_fields(response),
        protobuf=("TxnResponse", response),
    )


def _as_etcdctl(response: Mapping[str, Any]) -> dict[str, Any]:
    """Wrap each of a transaction's responses in a `Response` object, as etcdctl does."""
    if "responses" not in response:
        return dict(response)
    return {**response, "responses": [{"Response": item} for item in response["responses"]]}


def txn_lines(response: Mapping[str, Any]) -> Iterator[bytes]:
    yield b"SUCCESS" if response.get("succeeded") else b"FAILURE"
    for item in response.get("responses", []):
        yield b""
        for name, result in item.items():
            match name:
                case "response_put":
                    yield from kv.put_lines(result)
                case "response_range":
                    yield from kv.get_lines(result)
                case "response_delete_range":
                    yield from kv.delete_lines(result)


def txn_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    yield "Succeeded", response.get("succeeded", False)
    for item in response.get("responses", []):
        for name, result in item.items():
            match name:
                case "response_put":
                    yield from kv.put_fields(result)
                case "response_range":
                    yield from kv.get_fields(result)
                case "response_delete_range":
                    yield from kv.delete_fields(result)
