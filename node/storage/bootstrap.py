"""Opening a data directory: for a new cluster, for a new member, and at every later start.

    <data-dir>/member/wal/        the log; its metadata name the member and its cluster
    <data-dir>/member/snap/       received snapshots that are not installed yet
    <data-dir>/member/backend/    the database

The log and the database must fit together, also after a crash. So this module creates them in a
fixed order, and checks at each start that they belong together.

All members of a new cluster begin with the same state: the list of its members, at index 1 of term
1. A member writes this state to its database before it creates its log. If it crashes between these
two steps, there is no log, and the next start repeats both. So if the log exists, the first state
is in the database.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack

from esker.mvcc.errors import BackendFailed
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.generations import applied_in_file, check
from esker.node.apply.members import Members, first_members
from esker.node.config.settings import NodeConfig
from esker.node.runtime.callbacks import wait_for_result
from esker.node.storage.force_new_cluster import force_new_cluster
from esker.raft.core.types import ConfState, HardState, Snapshot
from esker.raft.wal.disk import Disk
from esker.raft.wal.replay import WalState
from esker.raft.wal.snapshotter import SnapshotFile, Snapshotter
from esker.raft.wal.wal import Wal

log = logging.getLogger("esker.bootstrap")

FIRST_INDEX = 1
FIRST_TERM = 1
ETCD_DATABASE = "db"
"""The name of etcd's database, in the directory in which esker has received snapshots."""


class BootstrapError(Exception):
    """The member cannot start from this data directory with these settings. The text gives the
    reason and the solution.
    """


class MemberIdentity(NamedTuple):
    """The member and the cluster that a data directory belongs to. It is stored as the metadata of
    the log.

    `peers` is only used by a member that joins a running cluster. It lists the members that the new
    member has found, as (member id, peer URLs). The new member sends messages to them until it
    receives a snapshot, which contains the list of all members.
    """

    member_id: int
    cluster_id: int
    token: str
    peers: list[tuple[int, list[str]]]

    def pack(self) -> bytes:
        return bytes(msgpack.packb(self._asdict()))

    @classmethod
    def unpack(cls, data: bytes) -> MemberIdentity:
        """Return the identity in these bytes. Raises BootstrapError when they are not the
        metadata of a log.
        """
        try:
            stored = msgpack.unpackb(data)
            return cls(*(stored[name] for name in cls._fields))
        except (ValueError, TypeError, KeyError, msgpack.UnpackException) as error:
            raise BootstrapError(f"the log's metadata cannot be read: {error}") from error


class Opened(NamedTuple):
    """An opened data directory: its log, its database and its received snapshots."""

    identity: MemberIdentity
    wal: Wal
    wal_state: WalState
    backend: LmdbBackend
    snapshotter: Snapshotter


class Directories(NamedTuple):
    """The paths of one member's directories.

    The log always has a new directory of its own within --wal-dir. --wal-dir itself may exist
    already, for instance as the mount point of another disk. So the log's directory can be created
    in one step: after a crash it is complete, or it does not exist.
    """

    wal: str
    snap: str
    backend: str

    @classmethod
    def of(cls, config: NodeConfig) -> Directories:
        member = os.path.join(config.data_dir, "member")
        return cls(
            os.path.join(config.wal_dir or member, "wal"),
            os.path.join(member, "snap"),
            os.path.join(member, "backend"),
        )


class Opener(NamedTuple):
    """The functions that open the log, the database and the snapshots. A simulation replaces them.

    `faults(path, snapshot)` lists the faults of a received database. `observe_snapshot` is called
    for each received snapshot, with the seconds that its sync took and the seconds from its first
    byte until it was durable.
    """

    disk: Disk
    backend: Callable[[str], LmdbBackend]
    wal: Any
    faults: Callable[[str, Snapshot], list[str]]
    hit: Callable[[str], None] = lambda name: None
    observe_snapshot: Callable[[float, float], None] = lambda synced, whole: None

    def snapshotter(self, directories: Directories) -> Snapshotter:
        return Snapshotter(
            self.disk, directories.snap, faults=self.faults, observe=self.observe_snapshot
        )


async def open_data(
    config: NodeConfig, opener: Opener, *, joining: MemberIdentity | None, source: str = ""
) -> Opened:
    """Open the data of this member, or create them.

    Raises BootstrapError, CorruptWal or OSError. No data are lost then.

    `joining` is the identity of this member in a cluster that runs already. `source` is the digest
    of the snapshot from which a new cluster is restored. Both are ignored when there is a log
    already.

    The directory is locked until the log is open, because the log has a lock of its own. So two
    processes cannot create the same member.
    """
    disk, directories = opener.disk, Directories.of(config)
    if disk.exists(os.path.join(directories.snap, ETCD_DATABASE)):
        raise BootstrapError(
            f"{config.data_dir} holds the data of etcd. Convert them to a new directory with"
            f" `eskerctl snapshot restore {os.path.join(directories.snap, ETCD_DATABASE)}"
            " --skip-hash-check --data-dir ...`, or copy the keys from the running etcd with"
            " `eskerctl make-mirror`"
        )
    _make_directory(disk, os.path.dirname(directories.wal))
    _make_directory(disk, directories.backend)
    try:
        lock = disk.lock(os.path.dirname(directories.backend))
    except BlockingIOError as error:
        raise BootstrapError(f"another process uses {config.data_dir}") from error
    try:
        if disk.exists(directories.wal):
            return await _reopen(config, opener, directories)
        return _create(config, opener, directories, joining, source)
    finally:
        lock.close()


def _make_directory(disk: Disk, path: str) -> None:
    """Create a directory and its parents, and sync them. Otherwise a crash could remove the
    directory together with a log that was synced.
    """
    path = os.path.abspath(path)
    if disk.exists(path):
        return
    parent = os.path.dirname(path)
    _make_directory(disk, parent)
    with contextlib.suppress(FileExistsError):  # Another process may create the same member.
        disk.make_dir(path)
    disk.sync_dir(parent)


def _create(
    config: NodeConfig,
    opener: Opener,
    directories: Directories,
    joining: MemberIdentity | None,
    source: str,
) -> Opened:
    disk = opener.disk
    backend = opener.backend(directories.backend)
    if backend.applied()[0] > FIRST_INDEX:
        index = backend.applied()[0]
        backend.close()
        raise BootstrapError(
            f"{directories.backend} holds a database at index {index}, but there is no log in"
            f" {directories.wal}: was the log lost? Remove the member, empty its data directory,"
            " and add it again"
        )
    if joining is not None:
        identity = joining
        wal = opener.wal.create(disk, directories.wal, identity.pack(), hit=opener.hit)
        state = WalState(identity.pack(), HardState(), Snapshot(), [])
    else:
        identity, first = _found(config, backend, source)
        # `close` writes and syncs all rows. The backend that is opened next reads only what is on
        # disk, as after a crash.
        backend.close()
        backend = opener.backend(directories.backend)
        if backend.applied() != (FIRST_INDEX, FIRST_TERM):
            raise BootstrapError(f"the first state could not be written to {directories.backend}")
        wal = opener.wal.create(disk, directories.wal, identity.pack(), hit=opener.hit)
        wal.append(first.hard_state, [], first.snapshot, sync=True)
        state = first
    return Opened(identity, wal, state, backend, opener.snapshotter(directories))


def _found(
    config: NodeConfig, backend: LmdbBackend, source: str
) -> tuple[MemberIdentity, WalState]:
    """Write the first state of a new cluster. It is durable after the backend was closed."""
    token = config.initial_cluster_token
    members = Members(backend)
    members.restore()
    first = first_members(config.initial_cluster, token)
    if not members.list():
        members.bootstrap(first, token, source)
        backend.end_entries(FIRST_INDEX, FIRST_TERM)
    elif members.list() != first:
        raise BootstrapError(
            f"an earlier start with another --initial-cluster was cut short in {config.data_dir};"
            " empty the data directory and start again"
        )
    own = sorted(config.initial_cluster[config.name])
    member_id = next(member.ID for member in first if member.peerURLs == own)
    identity = MemberIdentity(member_id, members.cluster_id, token, [])
    conf_state = ConfState(voters=tuple(member.ID for member in first))
    snapshot = Snapshot(FIRST_INDEX, FIRST_TERM, conf_state)
    return identity, WalState(identity.pack(), HardState(FIRST_TERM, 0, FIRST_INDEX), snapshot, [])


async def _reopen(config: NodeConfig, opener: Opener, directories: Directories) -> Opened:
    wal, state = opener.wal.open(opener.disk, directories.wal, hit=opener.hit)
    with contextlib.ExitStack() as refused:
        refused.callback(wal.close)
        identity = MemberIdentity.unpack(state.metadata)
        backend = opener.backend(directories.backend)
        refused.callback(_close_quietly, backend)
        snapshotter = opener.snapshotter(directories)
        await _adopt_snapshot(state, directories, backend, snapshotter)
        members = Members(backend)
        members.restore()
        if members.cluster_id not in (0, identity.cluster_id):
            raise BootstrapError(
                f"{directories.backend} belongs to cluster {members.cluster_id:x}, but the log in"
                f" {directories.wal} to {identity.cluster_id:x}"
            )
        if state.snapshot.index == 0 and backend.applied()[0] == FIRST_INDEX and not state.entries:
            # The first start was interrupted after it had created the log, and before it had
            # written the first state to it.
            snapshot = Snapshot(FIRST_INDEX, FIRST_TERM, members.conf_state)
            hard_state = HardState(FIRST_TERM, 0, FIRST_INDEX)
            wal.append(hard_state, [], snapshot, sync=True)
            state = state._replace(hard_state=hard_state, snapshot=snapshot)
        if config.force_new_cluster:
            if members.get(identity.member_id) is None:
                raise BootstrapError(
                    f"--force-new-cluster: {config.data_dir} belongs to member"
                    f" {identity.member_id:x}, which is no member of its cluster any more"
                )
            state = force_new_cluster(wal, state, backend, members, identity.member_id)
            # `close` writes and syncs the changed rows.
            backend.close()
            backend = opener.backend(directories.backend)
        refused.pop_all()
    return Opened(identity, wal, state, backend, snapshotter)


def _close_quietly(backend: LmdbBackend) -> None:
    with contextlib.suppress(BackendFailed):  # The start has already failed for another reason.
        backend.close()


def check_snapshot_file(path: str, snapshot: Snapshot) -> list[str]:
    """Return the faults of a received database as texts. The list is empty for a good database."""
    faults = check(path)
    if not faults and applied_in_file(path) != (snapshot.index, snapshot.term):
        index, term = applied_in_file(path)
        faults = [f"it holds the state of {index}, term {term}, not of {snapshot.index}"]
    return faults


async def _adopt_snapshot(
    state: WalState, directories: Directories, backend: LmdbBackend, snapshotter: Snapshotter
) -> None:
    """Install the snapshot that the log names, if a crash has prevented the installation. Then
    delete all received files. If this raises BootstrapError, nothing has changed.
    """
    index = backend.applied()[0]
    wanted = state.snapshot.index
    if index < wanted:
        file = _received(wanted, index, directories, snapshotter)
        await wait_for_result(lambda done: backend.install(file.path, done))
        log.info("installed a snapshot from before the restart", extra={"index": wanted})
    newest = snapshotter.newest()
    if newest is not None:
        # The log does not name these files, so a leader may send the same snapshot again. The old
        # file may be damaged by then, and must not be installed instead of the new one.
        snapshotter.purge(newest.index)


def _received(
    wanted: int, index: int, directories: Directories, snapshotter: Snapshotter
) -> SnapshotFile:
    """Return the received snapshot of index `wanted`, for a database at `index`. Raises
    BootstrapError if there is no such snapshot, or if it is damaged.
    """
    files = snapshotter.files_of(wanted)
    if not files:
        raise BootstrapError(
            f"the log begins after the snapshot of index {wanted}, but the database in"
            f" {directories.backend} is at index {index}, and {directories.snap} does not hold that"
            " snapshot: the database is older than its log. Remove the member, empty its data"
            " directory, and add it again (`eskerctl member replace`)"
        )
    for file in files:
        if snapshotter.intact(file):
            return file
    raise BootstrapError(
        f"the log begins after the snapshot of index {wanted}, which is damaged: the bytes of"
        f" {files[0].path} are not those that were received. Remove the member, empty its data"
        " directory, and add it again (`eskerctl member replace`)"
    )
