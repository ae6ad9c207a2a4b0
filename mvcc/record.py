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
from collections.abc import Sequence

from esker.mvcc.errors import CorruptionError
from esker.mvcc.kv import Event, EventType, KeyValue
from esker.mvcc.revision import decode_row_key, is_tombstone

_HEAD = struct.Struct(">qqqBIBB")
HEAD_BYTES = _HEAD.size
unpack_head = _HEAD.unpack_from
"""Return the fields of a put's header unchecked, for loops that cannot afford `decode_head`."""

_ONE_BYTE = [bytes([number]) for number in range(128)]
_TWO_BYTES = struct.Struct("BB").pack
_THREE_BYTES = struct.Struct("BBB").pack


def _varint(number: int) -> bytes:
    """Encode a protobuf int64. Every put needs five, so the short ones avoid the loop."""
    if number >= 0:
        if number < 1 << 7:
            return _ONE_BYTE[number]
        if number < 1 << 14:
            return _TWO_BYTES(number & 127 | 128, number >> 7)
        if number < 1 << 21:
            return _THREE_BYTES(number & 127 | 128, number >> 7 & 127 | 128, number >> 14)
    number &= (1 << 64) - 1
    low = _THREE_BYTES(number & 127 | 128, number >> 7 & 127 | 128, number >> 14 & 127 | 128)
    return low + _varint(number >> 21)


def encode_put(  # noqa: PLR0917 - keyword arguments would slow down every put
    key: bytes, value: bytes, create_revision: int, mod_revision: int, version: int, lease: int
) -> bytes:
    """Encode a put. The arguments are in the order of `KeyValue`.

    >>> encode_put(b"k", b"v", 2, 3, 1, 0)[HEAD_BYTES:].hex(" ")
    '0a 01 6b 10 02 18 03 20 01 2a 01 76'
    """
    if not key:  # The placeholder that etcd's `snapshot restore --bump-revision` writes.
        return _HEAD.pack(create_revision, version, lease, HEAD_BYTES, HEAD_BYTES, 0, 0)
    key_length = _varint(len(key))
    gap = b"\x10%b\x18%b\x20%b%b" % (
        _varint(create_revision),
        _varint(mod_revision),
        _varint(version),
        b"\x2a" + _varint(len(value)) if value else b"",
    )
    tail = b"\x30" + _varint(lease) if lease else b""
    start = HEAD_BYTES + 1 + len(key_length)
    head = _HEAD.pack(create_revision, version, lease, start, start + len(key), len(gap), len(tail))
    return b"".join((head, b"\x0a", key_length, key, gap, value, tail))


def encode_tombstone(key: bytes) -> bytes:
    """
    >>> decode_tombstone(encode_tombstone(b"key"))
    b'key'
    """
    return b"\x0a%b%b" % (_varint(len(key)), key)


def decode_tombstone(row: bytes) -> bytes:
    """Return the deleted key. Raises CorruptionError if the row is not a tombstone."""
    for start in range(2, min(len(row), 6) + 1):
        if row[:start] == b"\x0a" + _varint(len(row) - start):
            return row[start:]
    raise _invalid("tombstone", row)


def decode_head(row: bytes) -> tuple[int, int, int, bytes]:
    """Return the fields of a put that the index needs: (create revision, version, lease, key).

    Raises CorruptionError if the row is not a put.

    >>> decode_head(encode_put(b"key", b"value", 2, 2, 1, 7))
    (2, 1, 7, b'key')
    """
    if len(row) >= HEAD_BYTES:
        create_revision, version, lease, start, end, gap, tail = unpack_head(row)
        if HEAD_BYTES <= start <= end <= len(row) - gap - tail:
            return create_revision, version, lease, row[start:end]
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


def decode_puts(
    revisions: Sequence[tuple[int, int]], rows: Sequence[bytes | None]
) -> list[KeyValue]:
    """Decode many puts. `rows` holds each revision's row, or None if it is missing.

    This loop dominates a range read of 100 keys, so the decoding is inlined.
    """
    kvs = []
    for (main, sub), row in zip(revisions, rows, strict=True):
        if row is None:
            raise CorruptionError(f"no row for revision {main}.{sub}")
        try:
            created, version, lease, start, end, gap, tail = unpack_head(row)
        except struct.error:
            raise _invalid("put", row) from None
        value = row[end + gap : -tail or None]
        kvs.append(KeyValue(row[start:end], value, created, main, version, lease))
    return kvs


def _invalid(kind: str, row: bytes) -> CorruptionError:
    return CorruptionError(f"invalid {kind} record: {len(row)} bytes, {row[:32].hex()}")


def message_of(key: bytes, row: bytes) -> bytes:
    """Return the `mvccpb.KeyValue` in a KEY row, which is what etcd stores under the same key."""
    return row if is_tombstone(key) else row[HEAD_BYTES:]


def decode_event(key: bytes, row: bytes) -> Event:
    """Decode a KEY row into an event, without `prev_kv`.

    >>> from esker.mvcc.revision import tombstone_key
    >>> decode_event(tombstone_key(4, 0), encode_tombstone(b"key")).type
    <EventType.DELETE: 1>
    """
    main = decode_row_key(key).main
    if is_tombstone(key):
        return Event(EventType.DELETE, KeyValue(decode_tombstone(row), mod_revision=main))
    return Event(EventType.PUT, decode_put(main, row))
