"""Wal: a member's write-ahead log, which stores its term, vote and entries in segment files.

    member/wal/
        0000000000000000-0000000000000001.wal     <sequence>-<index of the next entry>.wal
        0000000000000001-00000000000186a1.wal     the last segment receives appends
        next.tmp                                  the next segment, preallocated
        reserve                                   space for a clean shutdown when the disk is full

    segment:  CRC  METADATA  HARD_STATE | ENTRIES  HARD_STATE | SNAPSHOT | ENTRIES | ... 0 0 0
              `------- header --------'   `-- one append --'

An append is one write and, on request, one fsync. It consists of snapshot markers, then batches of
entries, then the latest hard state. `raft.wal.format` describes the records. Replay follows these
rules:

- An ENTRIES batch starting at index i replaces the entries from i on. A gap is corruption.
- A SNAPSHOT marker (index, term, configuration) is valid once a hard state has committed its index,
  and the log then starts after it. If the log lacks that entry, the marker replaces the whole log.
- The hard state comes last in its append, so it never refers to entries lost in a torn write. If
  only the hard state is lost, the entries may have a higher term than the last surviving one. The
  member cannot have voted in that term, because votes are sent after the fsync, so replay raises
  the term and records no vote.

New segments and the reserve are as large as the database, from 1 MiB up to their limits. So a small
member takes little space, and one that is written to soon has full-sized files.

Opening a log syncs it before anything is acknowledged. A crashed process leaves unsynced data in
the page cache, which its successor would otherwise read, acknowledge, and lose in a power failure.

After a failed write or fsync, every call raises WalFailed: the kernel may have dropped the dirty
pages, and could report success next time. The next process reads what is really on disk.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Final

from esker.raft.codec import encode_entries, encode_hard_state, encode_snapshot
from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import Entry, Snapshot
from esker.raft.wal.disk import Disk, DiskLock
from esker.raft.wal.format import RecordKind
from esker.raft.wal.replay import Replay, Segment, WalError, WalState, replay_directory
from esker.raft.wal.segment_file import SegmentFile, size_of

SEGMENT_BYTES = 64 << 20
"""A full-sized segment: rotation is rare, and it can still be read or deleted in one go."""
RESERVE_BYTES = 64 << 20
"""A full-sized `reserve` file: enough for a last backend commit and one compaction."""
SMALLEST_BYTES: Final = 1 << 20

_RESERVE = "reserve"
_NEXT = "next.tmp"

_log = logging.getLogger("raft.wal.wal")
_now: Final = time.monotonic


class WalFailed(WalError):
    """A write or fsync has failed, in this call or an earlier one. The Wal is unusable."""


class WalLocked(WalError):
    """Another process is using the directory."""


class Wal:
    """An open log. All methods block, and only one thread may use it at a time.

    written_bytes   the total size of the records written since it was opened
    database_bytes  the size of the state machine's file. Any thread may set it.
    _reserved       the size that the reserve was last asked to have
    _segments       all segments, oldest first
    _current        the last segment's file
    _next           the next segment's file, or None
    _hard_state     the latest hard state in the log
    _last_index     the index of the last entry, or of the latest marker if that is higher
    _marker         the index of the latest valid marker; _marker <= _last_index
    _failure        the error that made this log unusable, or None
    """

    def __init__(
        self,
        disk: Disk,
        path: str,
        lock: DiskLock,
        current: SegmentFile,
        replay: Replay,
        *,
        segment_bytes: int,
        reserve_bytes: int,
        hit: Callable[[str], None],
    ) -> None:
        """Use `create` or `open` instead."""
        self.written_bytes = 0
        self.database_bytes = 0
        self._disk = disk
        self._path = path
        self._lock = lock
        self._metadata = replay.metadata
        self._segments = replay.segments
        self._current = current
        self._next: SegmentFile | None = None
        self._segment_bytes = segment_bytes
        self._reserve_bytes = reserve_bytes
        self._reserved = _scaled(0, reserve_bytes)
        self._hard_state = replay.hard_state
        self._last_index = replay.last_index
        self._marker = replay.snapshot.index
        self._failure: OSError | None = None
        self._closed = False
        self._hit = hit

    # -- opening ---------------------------------------------------------------------------------

    @staticmethod
    def create(
        disk: Disk,
        path: str,
        metadata: bytes,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        reserve_bytes: int = RESERVE_BYTES,
        hit: Callable[[str], None] = lambda name: None,
    ) -> Wal:
        """Create an empty log, atomically and durably.

        Raises FileExistsError if `path` exists, or another OSError.
        """
        if disk.exists(path):
            raise FileExistsError(errno.EEXIST, "a WAL already exists", path)
        building = path + ".tmp"
        if disk.exists(building):
            _remove_tree(disk, building)
        disk.make_dir(building)
        replay = Replay()
        replay.metadata = metadata
        replay.segments = [Segment(0, 1)]
        with ExitStack() as undo:
            lock = _lock(disk, building)
            undo.callback(lock.close)
            name = f"{building}/{replay.segments[0].name}"
            current = SegmentFile.create(disk, name, _scaled(0, segment_bytes))
            undo.callback(current.close)
            current.begin(0, metadata, HardState(), 0)
            _grow_reserve(disk, building, _scaled(0, reserve_bytes))
            disk.sync_dir(building)
            disk.rename(building, path)
            disk.sync_dir(_parent(path))
            undo.pop_all()
        limits = {"segment_bytes": segment_bytes, "reserve_bytes": reserve_bytes}
        return Wal(disk, path, lock, current, replay, hit=hit, **limits)

    @staticmethod
    def open(
        disk: Disk,
        path: str,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        reserve_bytes: int = RESERVE_BYTES,
        hit: Callable[[str], None] = lambda name: None,
    ) -> tuple[Wal, WalState]:
        """Open the log at `path` for appending, and return it with its contents.

        A torn tail is truncated, after copying its segment to `<name>.broken`. Raises CorruptWal
        for any other damage, WalLocked, or OSError.
        """
        with ExitStack() as undo:
            lock = _lock(disk, path)
            undo.callback(lock.close)
            replay = replay_directory(disk, path)
            state = replay.state(path)
            current = _reopen_last(disk, path, replay, _scaled(0, segment_bytes))
            undo.callback(current.close)
            _grow_reserve(disk, path, _scaled(0, reserve_bytes))
            undo.pop_all()
        limits = {"segment_bytes": segment_bytes, "reserve_bytes": reserve_bytes}
        return Wal(disk, path, lock, current, replay, hit=hit, **limits), state

    # -- writing ---------------------------------------------------------------------------------

    def append(
        self,
        hard_state: HardState | None,
        entries: list[Entry],
        snapshot: Snapshot | None,
        *,
        sync: bool,
    ) -> None:
        """Write one job; with `sync`, it is durable on return. Raises WalFailed."""
        self.append_jobs([WalJob(hard_state, entries, snapshot)], sync=sync)

    def append_jobs(self, jobs: list[WalJob], *, sync: bool) -> float:
        """Like `append` for several jobs, with one write and at most one fsync.

        Returns the `time.monotonic()` between the two.
        """
        self._check_usable()
        try:
            return self._append(jobs, sync)
        except OSError as error:
            raise self._failed(error) from error

    def prepare(self) -> bool:
        """Do a millisecond or two of work that speeds up later writes. False if there is none.

        A step grows the reserve, zeroes preallocated space or, once the segment is half full,
        creates the next one.
        """
        self._check_usable()
        try:
            return self._prepare()
        except OSError as error:
            raise self._failed(error) from error

    def release(self, index: int) -> None:
        """Delete all but the newest of the segments that end before `index`.

        Segments after the latest valid marker are kept, because replay starts there.
        """
        self._check_usable()
        try:
            self._release(min(index, self._marker + 1))
        except OSError as error:
            raise self._failed(error) from error

    def close(self) -> None:
        """Close the files without syncing, and release the lock. Idempotent."""
        if self._closed:
            return
        self._closed = True
        for held in (self._current, self._next, self._lock):
            if held is not None:
                held.close()

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise WalFailed(f"the WAL failed earlier: {self._failure}") from self._failure
        assert not self._closed, "the WAL is closed"

    def _failed(self, error: OSError) -> WalFailed:
        self._failure = error
        if error.errno == errno.ENOSPC:
            with suppress(OSError):  # The original error is the one worth reporting.
                self._disk.remove(self._join(_RESERVE))
        return WalFailed(f"the WAL in {self._path} cannot be written: {error}")

    def _append(self, jobs: list[WalJob], sync: bool) -> float:
        records: list[tuple[int, bytes]] = []
        hard_state, last_index, marker = self._hard_state, self._last_index, self._marker
        for job in jobs:
            if job.snapshot is not None:
                records.append((RecordKind.SNAPSHOT, encode_snapshot(job.snapshot)))
                marker = max(marker, job.snapshot.index)
                last_index = max(last_index, marker)
            if job.entries:
                first = job.entries[0].index
                assert first <= last_index + 1, f"gap in the log: {first} follows {last_index}"
                records.append((RecordKind.ENTRIES, encode_entries(job.entries)))
                last_index = job.entries[-1].index
            if job.hard_state is not None:
                hard_state = job.hard_state
        if not self._hard_state.equals(hard_state.term, hard_state.vote, hard_state.commit):
            records.append((RecordKind.HARD_STATE, encode_hard_state(hard_state)))
        assert marker <= hard_state.commit, f"a marker at {marker} beyond {hard_state.commit}"
        if records:
            if not self._current.has_room(records):
                self._cut(size_of(records))
            self.written_bytes += self._current.write(records)
            self._hard_state, self._last_index, self._marker = hard_state, last_index, marker
        written_at = _now()
        if sync:
            self._sync()
        return written_at

    def _sync(self) -> None:
        if not self._current.synced:
            self._hit("wal.before_sync")
            self._current.sync()
            self._hit("wal.after_sync")

    # -- segments --------------------------------------------------------------------------------

    def _prepare(self) -> bool:
        if (size := _scaled(self.database_bytes, self._reserve_bytes)) > self._reserved:
            self._reserved = size
            _grow_reserve(self._disk, self._path, size)
            return True
        current = self._current
        if current.zero_ahead():
            current.sync()
            return True
        if current.position * 2 < current.size:
            return False
        if self._next is None:
            self._next = self._create_next()
            return True
        if self._next.zero_ahead():
            self._next.sync()
            return True
        return False

    def _create_next(self) -> SegmentFile:
        size = _scaled(self.database_bytes, self._segment_bytes)
        return SegmentFile.create(self._disk, self._join(_NEXT), size)

    def _cut(self, room: int) -> None:
        """Sync the last segment, and continue in a new one with `room` bytes for records.

        The header is written before the rename, so replay never sees a segment without one.
        """
        self._sync()
        self._hit("wal.before_cut")
        last = self._current
        segment = Segment(self._segments[-1].sequence + 1, self._last_index + 1)
        following = self._next = self._next or self._create_next()
        following.begin(last.crc, self._metadata, self._hard_state, room)
        self._disk.rename(self._join(_NEXT), self._join(segment.name))
        self._disk.sync_dir(self._path)
        self._segments.append(segment)
        self._current, self._next = following, None
        last.close()
        self._hit("wal.after_cut")

    def _release(self, index: int) -> None:
        # A segment's valid entries precede the next segment's first index. First indexes need not
        # ascend, because a new leader may have overwritten entries from earlier segments.
        first = [segment.first_index for segment in self._segments]
        holding = max((at for at in range(len(first)) if first[at] <= index), default=0)
        dead = self._segments[: max(0, holding - 1)]
        if not dead:
            return
        # Sync the snapshot marker, and the hard state that commits it, before deleting the segments
        # that it supersedes.
        self._sync()
        for segment in dead:
            self._disk.remove(self._join(segment.name))
            self._segments.remove(segment)
        self._disk.sync_dir(self._path)

    @property
    def segment_path(self) -> str:
        """The path of the segment that receives appends. Any thread may read it."""
        return self._join(self._segments[-1].name)

    def _join(self, name: str) -> str:
        return f"{self._path}/{name}"


def _scaled(database_bytes: int, limit: int) -> int:
    """The next power of two above the database's size, so that a file's size rarely changes."""
    return min(limit, max(SMALLEST_BYTES, 1 << database_bytes.bit_length()))


def _reopen_last(disk: Disk, path: str, replay: Replay, size_min: int) -> SegmentFile:
    """Open the last segment, and durably truncate it after the last valid record."""
    for name in disk.list(path):
        if name.endswith(".tmp"):
            disk.remove(f"{path}/{name}")
    name = f"{path}/{replay.segments[-1].name}"
    file = disk.open(name)
    try:
        size = max(file.size(), size_min)
        if replay.torn is not None:
            _log.warning("wal: torn tail cut: file=%s %s", name, replay.torn)
            _keep_broken(disk, path, name)
            file.truncate(replay.end)
        file.preallocate(size)
        file.sync()
        disk.sync_dir(path)
    except BaseException:
        file.close()
        raise
    return SegmentFile(file, position=replay.end, crc=replay.crc)


def _grow_reserve(disk: Disk, directory: str, size: int) -> None:
    """The reserve stays as it is unless there is room to spare: it must not fill the disk."""
    if size == 0:
        return
    path = f"{directory}/{_RESERVE}"
    with closing(disk.open(path, create=not disk.exists(path))) as file:
        if (missing := size - file.size()) <= 0:
            return
        try:
            if disk.free_bytes(directory) >= 2 * missing:
                file.preallocate(size)
                file.sync()
                return
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            disk.remove(path)  # The failed allocation may have taken all the free space.
        _log.warning("wal: not enough space for the %d-byte reserve file", size)


def _lock(disk: Disk, path: str) -> DiskLock:
    try:
        return disk.lock(path)
    except BlockingIOError as error:
        raise WalLocked(f"another process uses {path}") from error


def _keep_broken(disk: Disk, directory: str, path: str) -> None:
    """Durably copy a segment's records to `<path>.broken`, in place of any segment's older copy."""
    for name in disk.list(directory):
        if name.endswith(".broken"):
            disk.remove(f"{directory}/{name}")
    with closing(disk.open(path + ".broken", create=True)) as copy:
        copy.write_at(0, disk.read(path).rstrip(b"\0"))
        copy.sync()


def _remove_tree(disk: Disk, path: str) -> None:
    for name in disk.list(path):
        disk.remove(f"{path}/{name}")
    disk.remove_dir(path)


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")
