"""Wal: the write-ahead log of a member. It stores the term, the vote and the entries in segments.

    member/wal/
        0000000000000000-0000000000000001.wal     <sequence>-<index of the first entry to come>.wal
        0000000000000001-00000000000186a1.wal     the last segment is being filled
        next.tmp                                  the next segment, preallocated
        reserve                                   room for an orderly stop when the disk is full

    segment:  CRC  METADATA  HARD_STATE | ENTRIES  HARD_STATE | SNAPSHOT | ENTRIES | ... 0 0 0
              `---- its own head -----'   `-- one append --'

An append is one write and, if the caller asks for it, one sync. It consists of snapshot markers,
then batches of entries, then the last hard state (term, vote and commit index). `raft.wal.format`
describes the records. Replay reads them by these rules:

- An ENTRIES batch that starts at index i replaces the entries from i on. A hole between batches is
  damage.
- A SNAPSHOT marker (index, term, configuration) is valid once a hard state has committed its index.
  The log then starts after the marker. If the log does not have the entry that the marker names,
  the marker replaces the whole log.
- The hard state comes last in its append, so it never refers to entries that a torn write lost.
  If only the hard state is lost, the entries may have a higher term than the last hard state. This
  member cannot have voted in that term yet, because votes are sent after the sync. So replay raises
  the term and records no vote.

To open a log, the first step is to sync it. A process that dies leaves bytes in the page cache. The
next process would read these bytes, send answers that depend on them, and lose them in a power
failure.

After a failed write or sync, every further call raises WalFailed. The kernel may have dropped the
pages, and may report success the next time. The next process reads what is really on the disk.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import TypeVar

import msgspec

from esker.raft import codec
from esker.raft.core.types import Entry, HardState, Snapshot
from esker.raft.wal.disk import Disk, DiskLock
from esker.raft.wal.format import RecordKind
from esker.raft.wal.replay import Replay, Segment, WalError, WalState, replay_directory
from esker.raft.wal.segment_file import SegmentFile, size_of

SEGMENT_BYTES = 64 << 20
"""The size of a segment. It is large enough that a new segment is rarely needed, and small
enough to read and remove at once.
"""
RESERVE_BYTES = 64 << 20
"""The size of the file `reserve`. When the disk is full, this room is enough for a last commit
of the backend and one compaction.
"""

_RESERVE = "reserve"
_NEXT = "next.tmp"

_log = logging.getLogger("raft.wal.wal")
_T = TypeVar("_T")


class WalFailed(WalError):
    """Raised when a write or sync fails, and by every later call. The Wal cannot be used any
    more.
    """


class WalLocked(WalError):
    """Raised when another process uses this directory."""


class WalJob(msgspec.Struct, frozen=True, gc=False):
    """The writes of one Ready, which is an output of the core. Nothing is written for a field
    that is None or empty.
    """

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    snapshot: Snapshot | None = None


class Wal:
    """An open log. All methods block. Only one thread may use it at a time.

    written_bytes   the size of all records written since the start
    _segments       all segments, oldest first
    _current        the file of the last segment
    _next           the file of the segment to come, or None
    _hard_state     the newest hard state in the log
    _last_index     the index of the last entry, or of the newest marker if that is greater
    _marker         the index of the newest valid marker; _marker <= _last_index
    _failure        the error that has ended this log, or None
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
        hit: Callable[[str], None],
    ) -> None:
        """Set up the object. Other code must call `create` or `open` instead."""
        self.written_bytes = 0
        self._disk = disk
        self._path = path
        self._lock = lock
        self._metadata = replay.metadata
        self._segments = replay.segments
        self._current = current
        self._next: SegmentFile | None = None
        self._segment_bytes = segment_bytes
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
        """Create an empty, durable log. After a crash it exists completely or not at all.

        Raises FileExistsError if `path` exists, and OSError if the disk refuses.
        """
        if disk.exists(path):
            raise FileExistsError(errno.EEXIST, "there is a WAL already", path)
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
            current = SegmentFile.create(disk, name, segment_bytes)
            undo.callback(current.close)
            current.begin(0, metadata, HardState(), 0)
            _make_reserve(disk, building, reserve_bytes)
            disk.sync_dir(building)
            disk.rename(building, path)
            disk.sync_dir(_parent(path))
            undo.pop_all()
        return Wal(disk, path, lock, current, replay, segment_bytes=segment_bytes, hit=hit)

    @staticmethod
    def open(
        disk: Disk,
        path: str,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        reserve_bytes: int = RESERVE_BYTES,
        hit: Callable[[str], None] = lambda name: None,
    ) -> tuple[Wal, WalState]:
        """Open the log at `path` for appends. Return it together with its content.

        If the last segment has a torn tail, the file is copied to `<name>.broken`, and the tail is
        cut off. Raises CorruptWal for any other damage, WalLocked if another process uses the log,
        or OSError.
        """
        with ExitStack() as undo:
            lock = _lock(disk, path)
            undo.callback(lock.close)
            replay = replay_directory(disk, path)
            state = replay.state(path)
            current = _reopen_last(disk, path, replay, segment_bytes)
            undo.callback(current.close)
            _make_reserve(disk, path, reserve_bytes)
            undo.pop_all()
        return Wal(disk, path, lock, current, replay, segment_bytes=segment_bytes, hit=hit), state

    # -- writing ---------------------------------------------------------------------------------

    def append(
        self,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        snapshot: Snapshot | None,
        *,
        sync: bool,
    ) -> None:
        """Write one job. If `sync` is set, the job is durable on return.

        Raises WalFailed if this call or an earlier call fails.
        """
        self.append_jobs((WalJob(hard_state, entries, snapshot),), sync=sync)

    def append_jobs(self, jobs: Sequence[WalJob], *, sync: bool) -> None:
        """Write several jobs in order, with one write and at most one sync. Otherwise like
        `append`.
        """
        self._guarded(lambda: self._append(jobs, sync))

    def prepare(self) -> bool:
        """Do one step of the work that makes later writes faster. Return False if no such work is
        left.

        A step takes a millisecond or two. It writes zeros into the reserved room of a segment. When
        the segment is half full, a step creates the next segment.
        """
        return self._guarded(self._prepare)

    def release(self, index: int) -> None:
        """Remove the segments that only have entries before `index`, except for the newest of them.

        Segments after the newest valid marker stay, because replay starts there.
        """
        self._guarded(lambda: self._release(min(index, self._marker + 1)))

    def close(self) -> None:
        """Close the files without a sync, and release the lock. A second call does nothing."""
        if self._closed:
            return
        self._closed = True
        for held in (self._current, self._next, self._lock):
            if held is not None:
                held.close()

    def _guarded(self, action: Callable[[], _T]) -> _T:
        if self._failure is not None:
            raise WalFailed(f"the WAL failed earlier: {self._failure}") from self._failure
        assert not self._closed, "the WAL is closed"
        try:
            return action()
        except OSError as error:
            self._failure = error
            if error.errno == errno.ENOSPC:
                self._give_up_reserve()
            raise WalFailed(f"the WAL in {self._path} cannot be written: {error}") from error

    def _give_up_reserve(self) -> None:
        # If the disk cannot even remove a file, ignore that error. The caller reports the first
        # error.
        with suppress(OSError):
            self._disk.remove(self._join(_RESERVE))

    def _append(self, jobs: Sequence[WalJob], sync: bool) -> None:
        records: list[tuple[int, bytes]] = []
        hard_state, last_index, marker = self._hard_state, self._last_index, self._marker
        for job in jobs:
            if job.snapshot is not None:
                records.append((RecordKind.SNAPSHOT, codec.encode_snapshot(job.snapshot)))
                marker = max(marker, job.snapshot.index)
                last_index = max(last_index, marker)
            if job.entries:
                first = job.entries[0].index
                assert first <= last_index + 1, f"a hole: {first} behind {last_index}"
                records.append((RecordKind.ENTRIES, codec.encode_entries(job.entries)))
                last_index = job.entries[-1].index
            if job.hard_state is not None:
                hard_state = job.hard_state
        if hard_state != self._hard_state:
            records.append((RecordKind.HARD_STATE, codec.encode_hard_state(hard_state)))
        assert marker <= hard_state.commit, f"a marker at {marker} beyond {hard_state.commit}"
        if records:
            if not self._current.has_room(records):
                self._cut(size_of(records))
            self.written_bytes += self._current.write(records)
            self._hard_state, self._last_index, self._marker = hard_state, last_index, marker
        if sync:
            self._sync()

    def _sync(self) -> None:
        if not self._current.synced:
            self._hit("wal.before_sync")
            self._current.sync()
            self._hit("wal.after_sync")

    # -- segments --------------------------------------------------------------------------------

    def _prepare(self) -> bool:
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
        return SegmentFile.create(self._disk, self._join(_NEXT), self._segment_bytes)

    def _cut(self, room: int) -> None:
        """Make the last segment durable, and continue in a new segment with `room` bytes for
        records.

        The new segment gets its head before it gets its name. So every segment that replay can see
        has a head.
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
        # The valid entries of a segment are before the first index of the next segment. These first
        # indexes need not ascend, because a new leader may have replaced entries of earlier
        # segments.
        first = [segment.first_index for segment in self._segments]
        holding = max((at for at in range(len(first)) if first[at] <= index), default=0)
        dead = self._segments[: max(0, holding - 1)]
        if not dead:
            return
        # Make sure that the marker is durable that makes these segments needless, and the hard
        # state that commits this marker.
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


def _reopen_last(disk: Disk, path: str, replay: Replay, segment_bytes: int) -> SegmentFile:
    """Open the last segment, and cut it off durably after the last good record."""
    for name in disk.list(path):
        if name.endswith(".tmp"):
            disk.remove(f"{path}/{name}")
    name = f"{path}/{replay.segments[-1].name}"
    file = disk.open(name)
    try:
        if replay.torn is not None:
            _log.warning("wal: torn tail cut: file=%s %s", name, replay.torn)
            _keep_broken(disk, name)
            file.truncate(replay.end)
        file.preallocate(segment_bytes)
        file.sync()
        disk.sync_dir(path)
    except BaseException:
        file.close()
        raise
    return SegmentFile(file, position=replay.end, crc=replay.crc)


def _make_reserve(disk: Disk, directory: str, size: int) -> None:
    path = f"{directory}/{_RESERVE}"
    if size == 0 or disk.exists(path):
        return
    file = disk.open(path, create=True)
    try:
        file.preallocate(size)
        file.sync()
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        _log.warning("wal: no room for the reserve of %d bytes", size)
        disk.remove(path)
    finally:
        file.close()


def _lock(disk: Disk, path: str) -> DiskLock:
    try:
        return disk.lock(path)
    except BlockingIOError as error:
        raise WalLocked(f"another process uses {path}") from error


def _keep_broken(disk: Disk, path: str) -> None:
    """Copy the records of a segment to `<path>.broken`, and make the copy durable. An older copy
    is replaced.
    """
    broken = path + ".broken"
    if disk.exists(broken):
        disk.remove(broken)
    with closing(disk.open(broken, create=True)) as copy:
        copy.write_at(0, disk.read(path).rstrip(b"\0"))
        copy.sync()


def _remove_tree(disk: Disk, path: str) -> None:
    for name in disk.list(path):
        disk.remove(f"{path}/{name}")
    disk.remove_dir(path)


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")
