"""Replays change files on top of a snapshot, and writes the result as a new snapshot.

etcd's `key` bucket is a log of changes in revision order, so replaying means appending rows. The
revisions and versions are therefore the original ones.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO, BinaryIO, NamedTuple, TypeVar

import msgspec

from esker.backup.catalog import Catalog, Generation, Point
from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile, MissingKey
from esker.backup.files import (
    UNKNOWN_AUTH,
    Auth,
    Change,
    Changes,
    File,
    fetch_changes,
    fetch_snapshot,
    read_changes,
    unpack_changes,
)
from esker.backup.live_keys import LiveKeys
from esker.backup.moments import show_time
from esker.bbolt.layout import Row
from esker.bbolt.reader import BboltFile, DamagedFile
from esker.bbolt.writer import BboltWriter
from esker.encryption import NO_KEYS, Keys
from esker.mvcc.revision import decode_row_key, is_tombstone, row_key, tombstone_key
from esker.node.apply.schema import CLUSTER, QUOTA
from esker.node.files.etcd_files.convert import append_digest
from esker.node.files.etcd_files.key_rows import with_revision
from esker.node.files.etcd_files.rows import (
    BUCKETS,
    EtcdKeyValue,
    EtcdLease,
    EtcdMember,
)
from esker.protocol.codec.descriptors import protobuf_class
from esker.snapshots.files import atomic_write, encrypting
from esker.snapshots.reporter import SILENT, Reporter

Result = TypeVar("Result")

UNKNOWN_TTL_SECONDS = 30 * 24 * 3600
"""A lease that lasts too long can be revoked, but keys that expire too soon are gone."""
_LOOK_AHEAD_FILES = 1000
_AUTH_BUCKETS = (b"auth", b"authRoles", b"authUsers")
_DOWNLOADS = 16
"""Change files that are fetched at once. An hour has 3,600, and S3 takes about 50 ms for each."""
_COMPACTION_MARKS = (b"finishedCompactRev", b"scheduledCompactRev")

_KeyValue, _Lease = protobuf_class(EtcdKeyValue), protobuf_class(EtcdLease)


def snapshot_revisions(snapshot: BboltFile) -> tuple[int, int]:
    """Return a snapshot's compaction revision and its current revision. Raises DamagedFile."""
    meta = dict(snapshot.rows(b"meta"))
    marks = [decode_row_key(meta[name]).main for name in _COMPACTION_MARKS if name in meta]
    last = snapshot.last_key(b"key")
    return max(marks, default=0), max(*marks, 1, decode_row_key(last).main if last else 1)


def snapshot_auth(snapshot: BboltFile) -> Auth:
    """Raises DamagedFile."""
    return Auth.stored_in(snapshot.rows(b"auth"))


def snapshot_changes(snapshot: BboltFile) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yield (row key, key, message) in revision order. Raises DamagedFile."""
    for position, message in snapshot.rows(b"key"):
        # `etcdutl snapshot restore --bump-revision` leaves a row without a key.
        if key := _KeyValue.FromString(message).key:
            yield position, key, message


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
    - `auth`: the state of the users and roles at that point.
    - `quota`: the last known `Changes.quota`.
    """

    def __init__(self, spool: IO[bytes], after: int, revision: int) -> None:
        self.after, self.revision, self.compacted = after, revision, 0
        self.leases: dict[int, int] = {}
        self.auth = Auth()
        self.quota: int | None = None
        self._is_auth_confirmed = True
        self._spool = spool
        self._stored: list[tuple[File, int]] = []

    def load(self, destination: Destination, generation: Generation, reporter: Reporter) -> None:
        """Download the files, which must lead to `revision`. Raises BadBackupFile."""
        # Files without changes have the TTLs that were looked up late, and changes of `auth`.
        chain = generation.chain(self.after, self.revision)
        empty = [f for f in generation.changes if self.after <= f.after == f.last <= self.revision]
        files = sorted(chain + empty, key=lambda file: (file.last, file.time))
        ttls: dict[int, int] = {}
        attached: dict[bytes, int] = {}
        for file, data in fetch_all(destination, files, fetch_changes, reporter):
            contents = unpack_changes(file, data)
            self.compacted = max(self.compacted, min(contents.compacted, self.revision))
            self._note_auth(contents)
            if contents.quota is not None:
                self.quota = contents.quota
            ttls |= {lease: ttl or ttls.get(lease, 0) for lease, ttl in contents.ttls.items()}
            if not contents.changes:
                continue
            reached = self._stored[-1][0].last if self._stored else 0
            for change in self._new(contents.changes, reached):
                if change.lease:
                    attached[change.key] = change.lease
                else:
                    attached.pop(change.key, None)
            self._stored.append((file, self._spool.write(data)))
        if not self._is_auth_confirmed:  # A later file may know, or one from another process.
            found = _confirmation(destination, generation, self.revision)
            if found and not self.auth.covers(found.auth):
                self._note_auth(found)
        has_more = bool(files) and contents.more_ttls
        unknown = set(attached.values()) - ttls.keys() if has_more else set()
        later = [
            f for f in generation.changes if f.after >= self.revision and f.last > self.revision
        ]
        ttls |= self._look_ahead(destination, later[:_LOOK_AHEAD_FILES], unknown)
        self.leases = {lease: ttls.get(lease, 0) for lease in attached.values()}

    def _look_ahead(
        self, destination: Destination, files: Sequence[File], unknown: set[int]
    ) -> dict[int, int]:
        """Return the TTLs that later files have for `unknown`."""
        found: dict[int, int] = {}
        for file in files:
            if len(found) == len(unknown):
                break
            with suppress(BadBackupFile):  # The point does not depend on this file.
                contents = read_changes(destination, file)
                found = {k: ttl for k, ttl in contents.ttls.items() if k in unknown} | found
        return found

    def _note_auth(self, contents: Changes) -> None:
        auth = contents.auth
        self._is_auth_confirmed = _confirms(contents, self.revision)
        # If authentication was disabled after `revision`, the secrets may have been deleted first.
        applies = self._is_auth_confirmed and (auth.enabled or contents.last <= self.revision)
        if applies or (auth.enabled and not self.auth.covers(auth)):
            self.auth = auth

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

    def lease_rows(
        self, existing: dict[bytes, bytes], default_ttl: int
    ) -> tuple[list[Row], list[int]]:
        """Add `leases` to etcd's `lease` bucket. Also return those that got `default_ttl`."""
        rows, guessed = {}, []
        for key, row in existing.items():
            # Leave out the remaining TTL, because the lease may have been renewed since.
            stored = _Lease.FromString(row)
            rows[key] = _Lease(ID=stored.ID, TTL=stored.TTL).SerializeToString()
        for lease, ttl in self.leases.items():
            key = lease.to_bytes(8, "big", signed=True)
            if ttl or key not in rows:
                rows[key] = _Lease(ID=lease, TTL=ttl or default_ttl).SerializeToString()
                if not ttl:
                    guessed.append(lease)
        return sorted(rows.items()), guessed

    def cluster_rows(self) -> dict[bytes, bytes | None]:
        """Return the changes to esker's `cluster` table. None deletes a row."""
        if self.quota is None:
            return {}
        return {QUOTA: b"%d" % self.quota if self.quota else None}


class History:
    """A cluster's database at `tail.revision`: a snapshot and the changes since.

    `auth` is the snapshot's state, which may be older than `tail.auth`.
    """

    def __init__(self, base: File, snapshot: BboltFile, tail: Tail) -> None:
        self.base, self.tail = base, tail
        self.auth = snapshot_auth(snapshot)
        self.snapshot = snapshot
        self.compacted = max(tail.compacted, snapshot_revisions(snapshot)[0])

    def rows(self) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield every change as (row key, key, message), in revision order."""
        yield from snapshot_changes(self.snapshot)
        yield from self.tail.rows()

    def members(self) -> list[EtcdMember]:
        """Return the members at the time of the snapshot that had started by then."""
        try:
            rows = self.snapshot.rows(b"members")
            found = [msgspec.json.decode(row, type=EtcdMember) for _, row in rows]
        except msgspec.DecodeError as error:
            raise DamagedFile(f"a member cannot be decoded: {error}") from error
        return sorted((each for each in found if each.name), key=lambda each: each.name)

    def _live_rows(self, revision: int) -> bytearray:
        """Return a flag for each of the rows up to `revision`: whether it is current then."""
        flags, end = bytearray(), row_key(revision + 1, 0)

        def numbered() -> Iterator[tuple[bytes, bytes | None]]:
            for position, key, _ in self.rows():
                if position >= end:
                    break
                yield key, None if is_tombstone(position) else len(flags).to_bytes(5)
                flags.append(False)

        with tempfile.TemporaryFile() as spool:
            for _, number in LiveKeys(spool, numbered()):
                flags[int.from_bytes(number)] = True
        return flags

    def write(
        self, file: BinaryIO, compacted: int, buckets: dict[bytes, list[Row]], reporter: Reporter
    ) -> None:
        """Write an etcd database that is compacted at `compacted`, and has no alarms. `buckets`
        replace the snapshot's.

        A `compacted` beyond the last change becomes the database's current revision.
        """
        meta = dict(self.snapshot.rows(b"meta"))
        if compacted:
            meta |= dict.fromkeys(_COMPACTION_MARKS, row_key(compacted, 0))
        replaced: dict[bytes, Iterable[Row]] = {
            **buckets,
            b"key": with_revision(self._uncompacted(compacted, reporter), compacted),
            b"meta": sorted(meta.items()),
            b"alarm": [],
        }
        writer = BboltWriter(file)
        for bucket in sorted({*self.snapshot.buckets, *buckets}):
            writer.add_bucket(bucket, replaced.get(bucket, self.snapshot.rows(bucket)))
        writer.finish()

    def _uncompacted(self, compacted: int, reporter: Reporter) -> Iterator[Row]:
        live = self._live_rows(compacted)
        # A watch may start at the compaction revision, so that revision keeps its deletes.
        start = row_key(compacted, 0)
        with reporter.counting("write revisions") as progress:
            for number, (position, _, message) in enumerate(self.rows()):
                if position >= start or live[number]:
                    yield position, message
                if number % 4096 == 4095:
                    progress.reach(decode_row_key(position).main, self.tail.revision)


@contextmanager
def open_history(catalog: Catalog, point: Point, reporter: Reporter = SILENT) -> Iterator[History]:
    """Download what `point` needs into temporary files, and verify it.

    If a file is bad, other files are used where possible, with a warning. Raises BackupError.
    """
    bad: dict[str, str] = {}
    usable = point.generation.without_retired(catalog.destination.keys, point.revision)
    while plan := (generation := usable.without(bad)).plan(point.revision):
        with ExitStack() as stack:
            copy, spool = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(2))
            tail = Tail(spool, plan[0].last, point.revision)
            try:
                fetch_snapshot(catalog.destination, plan[0], copy)
                tail.load(catalog.destination, generation, reporter)
            except BadBackupFile as error:
                bad[error.name] = str(error)
                continue
            except MissingKey as error:
                if not bad:
                    raise
                bad[plan[0].name] = str(error)  # The cause is the damage, not the key.
                break
            for problem in bad.values():
                reporter.note(f"Warning: {problem}; using other files instead.")
            try:
                snapshot = BboltFile(copy)
                if snapshot_revisions(snapshot)[1] != plan[0].last:
                    raise DamagedFile("its revision is not the one in its name")
                yield History(plan[0], snapshot, tail)
            except DamagedFile as error:
                raise BackupError(f"{plan[0].name} is damaged: {error}") from error
            return
    raise catalog.unrestorable(Point(generation, point.revision), ", and ".join(bad.values()))


class Restored(NamedTuple):
    """What `write_snapshot` has written.

    - `revision`: includes any bump.
    - `snapshot_time`, `auth`: those of the users and roles. They should cover `wanted_auth`.
    - `guessed`: the leases whose TTLs are unknown.
    """

    revision: int
    snapshot_time: float
    auth: Auth
    wanted_auth: Auth
    guessed: list[int]
    members: list[EtcdMember]


def write_snapshot(
    catalog: Catalog,
    point: Point,
    path: str,
    *,
    bump: int,
    lease_ttl: int = UNKNOWN_TTL_SECONDS,
    old_auth: bool = False,
    keys: Keys = NO_KEYS,
    reporter: Reporter = SILENT,
) -> Restored:
    """Durably write `point` as a snapshot in etcd's format, with the history that the cluster had.

    With `bump`, the revision becomes that much higher than any in the backup, and all history is
    compacted. If users or roles have changed since the snapshot, they come from a later one. If
    there is none, this raises BackupError unless `old_auth`. On that or OSError, `path` is not
    created. With `keys`, it is encrypted.
    """
    with open_history(catalog, point, reporter) as history, atomic_write(path) as part:
        wanted, source = history.tail.auth, history.base._replace(auth=history.auth)
        leases, guessed = history.tail.lease_rows(dict(history.snapshot.rows(b"lease")), lease_ttl)
        buckets = {b"lease": leases}
        if changed := history.tail.cluster_rows():
            rows = {**dict(history.snapshot.rows(BUCKETS[CLUSTER])), **changed}
            buckets[BUCKETS[CLUSTER]] = sorted((key, row) for key, row in rows.items() if row)
        if not source.auth.covers(wanted):
            if later := _later_auth(catalog, point, history):
                source, users = later
                buckets |= users
                wanted = source.auth
            elif wanted.enabled and not old_auth:
                raise stale_auth(history.auth, f"the snapshot from {show_time(source.time)}")
        revision, members = catalog.highest + bump if bump else point.revision, history.members()
        with encrypting(part, keys) as plain:
            with open(plain, "wb") as file:
                os.fchmod(file.fileno(), 0o600)
                history.write(file, revision if bump else history.compacted, buckets, reporter)
            append_digest(plain)
    return Restored(revision, source.time, source.auth, wanted, guessed, members)


def _later_auth(
    catalog: Catalog, point: Point, history: History
) -> tuple[File, dict[bytes, list[Row]]] | None:
    """Return the first intact snapshot that has the point's users and roles, with its buckets."""
    epoch = [each for each in catalog.everything if each.epoch == point.generation.epoch]
    first, wanted = history.base.last, history.tail.auth
    if wanted == UNKNOWN_AUTH:
        first, wanted = point.revision + 1, Auth(enabled=True)
    for file in sorted(file for each in epoch for file in each.snapshots):
        if file.last >= first and file.auth.covers(wanted):
            with tempfile.TemporaryFile() as copy, suppress(BadBackupFile):
                fetch_snapshot(catalog.destination, file, copy)
                snapshot = BboltFile(copy)
                return file, {bucket: list(snapshot.rows(bucket)) for bucket in _AUTH_BUCKETS}
    return None


def last_confirmed(catalog: Catalog, point: Point) -> Point:
    """Return `point`, or else the last one before it whose users and roles are known.

    If the cluster or the backup dies during a round, the changes of that round are stored without
    that knowledge. It is also missing between two readings if authentication may have been disabled
    in between (`Changes.auth_since`).
    """
    destination = catalog.destination
    generation = point.generation.without_retired(destination.keys, point.revision)
    if _confirmation(destination, generation, point.revision):
        return point
    base = max(file.last for file in generation.snapshots if file.last <= point.revision)
    files = [
        file for file in generation.changes if base < file.last and file.after < point.revision
    ]
    for file in sorted(files, key=lambda file: (file.last, file.time), reverse=True):
        try:
            contents = read_changes(destination, file)
        except BadBackupFile as error:
            rest = generation.without([file.name])
            if not rest.plan(point.revision):
                raise catalog.unrestorable(Point(rest, point.revision), str(error)) from error
        else:
            if file.last < point.revision and _confirms(contents, file.last):
                # A restore of that point may go by another process's file.
                return last_confirmed(catalog, Point(generation, file.last))
    return Point(generation, base)


def _confirmation(
    destination: Destination, generation: Generation, revision: int
) -> Changes | None:
    """Return the first intact file with a reading of `auth` after `revision`, if it holds there."""
    files = [file for file in generation.changes if file.last >= revision]
    for file in sorted(files, key=lambda file: (file.last, file.time)):
        with suppress(BadBackupFile):
            contents = read_changes(destination, file)
            if contents.auth_confirmed:
                return contents if _confirms(contents, revision) else None
    return None


def _confirms(contents: Changes, revision: int) -> bool:
    return contents.auth_confirmed and contents.auth_since <= revision


def describe_unconfirmed(confirmed: Point, point: Point) -> str:
    """Say why `last_confirmed` has returned `confirmed` for `point`, and what to do."""
    return (
        "the backup could not see whether authentication was enabled or access was revoked after"
        f" revision {confirmed.revision}. If neither happened, add --old-auth to get revision"
        f" {point.revision}"
    )


def stale_auth(have: Auth, source: str) -> BackupError:
    """Return the error for users and roles from `source` that have been changed since."""
    if have.enabled:
        problem = f"users or roles may have changed after {source}, so revoked access could work"
    else:
        problem = f"authentication was enabled after {source}, so anyone could read the data"
    return BackupError(
        f"{problem}. To go ahead, add --old-auth, and keep clients away until you have"
        " repeated those changes"
    )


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
