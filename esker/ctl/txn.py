"""The command `txn`: compares keys, and reads or changes keys in the same step.

It reads three lists from standard input: the comparisons, the requests for success, and the
requests for failure. An empty line ends each list:

    value("color") = "red" mod("color") > "0"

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
from esker.ctl.options import BAD_INPUT, WORDS, Command, client, fail, no_words
from esker.ctl.output import ESCAPES, Field, emit, header_fields, numbered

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
_WORD = re.compile(rf"{_QUOTED}|'([^']*)'|(\S+)")
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|[0-7]{3}|.)", re.DOTALL)
_LETTERS = {escape[1:].encode(): mark.encode() for mark, escape in ESCAPES.items()}


def unquoted(text: str) -> bytes:
    """Return the bytes of a double-quoted word with Go's escapes. `text` is the word without its
    quotes.
    """

    def plain(match: re.Match[bytes]) -> bytes:
        escape = match[1]
        if escape[:1] == b"x":
            return bytes([int(escape[1:], 16)])
        if escape[:1] == b"u" and len(escape) > 1:
            return chr(int(escape[1:], 16)).encode("utf-8", "replace")
        if escape.isdigit() and len(escape) == 3:
            return bytes([int(escape, 8) & 0xFF])
        return _LETTERS.get(escape, escape)

    return _ESCAPE.sub(plain, text.encode("utf-8", "surrogateescape"))


def parse_compare(line: str) -> dict[str, Any]:
    """Parse a comparison, such as `mod("a") > "0"`."""
    match = _COMPARE.fullmatch(line)
    if match is None:
        fail(f"malformed comparison: {line}", BAD_INPUT)
    if match[1] not in TARGETS:
        fail(f"malformed comparison: {line} (unknown target {match[1]})", BAD_INPUT)
    target, member = TARGETS[match[1]]
    key, operand = unquoted(match[2]), unquoted(match[4])
    value: object
    if target == "VALUE":
        value = b64(operand)
    else:
        try:
            value = int(operand, 16 if target == "LEASE" else 10)
        except ValueError:
            fail(f"invalid txn compare request: {line}", BAD_INPUT)
    return {"key": b64(key), "target": target, "result": RESULTS[match[3]], member: value}


_REQUESTS: dict[str, tuple[click.Command, Callable[..., dict[str, Any]], str]] = {
    "put": (kv.put, partial(kv.put_request, stdin=False), "request_put"),
    "get": (kv.get, kv.get_request, "request_range"),
    "del": (kv.delete, kv.delete_request, "request_delete_range"),
}


def parse_request(line: str) -> dict[str, Any]:
    """Parse a request: get, put or del, with the flags of the command of this name."""
    words = [_argument(match) for match in _WORD.finditer(line)]
    if len(words) < 2:
        fail(f"invalid txn compare request: {line}", BAD_INPUT)
    if words[0] not in _REQUESTS:
        fail(f"invalid txn request: {line}", BAD_INPUT)
    name, *words = words
    command, body, member = _REQUESTS[name]
    try:
        ctx = command.make_context(name, words, parent=click.get_current_context())
    except click.UsageError as error:
        fail(f"invalid txn request: {line} ({error.format_message()})", BAD_INPUT)
    with ctx:
        return {member: body(**ctx.params)}


def _argument(match: re.Match[str]) -> str:
    if match[1] is not None:
        return unquoted(match[1]).decode("utf-8", "surrogateescape")
    return match[2] if match[2] is not None else match[3]


def _section(title: str) -> Iterator[str]:
    """Yield the lines of one list, which ends with an empty line. If the input ends before that,
    the command fails. Otherwise it might send a transaction in which requests are missing.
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
@WORDS
@click.option("-i", "--interactive", is_flag=True, help="print a prompt for each list")
def txn(words: Sequence[str], interactive: bool) -> None:
    """Compare keys, and read or change keys in the same step.

    The command reads three lists from standard input: the comparisons, the requests for success,
    and the requests for failure. An empty line ends each list.
    """
    no_words(words, "txn command does not accept argument")
    caller = client(table=False)
    titles = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")
    compares, success, failure = titles if interactive else ("", "", "")
    body = {
        "compare": [parse_compare(line) for line in _section(compares)],
        "success": [parse_request(line) for line in _section(success)],
        "failure": [parse_request(line) for line in _section(failure)],
    }
    answer = caller.call("kv/txn", body)
    emit(
        simple=txn_lines(answer),
        json=lambda: _as_etcdctl(numbered(answer)),
        fields=txn_fields(answer),
        protobuf=("TxnResponse", answer),
    )


def _as_etcdctl(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Wrap each response of a transaction in an object `Response`, as etcdctl does."""
    if "responses" not in answer:
        return dict(answer)
    return {**answer, "responses": [{"Response": item} for item in answer["responses"]]}


def txn_lines(answer: Mapping[str, Any]) -> Iterator[bytes]:
    yield b"SUCCESS" if answer.get("succeeded") else b"FAILURE"
    for item in answer.get("responses", []):
        yield b""
        for name, response in item.items():
            match name:
                case "response_put":
                    yield from kv.put_lines(response)
                case "response_range":
                    yield from kv.get_lines(response)
                case "response_delete_range":
                    yield from kv.delete_lines(response)


def txn_fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    yield "Succeeded", answer.get("succeeded", False)
    for item in answer.get("responses", []):
        for name, response in item.items():
            match name:
                case "response_put":
                    yield from kv.put_fields(response)
                case "response_range":
                    yield from kv.get_fields(response)
                case "response_delete_range":
                    yield from kv.delete_fields(response)
