"""The input of `eskerctl txn`.

Standard input holds three lists, each ended by a blank line: the comparisons, the success requests
and the failure requests.

    value("color") = "red"
    mod("color") > "0"

    put color "dark red"

    get color
"""

from __future__ import annotations

import operator
import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

import click

from esker.client import op
from esker.ctl.options import BAD_INPUT, fail
from esker.objects.quoting import ESCAPES
from esker.protocol.messages import Compare

_TARGETS: dict[str, Callable[[bytes], op.Attribute[Any]]] = {
    **dict.fromkeys(("ver", "version"), op.version),
    **dict.fromkeys(("c", "create"), op.create_revision),
    **dict.fromkeys(("m", "mod"), op.mod_revision),
    **dict.fromkeys(("val", "value"), op.value),
    "lease": op.lease,
}
_OPERATORS: dict[str, Callable[[Any, Any], Any]] = {
    "=": operator.eq,
    "!=": operator.ne,
    ">": operator.gt,
    "<": operator.lt,
}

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


def parse_compare(line: str) -> Compare:
    """Parse a comparison, such as `mod("a") > "0"`."""
    match = _COMPARE.fullmatch(line)
    if match is None:
        fail(f"malformed comparison: {line}", BAD_INPUT)
    if match[1] not in _TARGETS:
        fail(f"malformed comparison: {line} (unknown target {match[1]})", BAD_INPUT)
    target, operand = _TARGETS[match[1]], unquote(match[4])
    try:
        value = operand if target is op.value else int(operand, 16 if target is op.lease else 10)
    except ValueError:
        fail(f"invalid txn compare request: {line}", BAD_INPUT)
    compare: Compare = _OPERATORS[match[3]](target(unquote(match[2])), value)
    return compare


def split_arguments(line: str) -> list[str]:
    return [_argument(match) for match in _ARGUMENT.finditer(line)]


def _argument(match: re.Match[str]) -> str:
    if match[1] is not None:
        return unquote(match[1]).decode("utf-8", "surrogateescape")
    return match[2] if match[2] is not None else match[3]


def read_section(title: str) -> Iterator[str]:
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
