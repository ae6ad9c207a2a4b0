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
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from mypy_extensions import mypyc_attr

from esker.mvcc.errors import CorruptionError
from esker.mvcc.kv import Event, EventType, KeyValue
from esker.mvcc.revision import decode_row_key, is_tombstone
from esker.mvcc.row_loops import join_kvs
from esker.mvcc.varint import write_varint

_HEAD: Final = struct.Struct(">qqqBIBB")
HEAD_BYTES: Final = _HEAD.size
unpack_head: Final[Callable[[bytes], tuple[int, int, int, int, int, int, int]]] = _HEAD.unpack_from
"""Return the fields of a put's header unchecked, for loops that cannot afford `decode_head`."""

_CACHED_MAX: Final = 4096


@mypyc_attr(native_class=False)
class _Varints(dict[int, bytes]):
    """A cache: number -> `tag` and varint. Encoding a put's numbers afresh would add 5% to its
    cost, and most of them recur.
    """

    def __init__(self, tag: bytes) -> None:
        self._tag = tag

    def __missing__(self, number: int) -> bytes:
        if len(self) >= _CACHED_MAX:
            self.clear()
        self[number] = encoded = self._tag + write_varint(number)
        return encoded


_KEY, _VERSION, _VALUE, _LEASE, _BARE = map(_Varints, (b"\x0a", b"\x20", b"\x2a", b"\x30", b""))
# Revisions do not recur, but what remains without their low seven bits does.
_CREATE_LOW: Final = [bytes([0x10, low | 128]) for low in range(128)]
_MOD_LOW: Final = [bytes([0x18, low | 128]) for low in range(128)]


def encode_put(  # noqa: PLR0917 - keyword arguments would slow down every put
    key: bytes, value: bytes, create_revision: int, mod_revision: int, version: int, lease: int
) -> bytes:
    """Encode a put. The arguments are in the order of `KeyValue`.

    >>> encode_put(b"k", b"v", 2, 3, 1, 0)[HEAD_BYTES:].hex(" ")
    '0a 01 6b 10 02 18 03 20 01 2a 01 76'
    """
    if not key:  # The placeholder that etcd's `snapshot restore --bump-revision` writes.
        return _HEAD.pack(create_revision, version, lease, HEAD_BYTES, HEAD_BYTES, 0, 0)
    if create_revision > 127 and mod_revision > 127:
        gap = _CREATE_LOW[create_revision & 127] + _BARE[create_revision >> 7]
        gap += _MOD_LOW[mod_revision & 127] + _BARE[mod_revision >> 7]
    else:
        gap = b"\x10" + _BARE[create_revision] + b"\x18" + _BARE[mod_revision]
    gap += _VERSION[version] + _VALUE[len(value)] if value else _VERSION[version]
    before, tail = _KEY[len(key)], _LEASE[lease] if lease else b""
    start = HEAD_BYTES + len(before)
    head = _HEAD.pack(create_revision, version, lease, start, start + len(key), len(gap), len(tail))
    return b"".join((head, before, key, gap, value, tail))


def encode_tombstone(key: bytes) -> bytes:
    """
    >>> decode_tombstone(encode_tombstone(b"key"))
    b'key'
    """
    return _KEY[len(key)] + key


def decode_tombstone(row: bytes) -> bytes:
    """Return the deleted key. Raises CorruptionError if the row is not a tombstone."""
    for start in range(2, min(len(row), 6) + 1):
        if row[:start] == _KEY[len(row) - start]:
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


def decode_puts(mod_revisions: Sequence[int], rows: Sequence[bytes]) -> Iterator[KeyValue]:
    """Decode many puts of at least HEAD_BYTES each. `decode_put` is inlined for speed."""
    for main, row in zip(mod_revisions, rows, strict=True):
        created, version, lease, start, end, gap, tail = unpack_head(row)
        value = row[end + gap : -tail or None]
        yield KeyValue(row[start:end], value, created, main, version, lease)


def join_puts(rows: list[bytes]) -> bytes:
    """Return the messages in these puts as the field `kvs` of a RangeResponse.

    >>> join_puts([encode_put(b"k", b"v", 2, 3, 1, 0)]).hex(" ")
    '12 0c 0a 01 6b 10 02 18 03 20 01 2a 01 76'
    """
    return join_kvs(rows, HEAD_BYTES)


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
