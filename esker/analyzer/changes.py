"""Decodes esker's and etcd's database rows into changes.

A row maps a revision to a record. Both use the same revision encoding:

    main 8 bytes | '_' | sub 8 bytes           a put
    main 8 bytes | '_' | sub 8 bytes | 't'     a delete

etcd's record is the protobuf message `mvccpb.KeyValue`, and esker's is described in
`mvcc/record.py`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from esker.mvcc.lmdb.checksums import CHECKSUM_BYTES
from esker.mvcc.record import decode_tombstone, unpack_head
from esker.protocol.kv import KeyValue

Row = tuple[bytes, bytes]

Change = tuple[bytes, bytes, bytes | None, int, int]
"""(encoded revision, key, value or None for a delete, lease or 0, row size in bytes)."""

_PUT_BYTES, _DELETE_BYTES = 17, 18
"""Lengths of the encoded revision of a put and of a delete."""


class BadRow(Exception):
    """A row does not have the expected format."""


def main_of(revision: bytes) -> int:
    return int.from_bytes(revision[:8], "big")


def etcd_changes(rows: Iterable[Row]) -> list[Change]:
    """
    >>> row = (7).to_bytes(8, "big") + b"_" + bytes(8)
    >>> record = b"\\n\\x01k\\x10\\x07\\x18\\x07 \\x01*\\x02ab0\\x05"
    >>> put, delete = etcd_changes([(row, record), (row + b"t", b"\\n\\x01k")])
    >>> main_of(put[0]), put[1:], delete[1:]
    (7, (b'k', b'ab', 5, 32), (b'k', None, 0, 21))
    """
    # Only etcd's files need the protobuf library, which is slow to import.
    from google.protobuf.message import DecodeError

    from esker.protocol.codec.descriptors import protobuf_class

    changes: list[Change] = []
    parse = protobuf_class(KeyValue).FromString
    try:
        for revision, record in rows:
            # `etcdutl snapshot restore --bump-revision` writes an empty row to raise the revision.
            if size := len(record):
                kv = parse(record)
                if not (key := kv.key):
                    raise DecodeError
                if len(revision) == _DELETE_BYTES:
                    changes.append((revision, key, None, 0, size + _DELETE_BYTES))
                else:
                    changes.append((revision, key, kv.value, kv.lease, size + _PUT_BYTES))
    except DecodeError:
        raise BadRow(f"the record of revision {main_of(revision)} is damaged") from None
    return changes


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
