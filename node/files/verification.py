"""Checks the files of a stopped member, or a backup, without changing them or crashing on them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from esker.analyzer.truncation import digests
from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError, MvccError
from esker.mvcc.lmdb.files import batches, verify
from esker.mvcc.lmdb.generations import DATA, current_file
from esker.mvcc.overlay import Row
from esker.mvcc.restore import IndexRestore
from esker.node.apply.schema import CLUSTER, CLUSTER_ID
from esker.node.files.bootstrap import (
    BootstrapError,
    DataLost,
    Directories,
    MemberIdentity,
    check_log_covers,
    check_snapshot_file,
    is_interrupted_founding,
)
from esker.node.files.etcd_files.convert import ConversionError, check_etcd_file, is_etcd_file
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.replay import CorruptWal, WalState, replay_directory


class Verdict(NamedTuple):
    """Whether one part of a backup or a data directory is intact, and what was found."""

    part: str
    intact: bool
    detail: str


class _Database(NamedTuple):
    """`applied` is (index, term). `cluster_id` is 0 if the database has none."""

    verdict: Verdict
    applied: tuple[int, int] = (0, 0)
    cluster_id: int = 0


def salvageable_database(backend: str) -> str | None:
    """Return the newest file in a `backend` directory that is intact and has data, or None.

    CURRENT may be what is damaged, so it is ignored. A start creates an empty database where it
    finds none, and that must not pass for the member's data.
    """
    for path in sorted(Path(backend).glob(f"*/{DATA}"), reverse=True):
        with suppress(MvccError, OSError):  # Such a file cannot be restored either.
            if _check_database(str(path)).applied[0]:
                return str(path)
    return None


def verify_backup(path: str) -> list[Verdict]:
    """Check a snapshot or a database file, esker's or etcd's. Raises NewerFormat or OSError."""
    verdicts = []
    if found := digests(path):
        intact = found[0] == found[1]
        detail = f"the file {'matches' if intact else 'does not match'} its SHA-256 digest"
        verdicts.append(Verdict("digest", intact, detail))
    if not is_etcd_file(path):
        return [*verdicts, _check_database(path).verdict]
    try:
        check_etcd_file(path)
    except ConversionError as error:
        return [*verdicts, Verdict("database", False, str(error))]
    caveat = "" if found else "; without a digest, a changed value cannot be detected"
    return [*verdicts, Verdict("database", True, f"{path}, in etcd's format{caveat}")]


def verify_member(directories: Directories) -> list[Verdict]:
    """Check a member's database and WAL and, if both are intact, that they belong together.

    Raises BlockingIOError if the member is running, NewerFormat, NewerWal or OSError.
    """
    disk = OsDisk()
    with ExitStack() as stack:
        has_wal = disk.exists(directories.wal)
        if has_wal:
            stack.enter_context(closing(disk.lock(directories.wal)))
        database = _check_database(directories.backend)
        if not has_wal:
            return [database.verdict, Verdict("WAL", False, f"{directories.wal} is missing")]
        try:
            replay = replay_directory(disk, directories.wal)
            state = replay.state(directories.wal)
            identity = MemberIdentity.unpack(state.metadata)
        except (CorruptWal, BootstrapError) as error:
            return [database.verdict, Verdict("WAL", False, str(error))]
        detail = f"{directories.wal}, member {identity.member_id:x}, to index {replay.last_index}"
        if replay.torn:
            detail += "; it ends in an incomplete write, which the next start discards"
        verdicts = [database.verdict, Verdict("WAL", True, detail)]
        if database.verdict.intact:
            verdicts.append(_check_fit(database, state, identity, directories))
        for path in filter(disk.exists, (directories.damage_marker, directories.seal)):
            finding = disk.read(path).decode(errors="replace").strip()
            verdicts.append(Verdict("history", False, f"{path} says: {finding}"))
        return verdicts


def _check_database(path: str) -> _Database:
    """Check every page and row of a file or `backend` directory, and the history of each key."""
    cluster: dict[bytes, bytes] = {}

    def inspect(table: str, rows: Iterator[Row]) -> None:
        if table == CLUSTER:
            cluster.update(rows)
        elif table == KEY:
            index = IndexRestore()
            for batch, _ in batches(rows):
                index.add(batch)

    try:
        if not os.path.isfile(path):
            path = current_file(path)
        file = verify(path, inspect)
    except CorruptionError as error:
        return _Database(Verdict("database", False, str(error)))
    detail = f"{path}, at index {file.applied[0]}"
    cluster_id = int.from_bytes(cluster.get(CLUSTER_ID, b""))
    return _Database(Verdict("database", True, detail), file.applied, cluster_id)


def _check_fit(
    database: _Database, state: WalState, identity: MemberIdentity, directories: Directories
) -> Verdict:
    """Apply the rules by which a starting member decides that its files belong together."""
    index, start = database.applied[0], state.snapshot.index
    try:
        if database.cluster_id not in (0, identity.cluster_id):
            raise DataLost(
                f"the database belongs to cluster {database.cluster_id:x}, but the WAL to cluster"
                f" {identity.cluster_id:x}"
            )
        if index < start:
            received = Path(directories.snap).glob("*.snap.db")
            if all(check_snapshot_file(str(path), state.snapshot) for path in received):
                raise DataLost(f"the database is at index {index}; the WAL starts after {start}")
            return Verdict("fit", True, "the next start installs a snapshot that was received")
        if not is_interrupted_founding(identity, state, index):
            check_log_covers(state, database.applied, directories)
    except DataLost as error:
        return Verdict("fit", False, str(error))
    return Verdict("fit", True, "the WAL continues where the database ends")
