"""The format of values in the KEY table, where each row records one change to one key.

The row key is the revision. The user's key goes in the value, because LMDB limits key length.

    put        header | mvccpb.KeyValue
    tombstone  mvccpb.KeyValue, with only the key
    header     create_revision 8 | version 8 | lease 8 | key start 1 | key end 4 | gap 1 | tail 1

The message has exactly the bytes that etcd stores and sends, so it can be hashed or copied as it
is. The big-endian header saves parsing it: the key's offsets are from the start of the row, the
value begins `gap` bytes after the key, and `tail` bytes follow the value.

The backend adds a checksum to every row, so the decoders here only reject what they cannot slice.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

from librt.strings import BytesWriter, read_i64_be, read_u32_be, write_i64_be, write_u32_be

from esker.mvcc.errors import CorruptionError
from esker.mvcc.revision import is_tombstone
from esker.protocol.kv import KeyValue
from esker.protocol.wire import append_field, append_number, write_varint

_HEAD: Final = struct.Struct(">qqqBIBB")
HEAD_BYTES: Final = 31
unpack_head: Final[Callable[[bytes], tuple[int, int, int, int, int, int, int]]] = _HEAD.unpack_from
"""Return the fields of a put's header unchecked, for loops that cannot afford `decode_head`."""

_GAP_AT: Final = 29
_COPIED_TWICE_BYTES: Final = 128
"""Copying a value of this size once more is quicker than a join."""


def encode_put(  # noqa: PLR0917 - keyword arguments would slow down every put
    key: bytes, value: bytes, create_revision: int, mod_revision: int, version: int, lease: int
) -> bytes:
    """Encode a put. The arguments are in the order of `KeyValue`.

    >>> encode_put(b"k", b"v", 2, 3, 1, 0)[HEAD_BYTES:].hex(" ")
    '0a 01 6b 10 02 18 03 20 01 2a 01 76'
    """
    if not key:  # The placeholder that etcd's `snapshot restore --bump-revision` writes.
        return _HEAD.pack(create_revision, version, lease, HEAD_BYTES, HEAD_BYTES, 0, 0)
    start = HEAD_BYTES + 1 + (1 if len(key) < 128 else len(write_varint(len(key))))
    tail = b"\x30" + write_varint(lease) if lease else b""
    out = BytesWriter()
    write_i64_be(out, create_revision)
    write_i64_be(out, version)
    write_i64_be(out, lease)
    out.append(start)
    write_u32_be(out, start + len(key))
    out.append(0)  # The gap, which is known below.
    out.append(len(tail))
    append_field(out, 0x0A, len(key))
    out.write(key)
    append_number(out, 0x10, create_revision)
    append_number(out, 0x18, mod_revision)
    append_number(out, 0x20, version)
    append_number(out, 0x2A, len(value))
    out[_GAP_AT] = len(out) - start - len(key)
    if len(value) > _COPIED_TWICE_BYTES:
        return b"".join([out.getvalue(), value, tail])
    out.write(value)
    out.write(tail)
    return out.getvalue()


def encode_tombstone(key: bytes) -> bytes:
    """
    >>> decode_tombstone(encode_tombstone(b"key"))
    b'key'
    """
    out = BytesWriter()
    append_field(out, 0x0A, len(key))
    out.write(key)
    return out.getvalue()


def decode_tombstone(row: bytes) -> bytes:
    """Return the deleted key. Raises CorruptionError if the row is not a tombstone."""
    for start in range(2, min(len(row), 6) + 1):
        if row[:start] == b"\x0a" + write_varint(len(row) - start):
            return row[start:]
    raise _invalid("tombstone", row)


def decode_head(row: bytes) -> tuple[int, int, int, bytes]:
    """Return the fields of a put that the index needs: (create revision, version, lease, key).

    Raises CorruptionError if the row is not a put.

    >>> decode_head(encode_put(b"key", b"value", 2, 2, 1, 7))
    (2, 1, 7, b'key')
    """
    if len(row) >= HEAD_BYTES:
        start: int = row[24]
        end: int = read_u32_be(row, 25)
        if HEAD_BYTES <= start <= end <= len(row) - row[_GAP_AT] - row[_GAP_AT + 1]:
            return read_i64_be(row, 0), read_i64_be(row, 8), read_i64_be(row, 16), row[start:end]
    raise _invalid("put", row)


def decode_put(mod_revision: int, row: bytes) -> KeyValue:
    """
    >>> decode_put(3, encode_put(b"key", b"value", 2, 3, 2, 0)).value
    b'value'
    """
    try:
        created, version, lease, start, end, gap, tail = unpack_head(row)
    except struct.error:
        raise _invalid("put", row) from None
    value = row[end + gap : -tail or None]
    return KeyValue(row[start:end], value, created, mod_revision, version, lease)


def join_puts(rows: list[bytes]) -> bytes:
    """Return the messages in these puts as the field `kvs` of a RangeResponse.

    >>> join_puts([encode_put(b"k", b"v", 2, 3, 1, 0)]).hex(" ")
    '12 0c 0a 01 6b 10 02 18 03 20 01 2a 01 76'
    """
    out = BytesWriter()
    for row in rows:
        append_field(out, 0x12, len(row) - HEAD_BYTES)
        out.write(row[HEAD_BYTES:])
    return out.getvalue()


def value_bytes(row: bytes) -> int:
    """Return the length of the value in a valid put."""
    end: int = read_u32_be(row, 25)
    return len(row) - end - row[_GAP_AT] - row[_GAP_AT + 1]


def _invalid(kind: str, row: bytes) -> CorruptionError:
    return CorruptionError(f"invalid {kind} record: {len(row)} bytes, {row[:32].hex()}")


def message_of(key: bytes, row: bytes) -> bytes:
    """Return the `mvccpb.KeyValue` in a KEY row, which is what etcd stores under the same key."""
    return row if is_tombstone(key) else row[HEAD_BYTES:]
