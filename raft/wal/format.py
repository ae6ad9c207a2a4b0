"""The WAL segment format: records, the checksum chain, and how corruption is classified.

The format lets a restart distinguish a write interrupted by a power failure from the loss of older
data. A segment is preallocated with zeros and filled from the front with 8-byte-aligned records:

    0        4       6      7       8       12                  end - 1
    | length | check | kind | flags | crc32 | data ... | zeros | 0xa5 |

The part before `data` is the frame, and `length` is the size of `data`. `check` (16 bits) covers
length, kind, flags and the file offset. A reader can therefore trust a frame before reading the
data, and does not mistake other bytes for one, such as a WAL that a client stored as a value.

`crc32` covers the first 8 bytes and the data of this record and of *all earlier records*, so the
checksums form a chain. Each segment starts with a CRC record that holds the previous segment's
final checksum. A record's last byte is never zero, which shows whether it was written completely.
The log ends at the first all-zero frame.

The CRC record also holds the format version. Its layout is the same in every version, so that a
newer segment can be told from a damaged one by its checksum.

Torn or corrupt
---------------
If power fails during a write, some of its 512-byte sectors keep their old contents: zeros. Such a
*torn* tail is truncated, because the member has not acknowledged its entries. Anything else is
corruption, and the log is rejected because acknowledged entries may be lost.

- A record with a bad crc32 is torn if its part of some sector is all zeros, or its last byte is 0.
- A frame with a bad check is torn if only zeros follow. (Its first 8 bytes never span sectors.)
- An all-zero frame followed by data is torn if the zeros extend to the end of the sector.

In all three cases it is corruption if a later record has the `DURABLE` flag, which proves that the
sector was lost *after* it had been synced.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

FORMAT_VERSION = 1
SECTOR_BYTES = 512
DURABLE: Final = 0x01
"""Record flag: everything before this record had been synced when it was written."""

_FRAME: Final = struct.Struct("<IHBBI")
_CHECKED: Final = struct.Struct("<IBBQ")
_WORD: Final = struct.Struct("<IHBB")
_FRAME_BYTES: Final = _FRAME.size
_pack_checked: Final = _CHECKED.pack
_pack_word: Final = _WORD.pack
_crc32: Final = zlib.crc32
_CRC_BODY = struct.Struct("<6s2sI")
_MAGIC = b"ESKERW"
_TAILS: Final = [bytes(zeros) + b"\xa5" for zeros in range(8)]
_ZEROS = bytes(1 << 16)
LENGTH_MAX: Final = 0xFFFFFFFF


class RecordKind(IntEnum):
    """These numbers are stored on disk, and must never change."""

    CRC = 1
    METADATA = 2
    ENTRIES = 3
    HARD_STATE = 4
    SNAPSHOT = 5


_KINDS = frozenset(int(kind) for kind in RecordKind)


class Record(NamedTuple):
    """A record at `[offset, end)` in a segment. `crc` is the chain's checksum after it."""

    kind: int
    data: memoryview
    offset: int
    end: int
    crc: int


class Damage(Exception):
    """There is no valid record at `offset`. `torn`: it looks like an interrupted final write."""

    def __init__(self, offset: int, why: str, *, torn: bool) -> None:
        super().__init__(f"offset {offset}: {why}")
        self.offset = offset
        self.why = why
        self.torn = torn


def record_bytes(length: int) -> int:
    """The size of a record with `length` bytes of data."""
    return (_FRAME_BYTES + length + 8) & ~7


def add_record(
    parts: list[bytes], kind: int, data: bytes, *, crc: int, offset: int, flags: int = 0
) -> int:
    """Append to `parts` a record to be written at `offset`. Return the new chain checksum."""
    length = len(data)
    assert length <= LENGTH_MAX, f"a record of {length} bytes"
    check = _check(length, kind, flags, offset)
    word = _pack_word(length, check, kind, flags)
    crc = _crc32(data, _crc32(word, crc))
    parts.append(word + crc.to_bytes(4, "little"))
    parts.append(data)
    parts.append(_TAILS[-(_FRAME_BYTES + length + 1) % 8])
    return crc


def crc_body(seed: int) -> bytes:
    """The data of the CRC record that starts a segment."""
    return _CRC_BODY.pack(_MAGIC, b"%02d" % FORMAT_VERSION, seed)


def _check(length: int, kind: int, flags: int, offset: int) -> int:
    return _crc32(_pack_checked(length, kind, flags, offset)) & 0xFFFF


def read_head(data: bytes) -> tuple[int, int]:
    """A segment's format version, and the chain checksum at its start.

    Raises Damage if `data` does not start with an intact CRC record.
    """
    body = data[_FRAME_BYTES : _FRAME_BYTES + _CRC_BODY.size]
    if len(body) == _CRC_BODY.size:
        magic, version, seed = _CRC_BODY.unpack(body)
        if magic == _MAGIC and version.isdigit():
            _read_record(memoryview(data), 0, len(data), seed)
            return int(version), seed
    raise Damage(0, "not a WAL segment", torn=False)


def scan(data: bytes, seed: int) -> Iterator[Record]:
    """Yield the records of a segment in order. `data` is the whole file.

    Raises Damage if anything but zeros follows the last valid record, or if a record extends past
    the end of the file.
    """
    view = memoryview(data)
    used = _used(data)
    offset, crc = 0, seed
    while True:
        try:
            record = _read_record(view, offset, used, crc)
        except Damage as damage:
            witness = _durable_record_after(view, offset, used) if damage.torn else None
            if witness is None:
                raise
            why = f"{damage.why}, and the record at {witness} was written after it was synced"
            raise Damage(offset, why, torn=False) from damage
        if record is None:
            return
        yield record
        offset, crc = record.end, record.crc


def _used(data: bytes) -> int:
    """The offset at which the trailing zeros start.

    A segment is mostly zeros, and comparing whole blocks is twenty times faster than `rstrip`.
    """
    end, step = len(data), len(_ZEROS)
    while data.endswith(_ZEROS, 0, end) and end >= step:
        end -= step
    start = max(0, end - step)
    return start + len(data[start:end].rstrip(b"\0"))


def _read_record(view: memoryview, offset: int, used: int, crc: int) -> Record | None:
    """The record at `offset`, or None if only zeros remain. Raises Damage if it is invalid."""
    if used <= offset:
        return None
    if offset + _FRAME_BYTES > len(view):
        raise Damage(offset, "the file ends inside a frame", torn=True)
    length, check, kind, flags, stored = _FRAME.unpack_from(view, offset)
    if not any(view[offset : offset + _WORD.size]):
        sector_end = (offset // SECTOR_BYTES + 1) * SECTOR_BYTES
        lost = not any(view[offset:sector_end])
        raise Damage(offset, "zeros in place of a frame", torn=lost)
    if check != _check(length, kind, flags, offset) or kind not in _KINDS:
        raise Damage(offset, "frame checksum mismatch", torn=used <= offset + _WORD.size)
    end = offset + record_bytes(length)
    if end > len(view):
        raise Damage(offset, f"a record of {length} bytes in {len(view) - offset}", torn=True)
    data_start = offset + _FRAME_BYTES
    data = view[data_start : data_start + length]
    crc = _crc32(data, _crc32(view[offset : offset + _WORD.size], crc))
    tail = view[data_start + length : end]
    if crc != stored or tail != _TAILS[len(tail) - 1]:
        raise Damage(offset, "checksum mismatch", torn=_looks_torn(view, offset, end))
    return Record(kind, data, offset, end, crc)


def _looks_torn(view: memoryview, offset: int, end: int) -> bool:
    """Whether the record at `[offset, end)` appears to be missing a sector or its end."""
    if view[end - 1] == 0:
        return True
    start = offset
    while start < end:
        stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if not any(view[start:stop]):
            return True
        start = stop
    return False


def _durable_record_after(view: memoryview, offset: int, used: int) -> int | None:
    """The offset of a DURABLE record after the damage at `offset`, or None.

    Such a record proves that the damaged bytes were once synced, provided that it is genuine and
    not data that resembles a frame. It is genuine if its crc continues the preceding record's or,
    if only the last record survives, if it ends exactly where the trailing zeros start.
    """
    words = view[offset : offset + (used - offset) // 8 * 8]
    for number, (length, check, kind, flags) in enumerate(_WORD.iter_unpack(words)):
        if kind not in _KINDS or flags > DURABLE:
            continue
        start = offset + number * 8
        if check != _check(length, kind, flags, start):
            continue
        end = start + record_bytes(length)
        if end > used:
            continue
        if end == used and flags & DURABLE and start > offset:
            return start
        witness = _durable_in_chain(view, start, end, used)
        if witness is not None:
            return witness
    return None


def _durable_in_chain(view: memoryview, start: int, end: int, used: int) -> int | None:
    crc = _FRAME.unpack_from(view, start)[4]
    while True:
        try:
            record = _read_record(view, end, used, crc)
        except Damage:
            return None
        if record is None:
            return None
        if view[record.offset + 7] & DURABLE:
            return record.offset
        end, crc = record.end, record.crc
