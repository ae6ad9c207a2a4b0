"""Received snapshots: files with the whole state of a leader, which replaces the state of this
member.

    member/snap/
        00000000000003e8-8587d865.snap.db   the state after entry 1000, complete and durable; CRC-32
        00000000000007d0-3.snap.tmp         being received: index 2000, term 3

A file gets its final name only when it is complete and durable, and no fault was found in it. From
then on raft relies on the file, and a faulty file would make every later start fail. Before the
receiver calls `finish`, it checks that the bytes are those of the sender. A temporary file that
exists at the start comes from a reception that the last process did not finish.

A database has no checksums of its own, so the name of the file has the checksum of its bytes. After
a restart a member uses a file only if it is `intact`, and removes all other files. A running member
has checked its files itself, so it installs them without reading them once more.

When another leader sends the same state again, the bytes may differ. Then there are two files of
the same state. The first file stays, because its installation may have begun. Both files are
removed when the installation is complete.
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

PIECE_BYTES = 256 << 10
"""The number of bytes that `intact` reads at a time. A sender's chunk has the same size."""

_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{8})\.snap\.db")
_TEMPORARY = ".snap.tmp"


class NoRoom(RaftError):
    """Raised when the disk has no room for a snapshot of this size. Nothing was written."""


class DamagedSnapshot(RaftError):
    """Raised when a received file has faults, so that it cannot be installed."""


class ReceptionEnded(RaftError):
    """Raised by `write` and `finish` when the reception was finished or aborted, or has failed."""


class SnapshotFile(NamedTuple):
    """A complete snapshot: the state after the entry at `index`. `crc` is the CRC-32 that its
    bytes had when they were written.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index()
    crc: int
    path: str


class Snapshotter:
    """The directory of received snapshots. All methods block.

    Only one thread at a time may use a reception.

    _receiving   the unfinished receptions, by the name of their temporary file
    """

    def __init__(
        self,
        disk: Disk,
        path: str,
        *,
        faults: Callable[[str, Snapshot], list[str]] = lambda path, snapshot: [],
        observe: Callable[[float, float], None] = lambda synced, whole: None,
    ) -> None:
        """Make the directory if it does not exist, and remove the files of unfinished receptions.

        `faults(path, snapshot)` returns the faults of a received file as text; it blocks. After
        each successful reception, `observe(synced, whole)` gets the seconds that the sync took, and
        the seconds of the whole reception.
        """
        self.faults = faults
        self.observe = observe
        self._disk = disk
        self._path = path
        self._receiving: dict[str, SnapshotWriter] = {}
        if not disk.exists(path):
            disk.make_dir(path)
            disk.sync_dir(path.rpartition("/")[0] or "/")
        for name in disk.list(path):
            if name.endswith(_TEMPORARY):
                disk.remove(f"{path}/{name}")

    def begin(self, snapshot: Snapshot, size: int = 0) -> SnapshotWriter:
        """Return a writer for a file of `size` bytes (0 means that the size is not known).

        An earlier reception of the same snapshot is aborted. Raises NoRoom or OSError.
        """
        free = self._disk.free_bytes(self._path)
        if size > free:
            raise NoRoom(f"a snapshot of {size} bytes, {free} are free")
        name = f"{snapshot.index:016x}-{snapshot.term:x}{_TEMPORARY}"
        earlier = self._receiving.get(name)
        if earlier is not None:
            earlier.abort()
        temporary = f"{self._path}/{name}"
        writer = SnapshotWriter(self, self._disk, temporary, snapshot)
        self._receiving[name] = writer
        return writer

    def path(self, snapshot: Snapshot) -> str:
        """The path of a file with `snapshot`. This process must have received it."""
        files = self.files_of(snapshot.index)
        assert files, f"the snapshot of index {snapshot.index} is not in {self._path}"
        return files[0].path

    def files_of(self, index: int) -> list[SnapshotFile]:
        """The complete snapshots of the state after the entry at `index`.

        There may be several, because two leaders can send the same state in different bytes.
        """
        return [file for file in self.files() if file.index == index]

    def intact(self, file: SnapshotFile) -> bool:
        """Whether the file still has the bytes that were written. This reads the whole file,
        piece by piece.
        """
        crc = offset = 0
        with closing(self._disk.open(file.path)) as opened:
            while piece := opened.read_at(offset, PIECE_BYTES):
                crc = zlib.crc32(piece, crc)
                offset += len(piece)
        return crc == file.crc

    def files(self) -> list[SnapshotFile]:
        """The complete snapshots, ascending by index."""
        found = []
        for name in self._disk.list(self._path):
            match = _NAME.fullmatch(name)
            if match is not None:
                index, crc = (int(number, 16) for number in match.groups())
                found.append(SnapshotFile(index, crc, f"{self._path}/{name}"))
        return found

    def newest(self) -> SnapshotFile | None:
        """The complete snapshot with the greatest index, or None if there is no complete
        snapshot.
        """
        files = self.files()
        return files[-1] if files else None

    def purge(self, index: int) -> None:
        """Remove the complete snapshots up to `index`. Later snapshots stay, because they may be
        needed.
        """
        dead = [file for file in self.files() if file.index <= index]
        for file in dead:
            self._disk.remove(file.path)
        if dead:
            self._disk.sync_dir(self._path)

    def _publish(self, temporary: str, snapshot: Snapshot, crc: int) -> None:
        self._disk.rename(temporary, f"{self._path}/{snapshot.index:016x}-{crc:08x}.snap.db")
        self._disk.sync_dir(self._path)
        self._forget(temporary)

    def _forget(self, temporary: str) -> None:
        self._receiving.pop(temporary.rpartition("/")[2], None)


class SnapshotWriter:
    """The reception of one snapshot. Call `write` for each chunk in order, and then `finish`.

    `abort` is allowed at any time. After an error the file is removed, and all methods except
    `abort` raise ReceptionEnded.

    received   the number of bytes written so far
    _crc       the checksum of these bytes
    _file      the open file; None when the reception has ended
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
        """Append `chunk`. If this raises OSError, the reception has ended."""
        file = self._open_file()
        try:
            file.write_at(self.received, chunk)
        except OSError:
            self.abort()
            raise
        self.received += len(chunk)
        self._crc = zlib.crc32(chunk, self._crc)

    def finish(self) -> None:
        """Make the received file durable, check it, and give it its final name.

        Call this when all bytes are written. Raises OSError or DamagedSnapshot; then the reception
        has ended.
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
        """End the reception and remove its file. A second call does nothing."""
        if self._file is None:
            return
        self._file.close()
        self._file = None
        self._owner._forget(self._temporary)
        if self._disk.exists(self._temporary):
            self._disk.remove(self._temporary)

    def _open_file(self) -> DiskFile:
        if self._file is None:
            raise ReceptionEnded(self._temporary)
        return self._file
