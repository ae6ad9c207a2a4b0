"""SegmentFile: a WAL segment that is open for writing. `wal.py` decides what goes into it."""

from __future__ import annotations

from typing import Final

from esker.raft import codec
from esker.raft.core.ready import HardState
from esker.raft.wal.disk import Disk, DiskFile
from esker.raft.wal.format import DURABLE, add_record, crc_body, record_bytes
from esker.raft.wal.replay import HEAD_KINDS

_ZEROS = bytes(512 << 10)
"""One step of `zero_ahead`. An append that arrives during a step has to wait for it."""
_LARGE_WRITE_BYTES: Final = 128 << 10
AHEAD_BYTES: Final = 2 << 20
"""How far the zeros stay ahead. A whole segment at once would keep the disk busy for a second."""


class SegmentFile:
    """A preallocated file, filled with records from the front.

        | records | zeros, written ahead | preallocated |
        0      position               zeroed           size

    crc      the chain checksum after the last record (see `format.py`)
    synced   everything before `position` is durable
    """

    def __init__(self, file: DiskFile, *, position: int = 0, crc: int = 0) -> None:
        self.position = position
        self.crc = crc
        self.synced = True
        self.size = file.size()
        self._zeroed = position
        self._last_written = 0
        self._file = file

    @classmethod
    def create(cls, disk: Disk, path: str, size: int) -> SegmentFile:
        """Create a file of `size` bytes. Its name is durable only once the directory is synced."""
        file = disk.open(path, create=True)
        file.preallocate(size)
        file.sync()
        return cls(file)

    def begin(self, crc: int, metadata: bytes, hard_state: HardState, room: int) -> None:
        """Write and sync the segment header, and preallocate `room` bytes after it.

        `crc` is the previous segment's final checksum.
        """
        head = (crc_body(crc), metadata, codec.encode_hard_state(hard_state))
        parts: list[bytes] = []
        offset = 0
        for kind, data in zip(HEAD_KINDS, head, strict=True):
            crc = add_record(parts, kind, data, crc=crc, offset=offset)
            offset += record_bytes(len(data))
        self._file.preallocate(offset + room)
        self._file.write_at(0, b"".join(parts))
        self._file.sync()
        self.position, self.crc, self.size = offset, crc, self._file.size()

    def has_room(self, records: list[tuple[int, bytes]]) -> bool:
        return self.position + size_of(records) <= self.size

    def write(self, records: list[tuple[int, bytes]]) -> int:
        """Append (kind, data) records in one write, and return the number of bytes written."""
        parts: list[bytes] = []
        offset, crc = self.position, self.crc
        flags = DURABLE if self.synced else 0
        for kind, data in records:
            crc = add_record(parts, kind, data, crc=crc, offset=offset, flags=flags)
            offset += record_bytes(len(data))
            flags = 0
        self.synced = False
        self._file.write_at(self.position, b"".join(parts))
        written = self._last_written = offset - self.position
        self.position, self.crc = offset, crc
        return written

    def sync(self) -> None:
        self._file.sync_data()
        self.synced = True

    def zero_ahead(self) -> bool:
        """Zero part of the preallocated space. Return False if enough is zeroed.

        Once synced, the zeros make later fsyncs about a third faster, because the file system no
        longer has to record newly initialized blocks. Large writes would lose more than they gain.
        """
        if self._last_written > _LARGE_WRITE_BYTES:
            return False
        start = max(self._zeroed, self.position)
        if start >= min(self.size, self.position + AHEAD_BYTES):
            return False
        self._zeroed = min(self.size, start + len(_ZEROS))
        self._file.write_at(start, _ZEROS[: self._zeroed - start])
        return True

    def close(self) -> None:
        self._file.close()


def size_of(records: list[tuple[int, bytes]]) -> int:
    """The space that `records` take in a segment."""
    return sum(record_bytes(len(data)) for _, data in records)
