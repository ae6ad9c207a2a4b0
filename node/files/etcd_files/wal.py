"""Reads etcd's write-ahead log, in the format of 3.4 to 3.7 (`server/storage/wal` in its source).

    | length, u56 | padding, u8 | Record (protobuf) | zeros up to a multiple of 8 bytes |

A length of zero ends a segment. A record's checksum is the CRC-32C of the data of all records so
far. Each segment starts with a record that carries that value over from the previous segment.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial

import google_crc32c
from google.protobuf.message import DecodeError

from esker.node.files.etcd_files.convert import ConversionError
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.fields import Uint32, Uint64
from esker.protocol.messages import ApiMessage
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import Entry

SEGMENT_NAME = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.wal")
_HEAD_BYTES, _SECTOR_BYTES = 8, 512
_RECORD_HEAD_BYTES_MAX, _RECORD_BYTES_MAX = 16, 256 << 20
_ZEROS = bytes(64 << 10)


class _Kind(IntEnum):
    METADATA = 1
    ENTRY = 2
    HARD_STATE = 3
    CRC = 4
    SNAPSHOT = 5


class _Record(ApiMessage):
    kind: int = 0
    crc: Uint32 = 0
    data: bytes = b""


class _Metadata(ApiMessage):
    member: Uint64 = 0
    cluster: Uint64 = 0


class _Entry(ApiMessage):
    is_conf_change: bool = False
    term: Uint64 = 0
    index: Uint64 = 0
    data: bytes = b""


class _HardState(ApiMessage):
    term: Uint64 = 0
    vote: Uint64 = 0
    commit: Uint64 = 0


class _Snapshot(ApiMessage):
    index: Uint64 = 0
    term: Uint64 = 0


@dataclass
class EtcdWal:
    """The contents of a log.

    - `snapshots`: the (index, term) of each snapshot marker. A new log starts with (0, 0).
    - `entries`: ascending, without those that were overwritten. A received snapshot leaves a gap.
    """

    member: int = 0
    cluster: int = 0
    term: int = 0
    commit: int = 0
    snapshots: list[tuple[int, int]] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)


def is_etcd_segment(data: bytes) -> bool:
    """esker's segments have the same names, but do not start with this record."""
    return data[1:7] == bytes(6) and data.startswith(bytes([8, _Kind.CRC]), _HEAD_BYTES)


def is_v2_request(data: bytes) -> bool:
    """Only a request of the v2 API has field 1. Up to 3.5, members publish their names that way."""
    return data.startswith(b"\x08")


def segments_in(directory: str, start: int = 0) -> list[str]:
    """Return their paths, from the one that has the entry `start`, if any does."""
    listed = os.listdir(directory) if os.path.isdir(directory) else []
    names = sorted(filter(SEGMENT_NAME.fullmatch, listed))
    earlier = (at for at, name in enumerate(names) if int(name[17:33], 16) <= start)
    return [os.path.join(directory, name) for name in names[max(earlier, default=0) :]]


def read_wal(segments: Sequence[str], applied: int) -> EtcdWal:
    """Read the segments, up to a torn last write. Raises ConversionError or OSError.

    The v3 requests up to the index `applied` get no data, because they may take gigabytes.
    """
    wal = EtcdWal()
    for kind, data in _records(segments):
        if kind == _Kind.ENTRY:
            entry = _entry(data, applied)
            while wal.entries and wal.entries[-1].index >= entry.index:
                wal.entries.pop()
            wal.entries.append(entry)
        elif kind == _Kind.HARD_STATE:
            state = protobuf_class(_HardState).FromString(data)
            wal.term, wal.commit = state.term, state.commit
        elif kind == _Kind.SNAPSHOT:
            snapshot = protobuf_class(_Snapshot).FromString(data)
            wal.snapshots.append((snapshot.index, snapshot.term))
        elif kind == _Kind.METADATA:
            metadata = protobuf_class(_Metadata).FromString(data)
            wal.member, wal.cluster = metadata.member, metadata.cluster
    return wal


def _entry(data: bytes, applied: int) -> Entry:
    entry = protobuf_class(_Entry).FromString(data)
    if entry.is_conf_change:
        return Entry(entry.term, entry.index, EntryType.CONF_CHANGE, entry.data)
    is_needed = entry.index > applied or is_v2_request(entry.data)
    return Entry(entry.term, entry.index, EntryType.NORMAL, entry.data if is_needed else b"")


def _records(segments: Sequence[str]) -> Iterator[tuple[_Kind, bytes]]:
    crc: int | None = None
    for path in segments:
        with open(path, "rb") as file:
            size, offset = os.path.getsize(path), 0
            while head := int.from_bytes(file.read(_HEAD_BYTES), "little"):
                length = min(head & (1 << 56) - 1, size)
                try:
                    kind, contents, crc = _verified(file.read(length), crc)
                except (DecodeError, ValueError):
                    break
                yield kind, contents
                offset += _HEAD_BYTES + length + len(file.read(head >> 56 & 7))
            file.seek(offset)
            if all(map(_ZEROS.startswith, iter(partial(file.read, len(_ZEROS)), b""))):
                continue  # Reading and stripping the rest takes 0.3 s for 64 MB.
            file.seek(offset)
            rest = file.read().rstrip(b"\0")
        if not (path == segments[-1] and _is_torn(rest, offset)):
            raise ConversionError(f"{path} is damaged at byte {offset}")


def _verified(data: bytes, previous_crc: int | None) -> tuple[_Kind, bytes, int]:
    """Return a record's kind, data and checksum. Raises DecodeError or ValueError."""
    record = protobuf_class(_Record).FromString(data)
    contents = record.data
    if previous_crc is not None and record.crc != google_crc32c.extend(previous_crc, contents):
        raise ValueError("wrong checksum")
    if record.kind == _Kind.HARD_STATE and protobuf_class(_Entry).FromString(contents).data:
        raise ValueError("an entry with the wrong kind, which the checksum does not cover")
    return _Kind(record.kind), contents, record.crc


def _is_torn(rest: bytes, offset: int) -> bool:
    """Whether `rest` is one record whose last sector was never written.

    etcd also accepts a zeroed sector with more data after it. But that may as well be damage in the
    middle of the log, and acknowledged writes would be dropped without a word.
    """
    length = int.from_bytes(rest[: _HEAD_BYTES - 1], "little")
    last_sector = (offset + _HEAD_BYTES + length - 1) // _SECTOR_BYTES * _SECTOR_BYTES
    return offset + len(rest) <= last_sector and _agrees_with_record(length, rest[_HEAD_BYTES:])


def _agrees_with_record(length: int, record: bytes) -> bool:
    """A length has no checksum, and a damaged one could swallow all later records."""
    if len(record) < _RECORD_HEAD_BYTES_MAX:
        return True  # The record's own length field may be incomplete.
    if length > _RECORD_BYTES_MAX:
        return False
    try:
        protobuf_class(_Record).FromString(record.ljust(length, b"\0"))
    except DecodeError:
        return False
    return True
