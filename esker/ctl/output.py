"""Output formats. A command passes its result to `emit`, which prints it in the selected one.

- `simple`: command-specific lines, with raw bytes.
- `json`: the response, with 64-bit integers as JSON numbers, as in etcdctl.
- `fields`: `"Name" : value` lines, one group per message.
- `table`: a table with box-drawing characters.
- `protobuf`: the response, encoded as in etcd's gRPC API.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import click
import msgspec
from msgspec.structs import asdict

from esker.client import KeyValue
from esker.ctl.options import BAD_FEATURE, fail, setting, write_format
from esker.objects.quoting import quoted
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.codec.dicts import Convert, DictConverters
from esker.protocol.codec.protobuf import writer
from esker.protocol.fields import FieldKind
from esker.protocol.messages import Response, ResponseHeader, RevisionResponse


class Bare(str):
    """A string that the `fields` format prints without quotes."""


Field = tuple[str, object]
"""One line of the `fields` format. A value of None prints a blank line."""

BLANK: Field = ("", None)
_LINES_PER_WRITE = 1000


def emit(
    *,
    simple: Iterable[bytes | str],
    json: Callable[[], object],
    fields: Iterable[Field],
    table: tuple[Sequence[str], Iterable[Sequence[object]]] | None = None,
    protobuf: object = None,
) -> None:
    """Print a result in the selected format. Omit `table` or `protobuf` if unsupported.

    Pass large results as generators so that only the selected format is computed; `json` is a
    function for the same reason. `table` is (titles, rows). `protobuf` is a message.
    """
    match write_format():
        case "json":
            from json import dumps

            click.echo(dumps(json(), separators=(",", ":"), ensure_ascii=False))
        case "fields":
            lines = field_lines(fields)
            while batch := list(islice(lines, _LINES_PER_WRITE)):
                click.echo("\n".join(batch))
        case "table":
            if table is None:
                fail("table not supported as output format", BAD_FEATURE)
            click.echo(render_table(*table))
        case "protobuf":
            if protobuf is None:
                fail("protobuf not supported as output format", BAD_FEATURE)
            click.echo(_as_protobuf(protobuf), nl=False)
        case _:
            for row in simple:
                click.echo(row)


def display_lines(items: Iterable[bytes]) -> bytes:
    """Return keys and values for simple output, one per line: raw, or as `\\x..` with --hex."""
    if setting("hex", False):
        items = (
            f"\\x{each.hex(' ')}".replace(" ", "\\x").encode() if each else b"" for each in items
        )
    return b"\n".join(items)


def human_seconds(seconds: float) -> str:
    """Format a duration as Go does, with microsecond precision."""
    if seconds < 1e-3:
        return f"{round(seconds * 1e6)}µs"
    if seconds < 1:
        return f"{seconds * 1e3:.6g}ms"
    return f"{seconds:.9g}s"


def b64(data: bytes) -> str:
    return b64encode(data).decode()


_JSON_SCALARS: dict[FieldKind, Convert] = {
    FieldKind.BYTES: b64,
    FieldKind.JSON: msgspec.json.decode,
}
_json_dicts = DictConverters(lambda field: _JSON_SCALARS.get(field.kind))


def as_json(message: object) -> dict[str, Any]:
    """Return a message as etcdctl prints it: bytes in base64, and enums as numbers."""
    header = _json_dicts.get(ResponseHeader)(_header_of(message))
    return _json_dicts.get(type(message))(message, header or None)


def _as_protobuf(message: object) -> bytes:
    head, header = b"", _header_of(message)
    if header != ResponseHeader():
        head = protobuf_class(RevisionResponse)(header=asdict(header)).SerializeToString()
    return head + writer(type(message))(message)


def _header_of(message: object) -> ResponseHeader:
    """Return an empty header if there is none, as in the alarms of etcd 3.4."""
    return message.header if isinstance(message, Response) else ResponseHeader()


def field_lines(fields: Iterable[Field]) -> Iterator[str]:
    for name, value in fields:
        match value:
            case None:
                yield ""
            case bool():
                yield f'"{name}" : {str(value).lower()}'
            case str() | bytes() if not isinstance(value, Bare):
                yield f'"{name}" : {quoted(value)}'
            case _:
                yield f'"{name}" : {value}'


def display_id(number: int, digits: int = 0) -> Bare:
    """Return an ID for the `fields` format: decimal, or with --hex padded to `digits`."""
    return Bare(f"{number:0{digits}x}" if setting("hex", False) else number)


def header_fields(response: object) -> Iterator[Field]:
    header = _header_of(response)
    yield "ClusterID", display_id(header.cluster_id)
    yield "MemberID", display_id(header.member_id)
    if header.revision:
        yield "Revision", header.revision
    yield "RaftTerm", header.raft_term


def emit_response(
    response: object, simple: Iterable[bytes | str], fields: Iterable[Field] = ()
) -> None:
    """Print a response in the selected format. `fields` follow those of its header."""
    emit(
        simple=simple,
        json=lambda: as_json(response),
        fields=chain(header_fields(response), fields),
        protobuf=response,
    )


def pair_fields(pair: KeyValue, prefix: str = "") -> Iterator[Field]:
    yield f"{prefix}Key", pair.key
    yield f"{prefix}CreateRevision", pair.create_revision
    yield f"{prefix}ModRevision", pair.mod_revision
    yield f"{prefix}Version", pair.version
    yield f"{prefix}Value", pair.value
    yield f"{prefix}Lease", display_id(pair.lease, 16)


def render_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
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
