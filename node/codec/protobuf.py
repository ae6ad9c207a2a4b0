"""Functions that read and write protobuf, derived from the definitions in `node.api.messages`.

For each message, this module generates a function that reads it and a function that writes it, both
from the table of fields (`node.api.fields`). Such a function is faster than a loop over that
table. The function that reads a `LeaseTimeToLiveRequest`, for example, is

    def read_LeaseTimeToLiveRequest(data, at, end, fields, ID=0, keys=False):
        for _ in fields:
            if at >= end: break
            tag = data[at]; v = data[at + 1]; at += 2
            if tag | v > 127: tag, v, at = read_field(data, at - 2, fields)
            if tag == 8: ID = v if v < 2**63 else v - 2**64
            elif tag == 16: keys = v != 0
            elif tag >> 3 in [1, 2]: raise Malformed
            else: at += unknown_bytes(tag, v, fields)
        else: raise Malformed
        if at != end: raise Malformed
        return LeaseTimeToLiveRequest(ID, keys)

A field begins with two numbers, and usually each of them takes one byte. The first is the tag: the
number of the field and its wire type, which says how the value is stored. The second, `v`, is the
value itself or its length.

Like etcd, such a function skips unknown fields, but refuses a field with the wrong wire type. If a
request has several values for a field or for a oneof, the last value is used. A oneof is a group of
fields of which at most one may be present.

`fields` is one iterator for a whole request. It ends after `FIELDS_MAX` fields, so that a request
of a million empty fields cannot keep the member busy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from esker.node.api.fields import Field, FieldKind, fields_of
from esker.node.api.messages import TxnResponse
from esker.node.api.status import MalformedMessage

FIELDS_MAX = 50_000
"""The largest number of fields in a request, with the fields of its inner messages. Reading so
many fields takes up to 50 ms. A long number, such as the id of a lease, takes longer and counts as
up to three more fields. A transaction of 5,000 to 8,000 puts reaches this limit.
"""
FIELDS_PER_TXN_OP = 50
"""The limit grows with `--max-txn-ops`: this covers a compare and an operation in each branch."""
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
"""The wire types. The lowest three bits of a tag are the wire type."""

MALFORMED = "unexpected EOF"
"""etcd's text for every message that is not valid protobuf."""


def read_varint(data: bytes, at: int, fields: Iterator[int]) -> tuple[int, int]:
    """Return the number that begins at `at`, and the position after it. The number has 64 bits
    and no sign. Every third byte of it, from the second on, uses up one item of `fields`.
    """
    value = shift = 0
    while True:
        byte = data[at]
        at += 1
        value |= (byte & 127) << shift
        if byte < 128:
            return value & (2**64 - 1), at
        if shift % 21 == 0:
            next(fields, None)
        shift += 7
        if shift > 63:
            raise MalformedMessage(MALFORMED)


def _varint(value: int) -> bytes:
    value &= 2**64 - 1
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


class _Varints(dict[int, bytes]):
    """The encodings of recent numbers. Responses repeat the same lengths and revisions, and a
    lookup is several times faster than a call.
    """

    def __missing__(self, value: int) -> bytes:
        if len(self) >= _VARINTS_MAX:
            self.clear()
        self[value] = encoded = _varint(value)
        return encoded


_VARINTS_MAX = 1 << 14
write_varint = _Varints().__getitem__


def read_field(data: bytes, at: int, fields: Iterator[int]) -> tuple[int, int, int]:
    """Return the tag at `at`, the number after it, and the position after both. If the value has a
    fixed size instead, its first byte counts as that number.
    """
    tag = data[at]
    # Both wire types with a fixed size are odd.
    if tag < 128 and not tag & 1 and data[at + 1] > 127 and (high := data[at + 2]) < 128:
        # The number has two bytes. That is the length of a value from 128 bytes to 16 KiB.
        return tag, data[at + 1] & 127 | high << 7, at + 3
    tag, at = read_varint(data, at, fields)
    if tag & 7 in (_FIXED64, _FIXED32):
        return tag, data[at], at + 1
    return tag, *read_varint(data, at, fields)


def unknown_bytes(tag: int, number: int, fields: Iterator[int]) -> int:
    """Return how many bytes of an unknown field follow its tag and its number (`read_field`). Such
    a field takes longer than others, so it uses up one more item of `fields`.
    """
    next(fields, None)
    size = {_VARINT: 0, _FIXED64: 7, _BYTES: number, _FIXED32: 3}.get(tag & 7)
    if size is None or tag >> 3 == 0:
        raise MalformedMessage(MALFORMED)
    return size


_SCOPE: dict[str, Any] = {
    "MALFORMED": MALFORMED,
    "Malformed": MalformedMessage,
    "read_field": read_field,
    "read_varint": read_varint,
    "unknown_bytes": unknown_bytes,
    "varint": write_varint,
}
"""The names that the generated functions use: other generated functions, messages, and the
functions above.
"""


def _tag(field: Field, wire_type: int) -> int:
    return field.number << 3 | wire_type


def _length_delimited(field: Field) -> bool:
    return field.kind in (
        FieldKind.BYTES,
        FieldKind.STRING,
        FieldKind.JSON,
        FieldKind.MESSAGE,
        FieldKind.CHOICE,
        FieldKind.HEADER,
    )


# -- reading


def _define_reader(message: Any) -> None:
    name = message.__name__
    _SCOPE["read_" + name] = None  # Reserve the name, because a message may contain itself.
    _SCOPE[name] = message
    fields, empty = fields_of(message), message()
    # The defaults are parameters, because the interpreter sets these without running any code.
    single = [field.name for field in fields if not field.repeated]
    defaults = ", ".join(f"{each}={getattr(empty, each)!r}" for each in single)
    lines = [f"def read_{name}(data, at, end, fields, {defaults}):"]
    lines += [f"    {field.name} = []" for field in fields if field.repeated]
    lines += [
        "    for _ in fields:",
        "        if at >= end: break",
        "        tag = data[at]; v = data[at + 1]; at += 2",
        "        if tag | v > 127: tag, v, at = read_field(data, at - 2, fields)",
    ]
    word = "if"
    for field in fields:
        others = [each for each in fields if field.oneof and each.oneof and each is not field]
        cleared = [f"{each.name} = {getattr(empty, each.name)!r}" for each in others]
        for tag, steps in _read(field):
            lines.append(f"        {word} tag == {tag}:")
            lines += [f"            {step}" for step in (*steps, *cleared)]
            word = "elif"
    numbers = [field.number for field in fields]
    lines += [
        f"        {word} tag >> 3 in {numbers}: raise Malformed(MALFORMED)",
        "        else: at += unknown_bytes(tag, v, fields)",
        "    else: raise Malformed(MALFORMED)",
        "    if at != end: raise Malformed(MALFORMED)",
        f"    return {name}({', '.join(field.name for field in fields)})",
    ]
    exec("\n".join(lines), _SCOPE)


def _read(field: Field) -> Iterator[tuple[int, list[str]]]:
    """Yield each tag of a field, with the lines of source that store its value. These lines begin
    with the number after the tag in `v`, and the position after that number in `at`.
    """
    value = _value(field)
    store = f"{field.name}.append({value})" if field.repeated else f"{field.name} = {value}"
    yield _tag(field, _BYTES if _length_delimited(field) else _VARINT), [store]
    if field.repeated and not _length_delimited(field):
        # A list of numbers may also be packed: one tag, a length, and all numbers.
        loop = ["stop = at + v", "for _ in fields:", "    if at >= stop: break"]
        yield (
            _tag(field, _BYTES),
            [*loop, "    v, at = read_varint(data, at, fields)", f"    {store}"],
        )


def _value(field: Field) -> str:
    """Return the source of the expression that reads one value of a field."""
    match field.kind:
        case FieldKind.BOOL:
            return "v != 0"
        case FieldKind.UINT32:
            return "v & 0xffffffff"
        case FieldKind.UINT64:
            return "v"
        case FieldKind.STRING:
            # etcd allows any bytes in a text. A byte that is not UTF-8 is escaped, so two names or
            # passwords that differ only in such bytes remain different.
            return "data[at:(at := at + v)].decode('utf-8', 'backslashreplace')"
        case FieldKind.MESSAGE:
            reader(field.of)
            return f"read_{field.of.__name__}(data, at, at := at + v, fields)"
        case _ if _length_delimited(field):
            return "data[at:(at := at + v)]"
    return "v if v < 2**63 else v - 2**64"


def reader(message: type, fields_max: int = FIELDS_MAX) -> Callable[[bytes], Any]:
    """Return the function that reads a message of this type. The function raises
    MalformedMessage if the message is invalid.
    """
    name = "read_" + message.__name__
    if name not in _SCOPE:
        _define_reader(message)
    fields = range(fields_max)

    def read(data: bytes) -> Any:
        try:
            return _SCOPE[name](data, 0, len(data), iter(fields))
        except (IndexError, RecursionError):
            raise MalformedMessage(MALFORMED) from None

    return read


# -- writing


def writer(message: type) -> Callable[..., bytes]:
    """Return the function that writes a message of this type. For a response with a header, the
    function takes the encoded header as its second argument.
    """
    name = "write_" + message.__name__
    if name not in _SCOPE:
        _define_writer(message)
    return _SCOPE[name]  # type: ignore[no-any-return]


def _define_writer(message: Any) -> None:
    name = message.__name__
    _SCOPE["write_" + name] = None  # Reserve the name, because a message may contain itself.
    fields = sorted(fields_of(message), key=lambda field: field.number)
    header = ", header" if any(field.kind is FieldKind.HEADER for field in fields) else ""
    lines = [f"def write_{name}(m{header}):", "    parts = []"]
    lines += [f"    {_write(field)}" for field in fields]
    exec("\n".join([*lines, "    return b''.join(parts)"]), _SCOPE)


def _write(field: Field) -> str:
    """Return the line of source that adds one field of the message `m` to the list `parts`. A field
    with its default value is left out.
    """
    if field.kind is FieldKind.HEADER:
        return "parts.append(header)"
    tag = _varint(_tag(field, _BYTES if _length_delimited(field) or field.repeated else _VARINT))
    value, encoded = f"m.{field.name}", "v"
    match field.kind:
        case FieldKind.STRING:
            encoded = "v := v.encode()"
        case FieldKind.MESSAGE:
            writer(field.of)
            encoded = f"v := write_{field.of.__name__}(v)"
        case FieldKind.CHOICE:
            _SCOPE[f"write_{field.of.__name__}"] = _choice(field.of)
            encoded = f"v := write_{field.of.__name__}(v)"
        case FieldKind.BYTES | FieldKind.JSON:
            pass
        case _ if field.repeated:
            packed = f"b''.join(map(varint, {value}))"
            return f"if v := {packed}: parts += {tag!r}, varint(len(v)), v"
        case _:
            return f"if v := {value}: parts += {tag!r}, varint(v)"
    add = f"parts += {tag!r}, varint(len({encoded})), v"
    if field.repeated:
        return f"for v in {value}: {add}"
    present = " is not None" if field.kind is FieldKind.MESSAGE else ""
    return f"if (v := {value}){present}: {add}"


def _choice(message: Any) -> Callable[[Any], bytes]:
    """Return a function that writes `message`. Its argument is the value of the message's oneof,
    not the message itself.
    """
    members = {}
    for field in fields_of(message):
        # The writer is looked up at each call, because TxnResponse's writer does not exist yet.
        writer(field.of)
        members[field.of] = (_varint(_tag(field, _BYTES)), f"write_{field.of.__name__}")

    def write(response: Any) -> bytes:
        tag, name = members[type(response)]
        text: bytes = _SCOPE[name](response, inner_header(response))
        return tag + write_varint(len(text)) + text

    return write


def inner_header(response: Any) -> bytes:
    """Return the encoded field `header` of a response inside a transaction. It has only the
    revision. The header of a nested transaction is empty.
    """
    header = b"" if isinstance(response, TxnResponse) else b"\x18" + write_varint(response.revision)
    return b"\n" + write_varint(len(header)) + header
