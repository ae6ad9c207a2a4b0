"""Decodes esker's and etcd's database rows into changes.

A row maps a revision to a record. Both use the same revision encoding:

    main 8 bytes | '_' | sub 8 bytes           a put
    main 8 bytes | '_' | sub 8 bytes | 't'     a delete

etcd's record is the protobuf message `mvccpb.KeyValue`. Go writes fields in field-number order and
omits zero values:

    0a key | 10 create revision | 18 mod revision | 20 version | 2a value | 30 lease

esker's record is described in `mvcc/record.py`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable

from esker.mvcc.lmdb.checksums import CHECKSUM_BYTES
from esker.mvcc.record import decode_tombstone, unpack_head

Row = tuple[bytes, bytes]

Change = tuple[bytes, bytes, bytes | None, int, int]
"""(encoded revision, key, value or None for a delete, lease or 0, row size in bytes)."""

Decode = Callable[[Iterable[Row]], list[Change]]
"""Decodes the rows of one page. Raises BadRow if one is corrupt."""

_PUT_BYTES, _DELETE_BYTES = 17, 18
"""Lengths of the encoded revision of a put and of a delete."""

VARINT = rb"[\x80-\xff]*+."
_BEFORE_VALUE = re.compile(
    rb"(?:\x10" + VARINT + rb")?+(?:\x18" + VARINT + rb")?+(?:\x20" + VARINT + rb")?+"
    rb"(?:\x2a(" + VARINT + rb"))?+",
    re.DOTALL,
).match
"""Matches the fields between the key and the value, several times faster than a Python loop.
Possessive quantifiers avoid backtracking state, which saves a third of the time.
"""
_ALL_BEFORE_VALUE = re.compile(
    rb"\x10%b\x18%b\x20%b\x2a(%b)" % (VARINT, VARINT, VARINT, VARINT), re.DOTALL
).match
"""Twice as fast, for the usual record that has all four fields."""


class BadRow(Exception):
    """A row does not have the expected format."""


def main_of(revision: bytes) -> int:
    """Return the main part of an encoded revision."""
    return int.from_bytes(revision[:8], "big")


def _damaged(revision: bytes) -> BadRow:
    return BadRow(f"the record of revision {main_of(revision)} is damaged")


def varint(data: bytes) -> int:
    """
    >>> varint(b"\\x96\\x01")
    150
    """
    number = 0
    for byte in reversed(data):
        number = number << 7 | byte & 0x7F
    return number


def etcd_changes(rows: Iterable[Row]) -> list[Change]:
    """
    >>> row = (7).to_bytes(8, "big") + b"_" + bytes(8)
    >>> record = b"\\n\\x01k\\x10\\x07\\x18\\x07 \\x01*\\x02ab0\\x05"
    >>> put, delete = etcd_changes([(row, record), (row + b"t", b"\\n\\x01k")])
    >>> main_of(put[0]), put[1:], delete[1:]
    (7, (b'k', b'ab', 5, 32), (b'k', None, 0, 21))
    """
    changes: list[Change] = []
    try:
        for revision, record in rows:
            size = len(record)
            if not size:
                # `etcdutl snapshot restore --bump-revision` writes an empty row to raise the
                # revision.
                continue
            start = 2
            end = 2 + record[1]
            if end > 129 or record[0] != 0x0A:
                start, end = _long_key(record)
            key = record[start:end]
            if len(revision) == _DELETE_BYTES:
                changes.append((revision, key, None, 0, size + _DELETE_BYTES))
                continue
            found = _ALL_BEFORE_VALUE(record, end) or _BEFORE_VALUE(record, end)
            value_start = found.end()  # type: ignore[union-attr]
            value_end = value_start + _LENGTHS[found[1]]  # type: ignore[index,operator]
            lease = 0
            if value_end != size:
                if value_end > size or record[value_end] != 0x30:
                    raise _damaged(revision)
                lease = varint(record[value_end + 1 :])
                if lease >> 64:
                    raise _damaged(revision)
                if lease >> 63:  # Clients may choose a negative ID.
                    lease -= 1 << 64
            changes.append((revision, key, record[value_start:value_end], lease, size + _PUT_BYTES))
    except IndexError as error:
        raise BadRow("a record of a revision is too short") from error
    return changes


class _Lengths(dict[bytes | None, int]):
    """A cache of decoded value lengths. Most databases have only a few hundred distinct lengths,
    and a length has at most three bytes, so the cache stays within a few megabytes.
    """

    def __missing__(self, length: bytes | None) -> int:
        self[length] = number = varint(length or b"")
        return number


_LENGTHS = _Lengths()


def _long_key(record: bytes) -> tuple[int, int]:
    """Return the start and end offsets of a key of 128 bytes or more."""
    found = _LONG_KEY(record)
    if found is None:
        raise BadRow(f"a record has no key: {record[:16].hex()}")
    return found.end(), found.end() + varint(found[1])


_LONG_KEY = re.compile(rb"\x0a(" + VARINT + rb")", re.DOTALL).match


def esker_changes(rows: Iterable[Row]) -> list[Change]:
    """Decode rows whose checksums have been verified and removed. The sizes include them.

    >>> from esker.mvcc.record import encode_put
    >>> row = (7).to_bytes(8, "big") + b"_" + bytes(8)
    >>> record = encode_put(b"k", b"ab", 7, 7, 1, 5)
    >>> put, delete = esker_changes([(row, record), (row + b"t", b"\\n\\x01k")])
    >>> main_of(put[0]), put[1:], delete[1:]
    (7, (b'k', b'ab', 5, 67), (b'k', None, 0, 25))
    """
    changes: list[Change] = []
    try:
        for revision, record in rows:
            size = len(revision) + len(record) + CHECKSUM_BYTES
            if len(revision) == _DELETE_BYTES:
                changes.append((revision, decode_tombstone(record), None, 0, size))
                continue
            _, _, lease, start, end, gap, tail = unpack_head(record)
            if start < end:
                value = record[end + gap : -tail or None]
                changes.append((revision, record[start:end], value, lease, size))
    except struct.error as error:
        raise BadRow("a record of a revision is too short") from error
    return changes
