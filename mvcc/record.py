"""The format of values in the KEY table, where each row records one change to one key.

The row key is the revision. The user's key goes in the value, because LMDB limits key length.

    put        format 1 | create_revision 8 | version 8 | lease 8 | key length 4 | key | value
    tombstone  key

Integers are signed and big-endian. Rebuilding the index at startup reads only the header and the
key.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from esker.mvcc.errors import CorruptionError
from esker.mvcc.kv import Event, EventType, KeyValue
from esker.mvcc.revision import decode_row_key, is_tombstone

FORMAT = 1

_HEAD = struct.Struct(">BqqqI")
HEAD_BYTES = _HEAD.size
unpack_summary = struct.Struct(">9xqqI").unpack_from
"""Return a put's (version, lease, key length) unchecked. `decode_head` is too slow for restore."""


def encode_put(create_revision: int, version: int, lease: int, key: bytes, value: bytes) -> bytes:
    """
    >>> len(encode_put(2, 1, 0, b"key", b"value")) - len(b"key" + b"value")
    29
    """
    return _HEAD.pack(FORMAT, create_revision, version, lease, len(key)) + key + value


def decode_head(row: bytes) -> tuple[int, int, int, bytes]:
    """Return the fields of a put that the index needs: (create revision, version, lease, key).

    Raises CorruptionError if the row is not a put.

    >>> decode_head(encode_put(2, 1, 7, b"key", b"value"))
    (2, 1, 7, b'key')
    """
    create_revision, version, lease, end = _head(row)
    return create_revision, version, lease, row[HEAD_BYTES:end]


def decode_put(mod_revision: int, row: bytes) -> KeyValue:
    """
    >>> decode_put(3, encode_put(2, 2, 0, b"key", b"value")).value
    b'value'
    """
    create_revision, version, lease, end = _head(row)
    return KeyValue(row[HEAD_BYTES:end], row[end:], create_revision, mod_revision, version, lease)


def decode_puts(
    revisions: Sequence[tuple[int, int]], rows: Sequence[bytes | None]
) -> list[KeyValue]:
    """Decode many puts. `rows` holds each revision's row, or None if it is missing.

    This loop dominates a range read of 100 keys, so the decoding is inlined.
    """
    kvs = []
    unpack = _HEAD.unpack_from
    for (main, sub), row in zip(revisions, rows, strict=True):
        if row is None:
            raise CorruptionError(f"no row for revision {main}.{sub}")
        if len(row) < HEAD_BYTES:
            raise _not_a_put(row)
        format_, create_revision, version, lease, key_bytes = unpack(row)
        end = HEAD_BYTES + key_bytes
        if format_ != FORMAT or end > len(row):
            raise _not_a_put(row)
        kvs.append(KeyValue(row[HEAD_BYTES:end], row[end:], create_revision, main, version, lease))
    return kvs


def _head(row: bytes) -> tuple[int, int, int, int]:
    """Return (create revision, version, lease, offset of the value)."""
    if len(row) >= HEAD_BYTES:
        format_, create_revision, version, lease, key_bytes = _HEAD.unpack_from(row)
        end = HEAD_BYTES + key_bytes
        if format_ == FORMAT and end <= len(row):
            return create_revision, version, lease, end
    raise _not_a_put(row)


def _not_a_put(row: bytes) -> CorruptionError:
    return CorruptionError(f"invalid put record: {len(row)} bytes, {row[:32].hex()}")


def as_protobuf(key: bytes, row: bytes) -> bytes:
    """Encode a KEY row as etcd stores it, as an `mvccpb.KeyValue`. Raises CorruptionError if the
    row is corrupt.

    >>> from esker.mvcc.revision import row_key
    >>> as_protobuf(row_key(3, 0), encode_put(2, 1, 0, b"k", b"v")).hex(" ")
    '0a 01 6b 10 02 18 03 20 01 2a 01 76'
    """
    if is_tombstone(key):
        return b"\x0a%b%b" % (_varint(len(row)), row)
    create_revision, version, lease, end = _head(row)
    if end == HEAD_BYTES:
        return b""  # The placeholder that etcd's `snapshot restore --bump-revision` writes.
    return b"\x0a%b%b\x10%b\x18%b\x20%b%b%b%b" % (
        _varint(end - HEAD_BYTES),
        row[HEAD_BYTES:end],
        _varint(create_revision),
        _varint(int.from_bytes(key[:8])),
        _varint(version),
        b"\x2a" + _varint(len(row) - end) if len(row) > end else b"",
        row[end:],
        b"\x30" + _varint(lease) if lease else b"",
    )


def _varint(number: int) -> bytes:
    number &= (1 << 64) - 1
    encoded = b""
    while number > 127:
        encoded += b"%c" % (number & 127 | 128)
        number >>= 7
    return encoded + b"%c" % number


def decode_event(key: bytes, row: bytes) -> Event:
    """Decode a KEY row into an event, without `prev_kv`.

    >>> from esker.mvcc.revision import tombstone_key
    >>> decode_event(tombstone_key(4, 0), b"key").type
    <EventType.DELETE: 1>
    """
    main = decode_row_key(key).main
    if is_tombstone(key):
        return Event(EventType.DELETE, KeyValue(row, mod_revision=main))
    return Event(EventType.PUT, decode_put(main, row))
