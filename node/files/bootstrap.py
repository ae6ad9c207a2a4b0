"""Creates or opens a member's data directory.

    <data-dir>/member/wal/        the WAL; its metadata identifies the member and the cluster
    <data-dir>/member/snap/       received snapshots that are not installed yet
    <data-dir>/member/backend/    the database

The WAL and the database must match even after a crash, so they are created in a fixed order and
checked against each other at every start.

All members of a new cluster start from the same initial state: the member list, at index 1 of term
1. It goes into the database before the WAL is created. A crash in between leaves no WAL, and the
next start repeats both steps. So if the WAL exists, the database has the initial state.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable
from typing import NamedTuple

import msgpack

from esker.mvcc.errors import BackendFailed, CorruptionError, NewerFormat
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.files import verify
from esker.node.apply.lineage import Lineage, digest_of
from esker.node.apply.members import Members, first_members
from esker.node.apply.schema import decoding_rows
from esker.node.config.settings import NodeConfig
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.failpoint import Hit, ignore
from esker.raft.core.ready import HardState
from esker.raft.core.types import ConfState, Position, Snapshot
from esker.raft.wal.disk import Disk, DiskLock
from esker.raft.wal.replay import WalState
from esker.raft.wal.snapshotter import Snapshotter
from esker.raft.wal.wal import Wal

log = logging.getLogger("esker.bootstrap")

FIRST_INDEX = 1
FIRST_TERM = 1
BUILDING = "restoring"
"""The subdirectory of the data directory in which a restore builds the member."""
STAGING = "recovering"
"""The one in which `esker recover` does."""
LEFT_BY_RESTORES = frozenset({BUILDING, STAGING, "serve", "RESTORES"})
"""A data directory that has nothing else still counts as empty. `esker.serve` keeps its sockets in
the third, and e7bb3e32 leaves the last.
"""
CHECK_VOLUMES = "Check --data-dir and --wal-dir, and that the right volumes are mounted"


class BootstrapError(Exception):
    """The member cannot start with this data directory and these flags. The message says why, and
    what to do.
    """


class DataLost(BootstrapError):
    """Files are missing, or do not match each other. The message names them."""


BUMP_AT_BIRTH = "+clock"
"""Ends the `source` of members that replace their fixed bump with the clock's revision when they
meet. They are restored at different times, but must start at the same revision.
"""


def bumps_at_birth(source: str) -> bool:
    return source.endswith(BUMP_AT_BIRTH)


class MemberIdentity(NamedTuple):
    """The member and cluster that a data directory belongs to, stored as the WAL's metadata.

    `peers` are the members, as (ID, peer URLs), of the running cluster that this one has joined.
    They count until the first snapshot arrives. `origin` counts until a snapshot marker has one.
    `source` is the digest of the snapshot that the cluster was restored from, if any. `floor` is
    how far the peers had come when this directory was created (`raft.core.config.Config.floor`).
    """

    member_id: int
    cluster_id: int
    token: str
    peers: list[tuple[int, list[str]]]
    source: str = ""
    floor: Position = Position()
    origin: int = 0

    @property
    def is_restored(self) -> bool:
        """Whether a restore wrote this directory. Members that join inherit only the `source`."""
        return bool(self.source) and not self.peers

    def pack(self) -> bytes:
        """Release 0.4 would skip a bump at birth, and diverge. It refuses a list of pairs."""
        fields, bumps = self._asdict(), self.is_restored and bumps_at_birth(self.source)
        return bytes(msgpack.packb(list(fields.items()) if bumps else fields))

    @classmethod
    def unpack(cls, data: bytes) -> MemberIdentity:
        """Decode WAL metadata. Raises BootstrapError if it is malformed."""
        try:
            stored = {**cls._field_defaults, **dict(msgpack.unpackb(data))}
            stored["floor"] = Position(*stored["floor"])
            return cls(*(stored[name] for name in cls._fields))
        except (ValueError, TypeError, KeyError, msgpack.UnpackException) as error:
            raise BootstrapError(f"cannot read the WAL's metadata: {error}") from error


class Opened(NamedTuple):
    identity: MemberIdentity
    wal: Wal
    wal_state: WalState
    backend: LmdbBackend
    snapshotter: Snapshotter

    def close(self) -> None:
        """Close files that no member has used, or that it has failed to start on."""
        self.wal.close()
        _close_quietly(self.backend)


class Directories(NamedTuple):
    """The paths of a member's directories.

    --wal-dir may already exist, for example as a mount point. The WAL gets its own subdirectory so
    that it can be created atomically: after a crash it is either complete or absent.
    """

    wal: str
    snap: str
    backend: str

    @property
    def member(self) -> str:
        return os.path.dirname(self.backend)

    @property
    def has_separate_wal(self) -> bool:
        """Whether the WAL stays behind if `member` is moved."""
        return not os.path.abspath(self.wal).startswith(os.path.abspath(self.member) + os.sep)

    @property
    def roots(self) -> list[str]:
        """The folders that must be moved to move all of the member's files."""
        return [self.member, self.wal] if self.has_separate_wal else [self.member]

    @property
    def damage_marker(self) -> str:
        return os.path.join(self.member, "DAMAGED")

    @property
    def seal(self) -> str:
        return os.path.join(self.member, "DIVERGED")

    @classmethod
    def of(cls, config: NodeConfig) -> Directories:
        return cls.under(config.data_dir, config.wal_dir)

    @classmethod
    def under(cls, data_dir: str, wal_dir: str) -> Directories:
        member = os.path.join(data_dir, "member")
        return cls(
            os.path.join(wal_dir or member, "wal"),
            os.path.join(member, "snap"),
            os.path.join(member, "backend"),
        )


class Opener(NamedTuple):
    """How to open the WAL, the database and the snapshots. The simulation substitutes its own.

    `faults(path, snapshot)` lists the problems with a received database. `observe_snapshot` gets
    two durations for each received snapshot, in seconds: its fsync, and first byte to durable.
    `make_room(size)` is called before a snapshot of that many bytes is received.
    """

    disk: Disk
    backend: Callable[[str], LmdbBackend]
    wal: type[Wal]
    faults: Callable[[str, Snapshot], list[str]]
    hit: Hit = ignore
    observe_snapshot: Callable[[float, float], None] = lambda synced, whole: None
    make_room: Callable[[int], None] = lambda size: None
    uses_thread: bool = False

    async def verified_backend(self, path: str) -> LmdbBackend:
        """Verifying takes a second per million rows, and a waiting member must keep responding."""
        if self.uses_thread:
            return await asyncio.to_thread(self.backend, path)
        return self.backend(path)

    def snapshotter(self, directories: Directories) -> Snapshotter:
        return Snapshotter(
            self.disk,
            directories.snap,
            faults=self.faults,
            observe=self.observe_snapshot,
            make_room=self.make_room,
        )


async def open_data(
    config: NodeConfig,
    opener: Opener,
    *,
    joining: MemberIdentity | None,
    source: str = "",
    floor: Position = Position(),
    origin: int = 0,
) -> Opened:
    """Open this member's data directory, creating it if needed.

    Raises BootstrapError, CorruptWal or OSError, without losing any data.

    `joining` is this member's identity in a running cluster. `source` is the digest of the snapshot
    that a new cluster is restored from. For `floor`, see `MemberIdentity`. `origin` is a founder's.
    All are ignored if a WAL exists.

    The caller must hold `lock_member` if another process might use the directory.
    """
    disk, directories = opener.disk, Directories.of(config)
    if disk.exists(directories.wal):
        return await reopen_data(config, opener)
    make_directory(disk, os.path.dirname(directories.wal))
    make_directory(disk, directories.backend)
    backend = opener.backend(directories.backend)
    if (index := backend.applied()[0]) > FIRST_INDEX:
        backend.close()
        raise DataLost(
            f"{directories.backend} contains a database at index {index}, but there is no WAL in"
            f" {directories.wal}"
        )
    if joining is not None:
        identity, state = joining, WalState(b"", HardState(), Snapshot(), [])
    else:
        identity, state = _write_initial_state(config, backend, source, origin)
        # `close` commits and syncs. Reopening reads only what is on disk, as after a crash.
        backend.close()
        backend = opener.backend(directories.backend)
        if backend.applied() != (FIRST_INDEX, FIRST_TERM):
            raise BootstrapError(f"failed to write the initial state to {directories.backend}")
    identity = identity._replace(floor=floor)
    state = state._replace(metadata=identity.pack())
    wal = opener.wal.create(disk, directories.wal, state.metadata, hit=opener.hit)
    if joining is None:
        wal.append(state.hard_state, [], state.snapshot, sync=True)
    return Opened(identity, wal, state, backend, opener.snapshotter(directories))


def lock_member(config: NodeConfig, disk: Disk) -> DiskLock:
    """Lock the existing `member` folder. Raises BootstrapError if another process has.

    The WAL's lock is not enough: a process with another --wal-dir would open the live database.
    """
    try:
        return disk.lock(Directories.of(config).member)
    except BlockingIOError as error:
        raise BootstrapError(
            f"{config.data_dir} is in use by another process. Stop that one, or use another"
            " --data-dir"
        ) from error


def make_directory(disk: Disk, path: str) -> None:
    """Create a directory and its parents durably. Otherwise a crash could lose the directory, and
    a synced WAL with it.
    """
    path = os.path.abspath(path)
    if disk.exists(path):
        return
    parent = os.path.dirname(path)
    make_directory(disk, parent)
    with contextlib.suppress(FileExistsError):  # Another process may be creating the same member.
        disk.make_dir(path)
    disk.sync_dir(parent)


def _write_initial_state(
    config: NodeConfig, backend: LmdbBackend, source: str, origin: int
) -> tuple[MemberIdentity, WalState]:
    """Write a new cluster's initial state. It becomes durable when the backend is closed."""
    token = config.initial_cluster_token
    members = Members(backend)
    members.restore()
    first = first_members(config.initial_cluster, token)
    if not members.list():
        members.bootstrap(first, source)
    elif members.list() != first:
        raise BootstrapError(
            f"{config.data_dir} is left over from an interrupted start with a different"
            " --initial-cluster; empty the data directory and start again"
        )
    if origin:
        members.put_origin(origin)
    backend.end_entries(FIRST_INDEX, FIRST_TERM)
    own = sorted(config.initial_cluster[config.name])
    member_id = next(member.ID for member in first if member.peerURLs == own)
    identity = MemberIdentity(member_id, members.cluster_id, token, [], source, origin=origin)
    conf_state = ConfState(voters=tuple(member.ID for member in first))
    snapshot = Snapshot(FIRST_INDEX, FIRST_TERM, conf_state)
    return identity, WalState(identity.pack(), HardState(FIRST_TERM, 0, FIRST_INDEX), snapshot, [])


async def reopen_data(config: NodeConfig, opener: Opener) -> Opened:
    """Like `open_data`, but raises FileNotFoundError if there is no WAL."""
    directories = Directories.of(config)
    wal, state = opener.wal.open(opener.disk, directories.wal, hit=opener.hit)
    with contextlib.ExitStack() as on_error:
        on_error.callback(wal.close)
        identity = MemberIdentity.unpack(state.metadata)
        if not opener.disk.exists(directories.backend):  # It may be about to be moved back.
            raise DataLost(
                f"the database in {directories.backend} is missing, but there is a WAL in"
                f" {directories.wal}"
            )
        backend = await opener.verified_backend(directories.backend)
        on_error.callback(_close_quietly, backend)
        snapshotter = opener.snapshotter(directories)
        await _adopt_snapshot(state, directories, backend, snapshotter)
        members = Members(backend)
        with decoding_rows(backend):
            members.restore()
        if members.cluster_id not in (0, identity.cluster_id):
            raise BootstrapError(
                f"{directories.backend} belongs to cluster {members.cluster_id:x}, but the WAL in"
                f" {directories.wal} belongs to cluster {identity.cluster_id:x}. {CHECK_VOLUMES}"
            )
        if is_interrupted_founding(identity, state, backend.applied()[0]):
            snapshot = Snapshot(FIRST_INDEX, FIRST_TERM, members.conf_state)
            hard_state = HardState(FIRST_TERM, 0, FIRST_INDEX)
            wal.append(hard_state, [], snapshot, sync=True)
            state = state._replace(hard_state=hard_state, snapshot=snapshot)
        check_log_covers(state, backend.applied(), directories)
        _check_same_history(state, backend, directories)
        on_error.pop_all()
    return Opened(identity, wal, state, backend, snapshotter)


def is_interrupted_founding(identity: MemberIdentity, state: WalState, applied: int) -> bool:
    """Whether the first start crashed between creating the WAL and writing the initial state to it.

    A member that has joined may have received that state as a snapshot, and lost its log since.
    """
    is_empty = state.snapshot.index == 0 and not state.entries
    return is_empty and applied == FIRST_INDEX and not identity.peers


def is_unused(state: WalState) -> bool:
    """Whether no member has run on this log, or at least never heard from another."""
    return not state.entries and state.hard_state.term <= FIRST_TERM


def check_log_covers(state: WalState, applied: tuple[int, int], directories: Directories) -> None:
    """Raise DataLost unless the log has the database's last entry.

    An entry is applied only once it is durable in the log. So the log has lost entries, perhaps
    more than the database shows, and this member must not vote with it.
    """
    index, term = applied
    terms = [state.snapshot.term, *(entry.term for entry in state.entries)]
    offset = index - state.snapshot.index
    if offset >= len(terms) or terms[offset] != term:
        raise DataLost(
            f"the database is at index {index} of term {term}, but the WAL in {directories.wal}"
            f" lacks that entry and ends at index {state.snapshot.index + len(state.entries)}"
        )


def _check_same_history(state: WalState, backend: LmdbBackend, directories: Directories) -> None:
    """Raise BootstrapError if the database was built from other entries than the log has.

    A cluster that is founded again with the same flags has the same IDs, indexes and terms.
    """
    lineage = Lineage(backend)
    with decoding_rows(backend):
        lineage.restore()
    for mark in lineage.summary().marks:
        offset = mark.index - state.snapshot.index - 1
        if offset >= 0 and digest_of(state.entries[offset].data) != mark.digest:
            raise BootstrapError(
                f"{directories.backend} and the WAL in {directories.wal} differ at entry"
                f" {mark.index}, so they belong to different clusters. {CHECK_VOLUMES}"
            )


def _close_quietly(backend: LmdbBackend) -> None:
    with contextlib.suppress(BackendFailed, CorruptionError):  # Nothing in it is needed.
        backend.close()


def check_snapshot_file(path: str, snapshot: Snapshot) -> list[str]:
    """Return the problems with a received database, or an empty list."""
    try:
        index, term = verify(path).applied
    except (CorruptionError, NewerFormat) as error:
        return [str(error)]
    if (index, term) != (snapshot.index, snapshot.term):
        return [f"it contains the state at index {index}, term {term}, not at {snapshot.index}"]
    return []


async def _adopt_snapshot(
    state: WalState, directories: Directories, backend: LmdbBackend, snapshotter: Snapshotter
) -> None:
    """Install the snapshot recorded in the WAL if a crash interrupted that, then delete all
    received files. Raises DataLost, with nothing changed, if that snapshot is missing or damaged.
    """
    index = backend.applied()[0]
    wanted = state.snapshot.index
    if index < wanted:
        files = snapshotter.files_of(wanted)
        if not files:
            raise DataLost(
                f"the database in {directories.backend} is missing or older than the WAL: it is at"
                f" index {index}, and the WAL starts after index {wanted}"
            )
        file = next(filter(snapshotter.intact, files), None)
        if file is None:
            raise DataLost(
                f"the WAL starts after the snapshot at index {wanted}, which is damaged:"
                f" {files[0].path} has changed since it was received"
            )
        await wait_for_result(lambda done: backend.install(file.path, done))
        log.info("finished an interrupted snapshot installation", extra={"index": wanted})
    snapshotter.purge()
