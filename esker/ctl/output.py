"""Prints results in the output formats.

A command passes its result to `emit`, which prints it in the format that the user has chosen:

- `simple`: the lines that each command defines, with raw bytes.
- `json`: the answer of the server, with 64-bit numbers as numbers, as etcdctl prints it.
- `fields`: lines of the form `"Name" : value`, with one group for each message.
- `table`: a table with ASCII lines.
- `protobuf`: the answer of the server as a message of etcd's gRPC API.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from json import dumps
from typing import Any

import click

from esker.ctl.client import unb64
from esker.ctl.options import BAD_FEATURE, fail, setting, write_format


class Bare(str):
    """A text that the format `fields` prints without quotes."""


Field = tuple[str, object]
"""The name and the value of a line in the format `fields`. If the value is None, the line is
empty.
"""

BLANK: Field = ("", None)


def emit(
    *,
    simple: Iterable[bytes | str],
    json: Callable[[], object],
    fields: Iterable[Field],
    table: tuple[Sequence[str], Iterable[Sequence[object]]] | None = None,
    protobuf: tuple[str, Mapping[str, Any]] | None = None,
) -> None:
    """Print a result to stdout in the selected format. Without `table` or `protobuf`, the result
    cannot be shown in this format.

    Pass the lines of a large result as generators, so that only the selected format is computed.
    `json` is a function for the same reason. `table` has the titles and the rows. `protobuf` is the
    name of a message and its fields, as the server answers them in JSON.
    """
    match write_format():
        case "json":
            click.echo(dumps(json(), separators=(",", ":"), ensure_ascii=False))
        case "fields":
            for line in field_lines(fields):
                click.echo(line)
        case "table":
            if table is None:
                fail("table not supported as output format", BAD_FEATURE)
            click.echo(drawn(*table))
        case "protobuf":
            if protobuf is None:
                fail("protobuf not supported as output format", BAD_FEATURE)
            # Importing the definitions of all messages takes longer than most commands.
            from esker.ctl.protobuf import encoded

            click.echo(encoded(*protobuf), nl=False)
        case _:
            for row in simple:
                click.echo(row)


# Bytes and numbers


def shown(data: bytes) -> bytes:
    """Return a key or a value for simple output: unchanged, or as `\\x..` with --hex."""
    if not setting("hex", False):
        return data
    return "".join(f"\\x{byte:02x}" for byte in data).encode()


ESCAPES = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
    '"': '\\"',
    "\\": "\\\\",
}


def quoted(data: bytes | str) -> str:
    """Quote text as Go does: printable characters stay, others become escapes."""
    text = data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")
    return '"' + "".join(ESCAPES.get(mark) or _visible(mark) for mark in text) + '"'


def _visible(mark: str) -> str:
    number = ord(mark)
    # This byte is not valid UTF-8, and `surrogateescape` has mapped it to this code.
    if 0xDC80 <= number <= 0xDCFF:
        return f"\\x{number - 0xDC00:02x}"
    if mark.isprintable():
        return mark
    if number < 0x80:
        return f"\\x{number:02x}"
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


def human_seconds(seconds: float) -> str:
    """Return a duration in Go's form, exact to the microsecond."""
    if seconds < 1e-3:
        return f"{round(seconds * 1e6)}µs"
    if seconds < 1:
        return f"{seconds * 1e3:.6g}ms"
    return f"{seconds:.9g}s"


# JSON

_NUMBER_NAMES = """
    cluster_id member_id revision raft_term create_revision mod_revision version lease count deleted
    ID memberID leader raftIndex raftTerm raftAppliedIndex dbSize dbSizeInUse dbSizeQuota
    compact_revision hash_revision remaining_bytes authRevision quota
"""
_NUMBERS = frozenset(_NUMBER_NAMES.split())
_ENUMS = {
    "alarm": {"NONE": 0, "NOSPACE": 1, "CORRUPT": 2},
    "permType": {"READ": 0, "WRITE": 1, "READWRITE": 2},
}
_WHOLE = re.compile(r"-?\d+")


def numbered(answer: Any) -> Any:
    """Return an answer with numbers in place of texts. In the JSON of the server, 64-bit numbers
    and enums are texts.
    """
    if isinstance(answer, list):
        return [numbered(item) for item in answer]
    if not isinstance(answer, dict):
        return answer
    return {name: _number(name, value) for name, value in answer.items()}


def _number(name: str, value: Any) -> Any:
    if name in _NUMBERS and isinstance(value, str) and _WHOLE.fullmatch(value):
        return int(value)
    if name in _ENUMS and isinstance(value, str):
        return _ENUMS[name].get(value, value)
    return numbered(value)


# Fields


def field_lines(fields: Iterable[Field]) -> Iterator[str]:
    for name, value in fields:
        match value:
            case None:
                yield ""
            case bool():
                yield f'"{name}" : {str(value).lower()}'
            case Bare():
                yield f'"{name}" : {value}'
            case str() | bytes():
                yield f'"{name}" : {quoted(value)}'
            case list():
                yield f'"{name}" : [{" ".join(quoted(item) for item in value)}]'
            case _:
                yield f'"{name}" : {value}'


def header_fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    header = answer.get("header", {})
    yield "ClusterID", int(header.get("cluster_id", 0))
    yield "MemberID", int(header.get("member_id", 0))
    yield "Revision", int(header.get("revision", 0))
    yield "RaftTerm", int(header.get("raft_term", 0))


def emit_answer(
    message: str, answer: Mapping[str, Any], simple: Iterable[bytes | str], fields: Iterable[Field]
) -> None:
    """Print an answer of the server in the selected format. `message` is the name of its message.
    `simple` and `fields` are the output in the formats of these names.
    """
    emit(simple=simple, json=lambda: numbered(answer), fields=fields, protobuf=(message, answer))


def pair_fields(pair: Mapping[str, Any], prefix: str = "") -> Iterator[Field]:
    yield f"{prefix}Key", unb64(pair.get("key", ""))
    yield f"{prefix}CreateRevision", int(pair.get("create_revision", 0))
    yield f"{prefix}ModRevision", int(pair.get("mod_revision", 0))
    yield f"{prefix}Version", int(pair.get("version", 0))
    yield f"{prefix}Value", unb64(pair.get("value", ""))
    yield f"{prefix}Lease", int(pair.get("lease", 0))


# Tables


def drawn(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a table with ASCII lines. Titles are centred, and cells are aligned on the right."""
    cells = [[_cell(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(header, *cells, strict=True)]
    rule = "+" + "+".join("-" * (width + 2) for width in widths) + "+"
    titles = (_centred(title, width) for title, width in zip(header, widths, strict=True))
    lines = [
        "| " + " | ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)) + " |"
        for row in cells
    ]
    return "\n".join([rule, f"| {' | '.join(titles)} |", rule, *lines, *([rule] if lines else [])])


def _centred(title: str, width: int) -> str:
    return (" " * ((width - len(title)) // 2) + title).ljust(width)


def _cell(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
