"""Replays change files on top of a snapshot, and writes the result as a new snapshot.

etcd's `key` bucket is a log of changes in revision order, so replaying means appending rows. The
revisions and versions are therefore the original ones.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import IO, BinaryIO, NamedTuple, TypeVar

from esker.backup.catalog import Catalog, Point
from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile
from esker.backup.files import Change, File, fetch_changes, fetch_snapshot, unpack_changes
from esker.bbolt.layout import Row
from esker.bbolt.reader import BboltFile, DamagedFile, FileBytes
from esker.bbolt.writer import BboltWriter
from esker.mvcc.revision import decode_row_key, is_tombstone, row_key, tombstone_key
from esker.node.codec.descriptors import protobuf_class
from esker.node.storage.etcd_files.convert import append_digest
from esker.node.storage.etcd_files.rows import EtcdKeyValue, EtcdLease
from esker.node.storage.restore import is_kubernetes_key
from esker.reporter import SILENT, Reporter
from esker.snapshots.files import atomic_write

Result = TypeVar("Result")

KUBERNETES_BUMP = 1_000_000_000
_DOWNLOADS = 16
"""Change files that are fetched at once. An hour has 3,600, and S3 takes about 50 ms for each."""
_COMPACTION_MARKS = (b"finishedCompactRev", b"scheduledCompactRev")

_KeyValue, _Lease = protobuf_class(EtcdKeyValue), protobuf_class(EtcdLease)


def snapshot_revisions(snapshot: BboltFile) -> tuple[int, int]:
    """Return a snapshot's compaction revision and its current revision. Raises DamagedFile."""
    meta = dict(_rows(snapshot, b"meta"))
    marks = [decode_row_key(meta[name]).main for name in _COMPACTION_MARKS if name in meta]
    last = snapshot.last_key(b"key")
    return max(marks, default=0), max(*marks, 1, decode_row_key(last).main if last else 1)


def _rows(snapshot: BboltFile, bucket: bytes) -> Iterator[Row]:
    return chain.from_iterable(leaf.rows for leaf in snapshot.leaves(bucket))


def fetch_all(
    destination: Destination,
    files: Sequence[File],
    fetch: Callable[[Destination, File], Result],
    reporter: Reporter,
) -> Iterator[tuple[File, Result]]:
    """Yield each file with the result of `fetch`, in order, with a progress bar."""
    with ThreadPoolExecutor(_DOWNLOADS) as pool, reporter.counting("read changes") as progress:
        for start in range(0, len(files), _DOWNLOADS):
            batch = files[start : start + _DOWNLOADS]
            yield from zip(batch, pool.map(partial(fetch, destination), batch), strict=True)
            progress.reach(start + len(batch), len(files))


class Tail:
    """The changes of the revisions (after, revision], verified and kept in a temporary file.

    - `compacted`: how far the cluster had compacted its history by then.
    - `leases`: the TTL of each lease that a changed key is still attached to; 0 if unknown.
    """

    def __init__(self, spool: IO[bytes], after: int, revision: int) -> None:
        self.after, self.revision, self.compacted = after, revision, 0
        self.leases: dict[int, int] = {}
        self._spool = spool
        self._stored: list[tuple[File, int]] = []

    def load(self, destination: Destination, files: Sequence[File], reporter: Reporter) -> None:
        """Download a `Generation.chain`. Raises BadBackupFile."""
        ttls: dict[int, int] = {}
        attached: dict[bytes, int] = {}
        for file, data in fetch_all(destination, files, fetch_changes, reporter):
            contents = unpack_changes(file, data)
            self.compacted = max(self.compacted, min(contents.compacted, self.revision))
            ttls |= contents.ttls
            for change in self._new(
                contents.changes, self._stored[-1][0].last if self._stored else 0
            ):
                if change.lease:
                    attached[change.key] = change.lease
                else:
                    attached.pop(change.key, None)
            self._stored.append((file, self._spool.write(data)))
        self.leases = {lease: ttls.get(lease, 0) for lease in attached.values()}

    def rows(self) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield (row key, key, message) as in etcd's `key` bucket."""
        self._spool.seek(0)
        main = sub = 0
        for file, size in self._stored:
            for change in self._new(unpack_changes(file, self._spool.read(size)).changes, main):
                main, sub = change.revision, sub + 1 if change.revision == main else 0
                if change.message:
                    yield row_key(main, sub), change.key, change.message
                else:
                    tombstone = _KeyValue(key=change.key).SerializeToString()
                    yield tombstone_key(main, sub), change.key, tombstone

    def _new(self, changes: list[Change], reached: int) -> list[Change]:
        """Drop what is out of range or overlaps the previous file."""
        after = max(reached, self.after)
        return [change for change in changes if after < change.revision <= self.revision]

    def lease_rows(self, existing: dict[bytes, bytes], default_ttl: int) -> tuple[list[Row], int]:
        """Add `leases` to etcd's `lease` bucket. Also return how many got `default_ttl`."""
        rows, guessed = dict(existing), 0
        for lease, ttl in self.leases.items():
            key = lease.to_bytes(8, "big", signed=True)
            if ttl or key not in rows:
                rows[key] = _Lease(ID=lease, TTL=ttl or default_ttl).SerializeToString()
                guessed += not ttl
        return sorted(rows.items()), guessed


class History:
    """A cluster's database at `tail.revision`: a snapshot and the changes since."""

    def __init__(self, base: File, snapshot: BboltFile, tail: Tail) -> None:
        self.base, self.tail = base, tail
        self._snapshot = snapshot
        self.compacted = max(tail.compacted, snapshot_revisions(snapshot)[0])

    def rows(self) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield every change as (row key, key, message), in revision order."""
        for position, message in _rows(self._snapshot, b"key"):
            # `etcdutl snapshot restore --bump-revision` leaves a row without a key.
            if key := _KeyValue.FromString(message).key:
                yield position, key, message
        yield from self.tail.rows()

    def _live_rows(self, revision: int) -> dict[bytes, bytes]:
        """Return the row key of every key that exists at `revision`."""
        live: dict[bytes, bytes] = {}
        end = row_key(revision + 1, 0)
        for position, key, _ in self.rows():
            if position >= end:
                break
            if is_tombstone(position):
                live.pop(key, None)
            else:
                live[key] = position
        return live

    def write(self, file: BinaryIO, compacted: int, leases: list[Row], reporter: Reporter) -> None:
        """Write an etcd database that is compacted at `compacted`, and has no alarms.

        A `compacted` beyond the last change becomes the database's current revision.
        """
        meta = dict(_rows(self._snapshot, b"meta"))
        if compacted:
            meta |= dict.fromkeys(_COMPACTION_MARKS, row_key(compacted, 0))
        replaced = {
            b"key": self._uncompacted(compacted, reporter),
            b"lease": leases,
            b"meta": sorted(meta.items()),
            b"alarm": [],
        }
        writer = BboltWriter(file)
        for bucket in self._snapshot.buckets:
            writer.add_bucket(bucket, replaced.get(bucket, _rows(self._snapshot, bucket)))
        writer.finish()

    def lease_rows(self, default_ttl: int) -> tuple[list[Row], int]:
        """Return the snapshot's leases and the newer ones, and how many got `default_ttl`."""
        return self.tail.lease_rows(dict(_rows(self._snapshot, b"lease")), default_ttl)

    def _uncompacted(self, compacted: int, reporter: Reporter) -> Iterator[Row]:
        live = self._live_rows(compacted)
        # A watch may start at the compaction revision, so that revision keeps its deletes.
        start, shown = row_key(compacted, 0), 0
        with reporter.counting("write revisions") as progress:
            for position, key, message in self.rows():
                if position >= start or live.get(key) == position:
                    yield position, message
                if (shown := shown + 1) % 4096 == 0:
                    progress.reach(decode_row_key(position).main, self.tail.revision)


@contextmanager
def open_history(catalog: Catalog, point: Point, reporter: Reporter = SILENT) -> Iterator[History]:
    """Download what `point` needs into temporary files, and verify it.

    If a file is bad, other files are used where possible, with a warning. Raises BackupError.
    """
    bad: dict[str, str] = {}
    while plan := (generation := point.generation.without(bad)).plan(point.revision):
        with ExitStack() as stack:
            copy, spool = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(2))
            tail = Tail(spool, plan[0].last, point.revision)
            try:
                fetch_snapshot(catalog.destination, plan[0], copy)
                tail.load(catalog.destination, plan[1], reporter)
            except BadBackupFile as error:
                bad[error.name] = str(error)
                continue
            for problem in bad.values():
                reporter.note(f"Warning: {problem}; using other files instead.")
            try:
                snapshot = BboltFile(FileBytes(copy))
                if snapshot_revisions(snapshot)[1] != plan[0].last:
                    raise DamagedFile("its revision is not the one in its name")
                yield History(plan[0], snapshot, tail)
            except DamagedFile as error:
                raise BackupError(f"{plan[0].name} is damaged: {error}") from error
            return
    raise catalog.unrestorable(Point(generation, point.revision), ", and ".join(bad.values()))


class Restored(NamedTuple):
    """`revision` includes any bump. `snapshot_time` is that of the users and roles."""

    revision: int
    snapshot_time: float
    guessed_ttls: int


def write_snapshot(
    catalog: Catalog,
    point: Point,
    path: str,
    *,
    bump: int | None,
    lease_ttl: int = 60,
    reporter: Reporter = SILENT,
) -> Restored:
    """Durably write `point` as a snapshot in etcd's format, with the history that the cluster had.

    With `bump`, the revision becomes that much higher than any in the backup, and all history is
    compacted. None bumps only Kubernetes data. On BackupError or OSError, `path` is not created.
    """
    with open_history(catalog, point, reporter) as history, atomic_write(path) as part:
        if bump is None:
            kubernetes = any(is_kubernetes_key(key) for _, key, _ in history.rows())
            bump = KUBERNETES_BUMP if kubernetes else 0
        revision = catalog.highest + bump if bump else point.revision
        leases, guessed = history.lease_rows(lease_ttl)
        with open(part, "wb") as file:
            os.fchmod(file.fileno(), 0o600)
            history.write(file, revision if bump else history.compacted, leases, reporter)
        append_digest(part)
    return Restored(revision, history.base.time, guessed)


def keys_at(
    catalog: Catalog, point: Point, key: bytes, range_end: bytes, reporter: Reporter = SILENT
) -> dict[bytes, bytes]:
    """Return the serialized mvccpb.KeyValue of each key in a range, given as in a Range request."""
    end = range_end or key + b"\0"
    found: dict[bytes, bytes] = {}
    with open_history(catalog, point, reporter) as history:
        for position, each, message in history.rows():
            if key <= each and (each < end or end == b"\0"):
                if is_tombstone(position):
                    found.pop(each, None)
                else:
                    found[each] = message
    return found
