"""Output formats. A command passes its result to `emit`, which prints it in the selected one.

- `simple`: command-specific lines, with raw bytes.
- `json`: the response, with 64-bit integers as JSON numbers, as in etcdctl.
- `fields`: `"Name" : value` lines, one group per message.
- `table`: a table with box-drawing characters.
- `protobuf`: the response, encoded as in etcd's gRPC API.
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
    """A string that the `fields` format prints without quotes."""


Field = tuple[str, object]
"""One line of the `fields` format. A value of None prints a blank line."""

BLANK: Field = ("", None)


def emit(
    *,
    simple: Iterable[bytes | str],
    json: Callable[[], object],
    fields: Iterable[Field],
    table: tuple[Sequence[str], Iterable[Sequence[object]]] | None = None,
    protobuf: tuple[str, Mapping[str, Any]] | None = None,
) -> None:
    """Print a result in the selected format. Omit `table` or `protobuf` if unsupported.

    Pass large results as generators so that only the selected format is computed; `json` is a
    function for the same reason. `table` is (titles, rows). `protobuf` is (message name, JSON
    response).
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
            click.echo(render_table(*table))
        case "protobuf":
            if protobuf is None:
                fail("protobuf not supported as output format", BAD_FEATURE)
            # Imported lazily: loading the message definitions takes longer than most commands.
            from esker.ctl.protobuf import encoded

            click.echo(encoded(*protobuf), nl=False)
        case _:
            for row in simple:
                click.echo(row)


# Bytes and numbers


def display_bytes(data: bytes) -> bytes:
    """Return a key or value for simple output: raw, or as `\\x..` escapes with --hex."""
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
    """Quote a string as Go does, escaping unprintable characters."""
    text = data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")
    return '"' + "".join(ESCAPES.get(char) or _escape_unprintable(char) for char in text) + '"'


def _escape_unprintable(char: str) -> str:
    number = ord(char)
    # `surrogateescape` maps bytes that are not valid UTF-8 to this range.
    if 0xDC80 <= number <= 0xDCFF:
        return f"\\x{number - 0xDC00:02x}"
    if char.isprintable():
        return char
    if number < 0x80:
        return f"\\x{number:02x}"
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


def human_seconds(seconds: float) -> str:
    """Format a duration as Go does, with microsecond precision."""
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
    max_bytes max_keys used_bytes used_keys
"""
_NUMBERS = frozenset(_NUMBER_NAMES.split())
_ENUMS = {
    "alarm": {"NONE": 0, "NOSPACE": 1, "CORRUPT": 2},
    "permType": {"READ": 0, "WRITE": 1, "READWRITE": 2},
}
_INTEGER = re.compile(r"-?\d+")


def with_numbers(response: Any) -> Any:
    """Convert a response's 64-bit integers and enums, which JSON carries as strings, to numbers."""
    if isinstance(response, list):
        return [with_numbers(item) for item in response]
    if not isinstance(response, dict):
        return response
    return {name: _number(name, value) for name, value in response.items()}


def _number(name: str, value: Any) -> Any:
    if name in _NUMBERS and isinstance(value, str) and _INTEGER.fullmatch(value):
        return int(value)
    if name in _ENUMS and isinstance(value, str):
        return _ENUMS[name].get(value, value)
    return with_numbers(value)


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


def display_id(number: int | str, digits: int = 0) -> Bare:
    """Return an ID for the `fields` format: decimal, or with --hex padded to `digits`."""
    return Bare(f"{int(number):0{digits}x}" if setting("hex", False) else number)


def header_fields(response: Mapping[str, Any]) -> Iterator[Field]:
    header = response.get("header", {})
    yield "ClusterID", display_id(header.get("cluster_id", 0))
    yield "MemberID", display_id(header.get("member_id", 0))
    if revision := int(header.get("revision", 0)):
        yield "Revision", revision
    yield "RaftTerm", int(header.get("raft_term", 0))


def emit_response(
    message: str,
    response: Mapping[str, Any],
    simple: Iterable[bytes | str],
    fields: Iterable[Field],
) -> None:
    """Print a response in the selected format. `message` is its protobuf message name."""
    emit(
        simple=simple,
        json=lambda: with_numbers(response),
        fields=fields,
        protobuf=(message, response),
    )


def pair_fields(pair: Mapping[str, Any], prefix: str = "") -> Iterator[Field]:
    yield f"{prefix}Key", unb64(pair.get("key", ""))
    yield f"{prefix}CreateRevision", int(pair.get("create_revision", 0))
    yield f"{prefix}ModRevision", int(pair.get("mod_revision", 0))
    yield f"{prefix}Version", int(pair.get("version", 0))
    yield f"{prefix}Value", unb64(pair.get("value", ""))
    yield f"{prefix}Lease", display_id(pair.get("lease", 0), 16)


# Tables


def render_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Render a table with centered titles and right-aligned cells."""
    cells = [[_cell(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(header, *cells, strict=True)]
    rules = ["─" * (width + 2) for width in widths]
    titles = (_centered(title, width) for title, width in zip(header, widths, strict=True))
    lines = [f"┌{'┬'.join(rules)}┐", f"│ {' │ '.join(titles)} │"]
    if cells:
        lines.append(f"├{'┼'.join(rules)}┤")
    lines += [f"│ {' │ '.join(map(str.rjust, row, widths))} │" for row in cells]
    return "\n".join([*lines, f"└{'┴'.join(rules)}┘"])


def _centered(title: str, width: int) -> str:
    return (" " * ((width - len(title)) // 2) + title).ljust(width)


def _cell(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
