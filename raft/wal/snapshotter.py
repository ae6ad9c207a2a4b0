"""Received snapshots: files holding a leader's whole state, which will replace this member's.

    member/snap/
        00000000000003e8-8587d865.snap.db   the state at index 1000, complete and durable; CRC-32
        00000000000007d0-3.snap.tmp         being received: index 2000, term 3

A file gets its final name only once it is complete, durable and verified. From then on Raft relies
on it, and a bad file would make every later start fail. The receiver checks the sender's digest
before it calls `finish`. Temporary files found at startup are leftovers of interrupted transfers.

This package cannot read the database, so the file name carries a checksum. After a restart, a
member uses a file only if it is `intact`, and deletes the others. A running member has just
verified its files, so it installs them without rereading them.

Each file is as large as a database, so a member receives and keeps only one at a time.
"""

from __future__ import annotations

import re
import time
import zlib
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from esker.raft.core.errors import RaftError
from esker.raft.core.types import Snapshot
from esker.raft.wal.disk import Disk, DiskFile

SYNC_BYTES = 8 << 20
"""One fsync of the whole file would stall every WAL on the same disk."""
PIECE_BYTES = 256 << 10
"""How much `intact` reads at a time; the same as a sender's chunk."""

_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{8})\.snap\.db")
_TEMPORARY = ".snap.tmp"


class NoRoom(RaftError):
    """The snapshot does not fit on the disk, or another is in its place. Nothing was written."""


class DamagedSnapshot(RaftError):
    """A received file failed verification, and cannot be installed."""


class ReceptionEnded(RaftError):
    """`write` or `finish` was called after the transfer finished, failed or was aborted."""


class SnapshotFile(NamedTuple):
    """A complete snapshot of the state at `index`. `crc` is the CRC-32 of the file as written."""

    index: int  # type: ignore[assignment]  # hides tuple.index()
    crc: int
    path: str


class Snapshotter:
    """The directory of received snapshots. All methods block.

    `_is_receiving` says that a transfer is in progress. One thread at a time may use its writer.
    """

    def __init__(
        self,
        disk: Disk,
        path: str,
        *,
        faults: Callable[[str, Snapshot], list[str]] = lambda path, snapshot: [],
        observe: Callable[[float, float], None] = lambda synced, whole: None,
        make_room: Callable[[int], None] = lambda size: None,
    ) -> None:
        """Create the directory if necessary, and delete the files of unfinished transfers.

        `faults(path, snapshot)` verifies a received file and returns its problems; it may block.
        After each successful transfer, `observe` gets the fsync time and the total time in seconds.
        Before a transfer, `make_room` gets its size, and may delete dispensable files.
        """
        self.faults = faults
        self.observe = observe
        self._make_room = make_room
        self._disk = disk
        self._path = path
        self._is_receiving = False
        if not disk.exists(path):
            disk.make_dir(path)
            disk.sync_dir(path.rpartition("/")[0] or "/")
        for name in disk.list(path):
            if name.endswith(_TEMPORARY):
                disk.remove(f"{path}/{name}")

    def begin(self, snapshot: Snapshot, size: int = 0) -> SnapshotWriter:
        """A writer for a file of `size` bytes (0 if unknown). Raises NoRoom or OSError.

        Complete files are deleted, so Raft must not depend on one.
        """
        if self._is_receiving:
            raise NoRoom("another snapshot is being received")
        self.purge()
        self._make_room(size)
        free = self._disk.free_bytes(self._path)
        if size > free:
            raise NoRoom(f"the snapshot needs {size} bytes, but only {free} are free")
        temporary = f"{self._path}/{snapshot.index:016x}-{snapshot.term:x}{_TEMPORARY}"
        writer = SnapshotWriter(self, self._disk, temporary, snapshot)
        self._is_receiving = True
        return writer

    def is_occupied(self) -> bool:
        """Whether a snapshot is being received, or waits to be installed."""
        return self._is_receiving or bool(self.files())

    def path(self, snapshot: Snapshot) -> str:
        """The path of a file holding `snapshot`, which this process must have received."""
        files = self.files_of(snapshot.index)
        assert files, f"the snapshot of index {snapshot.index} is not in {self._path}"
        return files[0].path

    def files_of(self, index: int) -> list[SnapshotFile]:
        """The complete snapshots at `index`. Earlier releases may have left several."""
        return [file for file in self.files() if file.index == index]

    def intact(self, file: SnapshotFile) -> bool:
        """Whether the file still matches its checksum. Reads the whole file."""
        crc = offset = 0
        with closing(self._disk.open(file.path)) as opened:
            while piece := opened.read_at(offset, PIECE_BYTES):
                crc = zlib.crc32(piece, crc)
                offset += len(piece)
        return crc == file.crc

    def files(self) -> list[SnapshotFile]:
        """The complete snapshots, sorted by index."""
        found = []
        for name in self._disk.list(self._path):
            match = _NAME.fullmatch(name)
            if match is not None:
                index, crc = (int(number, 16) for number in match.groups())
                found.append(SnapshotFile(index, crc, f"{self._path}/{name}"))
        return found

    def purge(self) -> None:
        """Delete the complete snapshots."""
        dead = self.files()
        for file in dead:
            self._disk.remove(file.path)
        if dead:
            self._disk.sync_dir(self._path)

    def _publish(self, temporary: str, snapshot: Snapshot, crc: int) -> None:
        self._disk.rename(temporary, f"{self._path}/{snapshot.index:016x}-{crc:08x}.snap.db")
        self._disk.sync_dir(self._path)
        self._is_receiving = False


class SnapshotWriter:
    """Receives one snapshot: call `write` for each chunk in order, then `finish`.

    `abort` may be called at any time. After an error the file is deleted, and every other method
    raises ReceptionEnded.

    received   the number of bytes written so far
    _crc       their checksum
    _file      the open file; None once the transfer has ended
    """

    def __init__(self, owner: Snapshotter, disk: Disk, temporary: str, snapshot: Snapshot) -> None:
        self._owner = owner
        self._disk = disk
        self._temporary = temporary
        self._snapshot = snapshot
        self._file: DiskFile | None = disk.open(temporary, create=True)
        self._begun = time.monotonic()
        self.received = 0
        self._crc = 0

    def write(self, chunk: bytes) -> None:
        """Append `chunk`. An OSError ends the transfer."""
        file = self._open_file()
        try:
            file.write_at(self.received, chunk)
            if self.received % SYNC_BYTES + len(chunk) >= SYNC_BYTES:
                file.sync_data()
        except OSError:
            self.abort()
            raise
        self.received += len(chunk)
        self._crc = zlib.crc32(chunk, self._crc)

    def finish(self) -> None:
        """Sync the complete file, verify it, and give it its final name.

        Raises OSError or DamagedSnapshot, either of which ends the transfer.
        """
        file = self._open_file()
        try:
            before = time.monotonic()
            file.sync()
            synced = time.monotonic() - before
            faults = self._owner.faults(self._temporary, self._snapshot)
            if faults:
                self.abort()
                raise DamagedSnapshot(f"a damaged snapshot: {'; '.join(faults[:3])}")
            self._owner._publish(self._temporary, self._snapshot, self._crc)
        except OSError:
            self.abort()
            raise
        self._file = None
        file.close()
        self._owner.observe(synced, time.monotonic() - self._begun)

    def abort(self) -> None:
        """End the transfer and delete its file. Idempotent."""
        if self._file is None:
            return
        self._file.close()
        self._file = None
        try:
            if self._disk.exists(self._temporary):
                self._disk.remove(self._temporary)
        finally:
            self._owner._is_receiving = False

    def _open_file(self) -> DiskFile:
        if self._file is None:
            raise ReceptionEnded(self._temporary)
        return self._file
