"""A backend without LMDB or threads, with delayed commits and even later syncs.

open batch ─(100 ms, or forced)─► committed ─(forced, or idle)─► durable
                                  survives a kill                survives power loss
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple
from zlib import crc32

import msgspec

from esker.mvcc.backend import META
from esker.mvcc.errors import BackendFailed
from esker.mvcc.lmdb import backend as lmdb_backend
from esker.mvcc.lmdb.readers import OpenReaders, Reader
from esker.mvcc.lmdb.writer import CommitStats
from esker.mvcc.overlay import Batch, Row
from esker.node.apply.schema import CONF_STATE
from esker.raft.core.types import ConfState, Snapshot
from esker.raft.wal.disk import Disk
from tests.memory_backend import MemoryBackend, MemoryRows

IDLE_SECONDS = 1.0
"""The last commit is synced after this much idle time."""

DEFRAG_SECONDS_MAX = 5.0


class StateFile(msgspec.Struct):
    """A whole database, serialized as in a snapshot."""

    index: int
    term: int
    tables: dict[str, list[Row]]


class DatabaseFile:
    """A member's on-disk database. Power loss may drop commits in `unsynced`, newest first."""

    def __init__(self) -> None:
        self._synced = MemoryRows()
        self._applied = (0, 0)
        self.unsynced: list[Batch] = []

    def commit(self, batch: Batch) -> None:
        self.unsynced.append(batch)

    def sync(self, count: int | None = None) -> None:
        """Make the oldest `count` commits durable (default: all)."""
        for batch in self.unsynced[:count]:
            self._synced.write(batch)
            self._applied = (batch.index, batch.term)
        self.unsynced = self.unsynced[count:] if count is not None else []

    def power_cut(self, kept: int) -> None:
        """Lose all commits except the oldest `kept`."""
        self.sync(kept)
        self.unsynced = []

    def replace(self, state: StateFile) -> None:
        batch = Batch()
        batch.tables = {name: dict(rows) for name, rows in state.tables.items()}
        batch.index, batch.term = state.index, state.term
        self._synced, self.unsynced = MemoryRows(), [batch]
        self.sync()

    @property
    def applied(self) -> tuple[int, int]:
        """(index, term) of the last commit, synced or not."""
        return (self.unsynced[-1].index, self.unsynced[-1].term) if self.unsynced else self._applied

    def rows(self) -> MemoryRows:
        """A copy of the last commit, synced or not."""
        rows = self._synced.copy()
        for batch in self.unsynced:
            rows.write(batch)
        return rows

    def state(self) -> StateFile:
        tables = {name: list(rows.items()) for name, rows in self.rows().tables.items()}
        return StateFile(*self.applied, tables)


class _Info(NamedTuple):
    rebuilding: str
    readers: int
    generation: int


class SimBackend(MemoryBackend):
    """Stands in for `mvcc.lmdb.backend.LmdbBackend`, on top of a `DatabaseFile`.

    `seconds()` returns the duration of the next commit. `effects` is a CRC-32 of all changes since
    it was last reset to 0.

    The file grows as LMDB's does: the space that a commit frees is not reused while an earlier one
    is being read. `_freed` is the total that commits have freed, and `_pins` has its value at the
    start of each reader.
    """

    def __init__(
        self,
        database_file: DatabaseFile,
        disk: Disk,
        *,
        seconds: Callable[[], float],
        batch_seconds: float = 0.1,
        on_commit: Callable[[CommitStats], None] = lambda stats: None,
        hit: Callable[[str], None] = lambda name: None,
    ) -> None:
        # LMDB syncs on open, because a previous process may have left commits in the page cache.
        database_file.sync()
        super().__init__(database_file.rows(), database_file.applied, hold=True)
        self._file = database_file
        self._disk = disk
        self._seconds = seconds
        self._batch_seconds = batch_seconds
        self._on_commit = on_commit
        self._hit = hit
        self._loop = asyncio.get_running_loop()
        self._committed_at = self._loop.time()
        self._committing = False
        self._rebuilding = ""
        self._dead = False
        self._resume: Callable[[], None] | None = None
        self._generation = 1
        self._readers = OpenReaders()
        self._freed = 0
        self._pins: dict[Reader, int] = {}
        self.effects = 0

    # Rows

    def put(self, table: str, key: bytes, value: bytes) -> None:
        super().put(table, key, value)
        self.effects = crc32(value, crc32(key, crc32(table.encode(), self.effects)))

    def delete_many(self, table: str, keys: Sequence[bytes]) -> None:
        super().delete_many(table, keys)
        for key in keys:
            self.effects = crc32(b"deleted", crc32(key, crc32(table.encode(), self.effects)))

    def rows(self, table: str) -> list[Row]:
        """All rows of a table, committed or not."""
        return self.range(table, b"", b"\xff" * 40, 0)

    # Closing batches

    def end_entries(self, index: int, term: int) -> None:
        super().end_entries(index, term)
        if self._open.sync:
            self._begin()
        self.poll()

    def force_commit(self, done: Callable[[], None] | None = None) -> None:
        super().force_commit(done)
        self._begin()

    def blocked(self, resume: Callable[[], None]) -> bool:
        if not self._in_entry and self.pending_bytes() > lmdb_backend.OVERLAY_BYTES_MAX:
            self._resume = resume
            self._begin()
        return not self._in_entry and self._resume is not None

    def poll(self) -> None:
        self._limit_readers()
        now, batch = self._loop.time(), self._open
        if self._has_changes():
            batch.opened_at = now if batch.opened_at is None else batch.opened_at
            if now - batch.opened_at >= self._batch_seconds:
                self._begin()
        elif self._file.unsynced and now - self._committed_at >= IDLE_SECONDS:
            self.force_commit()

    def _begin(self) -> None:
        if not (self._committing or self._rebuilding == "install" or self._dead):
            self._committing = True
            self._loop.call_later(self._seconds(), self._commit)

    def _commit(self) -> None:
        self._committing = False
        # A batch never closes mid-entry: the next commit starts when the entry ends.
        if self._dead or self._in_entry or self._rebuilding == "install":
            return
        self._hit("backend.before_commit")
        before = self._rows.bytes
        batch = self._store_batch()
        self._freed += max(0, before + batch.size - self._rows.bytes)
        self._bytes_max = max(self._bytes_max, self._rows.bytes + self._pinned_bytes())
        self._limit_readers()
        self._file.commit(batch)
        self._committed_at = self._loop.time()
        if batch.sync:
            self._file.sync()
            self.durable_index = batch.index
        size = self.size()
        self._on_commit(CommitStats(batch.index, self.durable_index, *size, 1, 0.001))
        for done in batch.done:
            done()
        self._resume_apply()

    def _resume_apply(self) -> None:
        resume, self._resume = self._resume, None
        if resume is not None:
            resume()

    def kill(self) -> None:
        """The process was killed: no later write reaches the database file."""
        self._dead = True

    def close(self) -> None:
        """Write and sync all complete entries, leaving out a partially applied one."""
        if not self._dead and not self._in_entry:
            self._file.commit(self._close_batch())
            self._file.sync()
        self._dead = True

    # Snapshots

    def snapshot(self) -> MemoryRows:
        return self._file.rows()

    def open_reader(self) -> Reader:
        reader = Reader(self._generation, self.size())
        self._pins[reader] = self._freed
        reader.resources.callback(self._pins.pop, reader)
        self._readers.add(reader)
        return reader

    def _pinned_bytes(self) -> int:
        starts = [at for each, at in self._pins.items() if each.number == self._generation]
        return self._freed - min(starts, default=self._freed)

    def _limit_readers(self) -> None:
        self._readers.limit(self._generation, self.size(), lambda: 1 << 40)

    def make_room(self) -> bool:
        if not self._rebuilding:
            self._readers.cancel_replaced(self._generation)
        return not self._rebuilding

    def file_sizes(self) -> list[int]:
        """The sizes of all generations on the disk, including one that is being built."""
        sizes = {each.number: each.file_bytes for each in self._readers}
        size = self.size()
        sizes[self._generation] = size.size
        return [*sizes.values(), *([size.in_use] if self._rebuilding == "defrag" else [])]

    def info(self) -> _Info:
        return _Info(self._rebuilding, len(self._readers), self._generation)

    def scrub(self, done: Callable[[float], None]) -> None:
        self._loop.call_soon(done, 1.0)

    def defragment(self, done: Callable[[Exception | None], None]) -> None:
        if self._rebuilding:
            error = BackendFailed("memory", f"{self._rebuilding} is in progress")
            self._loop.call_soon(done, error)
            return
        self.make_room()
        self._rebuilding = "defrag"

        def finished() -> None:
            self._rebuilding = ""
            self._generation += 1
            self._bytes_max = self._rows.bytes
            done(None)

        self._loop.call_later(min(10 * self._seconds(), DEFRAG_SECONDS_MAX), finished)

    def install(self, path: str, done: Callable[[Exception | None], None]) -> None:
        if self._rebuilding:
            self._loop.call_later(self._seconds(), self.install, path, done)
            return
        self.make_room()
        self._rebuilding = "install"

        def finished() -> None:
            self._hit("install.before_current")
            database_file, superseded = self._file, self._open
            database_file.replace(msgspec.msgpack.decode(self._disk.read(path), type=StateFile))
            self._replace_rows(database_file.rows(), database_file.applied)
            self._generation += 1
            self._bytes_max = self._rows.bytes
            self.durable_index = database_file.applied[0]
            self._hit("install.after_current")
            self._disk.remove(path)
            self._rebuilding = ""
            done(None)
            for each in superseded.done:
                each()
            self._resume_apply()

        self._loop.call_later(5 * self._seconds(), finished)


class SimStateCopy:
    """Implements `raft.net.transport.SnapshotSource` over a database file."""

    def __init__(self, backend: SimBackend) -> None:
        self._reader = backend.open_reader()
        state = backend._file.state()
        self._data = msgspec.msgpack.encode(state)
        self._at = 0
        self.size = len(self._data)
        row = dict(state.tables[META]).get(CONF_STATE)
        conf_state = msgspec.msgpack.decode(row, type=ConfState) if row else ConfState()
        self.snapshot = Snapshot(state.index, state.term, conf_state)

    def read(self, limit: int) -> bytes:
        chunk = self._data[self._at : self._at + limit]
        if chunk and self._reader.expired:
            raise OSError(self._reader.expired)
        self._at += len(chunk)
        return chunk

    def rejected(self) -> None:
        pass

    def close(self) -> None:
        self._reader.close()
        self._data = b""


def faults_in(disk: Disk) -> Callable[[str, Snapshot], list[str]]:
    """Return a function that lists the problems in a received state file."""

    def faults(path: str, snapshot: Snapshot) -> list[str]:
        try:
            state = msgspec.msgpack.decode(disk.read(path), type=StateFile)
        except msgspec.DecodeError as error:
            return [f"no state: {error}"]
        if (state.index, state.term) != (snapshot.index, snapshot.term):
            return [f"it holds the state of {state.index}, term {state.term}"]
        return []

    return faults
