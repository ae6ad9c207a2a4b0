"""A starting member's data directory: finds out what it holds, and creates or opens it."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from esker.mvcc.backend import META, Backend
from esker.mvcc.errors import CorruptionError
from esker.node.apply.lineage import Lineage
from esker.node.apply.members import Members, new_origin
from esker.node.apply.schema import CLUSTER, MEMBERS, MEMBERS_REMOVED, decoding_rows
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    BUILDING,
    FIRST_INDEX,
    Directories,
    MemberIdentity,
    is_unused,
    lock_member,
    make_directory,
    open_data,
    reopen_data,
)
from esker.node.files.etcd_files.convert import Advance
from esker.node.files.etcd_files.directory import EtcdDirectory
from esker.node.files.restore import RestoreError
from esker.node.member.build import Builder, Loaded
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Memory, Restart, SeenFiles
from esker.node.membership.decision import Decision
from esker.node.membership.facts import Condition, Directory, Flags
from esker.node.membership.peers import Description
from esker.node.membership.publish import origin_in
from esker.node.membership.spec import Recovery, restore_request
from esker.node.runtime import logs
from esker.node.storage.adoption import Adoption
from esker.node.storage.damage import DamagedFiles, damage_in
from esker.node.storage.divergence import forget_divergence, has_conflicting_log, read_divergence
from esker.node.storage.recovery import Record, StagedRestore
from esker.raft.core.types import Position
from esker.raft.wal.disk import DiskLock
from esker.raft.wal.replay import CorruptWal, replay_directory
from esker.raft.wal.wal import WalLocked

log = logging.getLogger("esker.repair")

RECHECK_SECONDS = 2.0
"""The least time between two checks of damaged files. Slow checks get longer pauses."""
SETTLE_SECONDS = 1.0
"""Files that have changed within this time may be a copy in progress."""
IDENTITY_TABLES = (META, CLUSTER, MEMBERS, MEMBERS_REMOVED)
"""What `Members` and `Lineage` read. They are small, so damage is usually elsewhere."""


def identity_in(decision: Decision) -> MemberIdentity:
    """Who a member is that takes the decision's seat with an empty log."""
    assert decision.cluster is not None and decision.seat is not None
    state = decision.cluster.state
    peers = [(member.ID, member.peerURLs) for member in state.members]
    return MemberIdentity(
        decision.seat.ID,
        state.cluster,
        state.token,
        peers,
        state.source,
        origin=state.origin,
        recoveries=tuple(state.recoveries),
    )


def _carried_out(members: Members) -> list[str]:
    """The requests that a database notes. A recovered one has no origin until its member has run,
    and until then a crash may have prevented the record.
    """
    return members.recoveries if members.origin else []


async def _in_thread(work: Callable[[Advance], None]) -> None:
    """Run `work(advance)`. If the caller is canceled, it ends at its next call of `advance`."""
    canceled = threading.Event()

    def advance(done: int, left: int) -> None:
        if canceled.is_set():
            raise InterruptedError

    try:
        await asyncio.to_thread(work, advance)
    finally:
        canceled.set()


class DataDirectory:
    """Locked from `examine` to `close`, if it exists. Methods raise OSError and BootstrapError,
    or Restart if the files are taken away while they are being opened.

    - `found`: the result of the last `examine`.
    - `seen_files`: what this process knows of earlier contents, even from before a restart.
    - `_loaded`: the open files, if they are intact, until a member takes them over.
    - `_etcd`: etcd's files, if it holds such. `_prepared` says what is ready to replace them.
    - `_recovery`: the request in the cluster spec. `is_staged` says that its restore is ready.
    - `_examined`: the fingerprint of the files at the last `examine`.
    - `_seen`: their latest fingerprint, and since when they have had it.
    - `_folders`: identifies the folders that the last `examine` has opened.
    """

    def __init__(
        self,
        config: NodeConfig,
        seams: Seams,
        builder: Builder,
        memory: Memory,
        recovery: Recovery | None,
    ) -> None:
        self.found = Directory(Condition.EMPTY)
        self.seen_files = memory.files
        self._config = config
        self._seams = seams
        self._builder = builder
        self._suspicion, self._former = memory.suspicion, memory.former
        self._paths = Directories.of(config)
        self._damaged = DamagedFiles(seams.disk, self._paths)
        self._now = asyncio.get_running_loop().time
        self._lock: DiskLock | None = None
        self._loaded: Loaded | None = None
        self._adoption = Adoption(config, seams.disk, seams.hit)
        self._etcd: EtcdDirectory | None = None
        self._prepared: tuple[MemberIdentity | None, int] | None = None
        self._recovery, self._recoveries = recovery, builder.recoveries
        self._staged, self.is_staged = StagedRestore(config), False
        self._examined: object = None
        self._folders: object = None
        self._seen: tuple[object, float] = None, 0.0
        self._recheck_at = 0.0

    # -- what it holds

    async def examine(self) -> None:
        """Verify the files, and set `found`. Creates a directory only to record a restore."""
        self.close()
        started, disk = self._now(), self._seams.disk
        self._adoption.finish()
        if disk.exists(self._paths.member):
            self._lock = lock_member(self._config, disk)
        self._recoveries.read()
        found = await self._find()
        pending = self._pending_recovery()
        has_forgotten = pending is not None and pending.request in found.state.recoveries
        request = restore_request(self._recovery)
        if request and found.condition is not Condition.TAKEN:  # That one may be moved back.
            make_directory(disk, self._config.data_dir)
        self._builder.restores.update(request)
        state = self._builder.with_records(found.state)
        state.has_diverged = has_conflicting_log(disk, self._config)
        is_by_hand = found.condition is Condition.RESTORED and not state.recoveries
        has_lost_record = has_forgotten or is_by_hand or self._recoveries.is_damaged
        self.found = found._replace(state=state, has_lost_record=has_lost_record)
        if found.condition is Condition.EMPTIED:
            self.seen_files = SeenFiles.LOST
        elif self._lock is not None and not found.is_empty:
            self.seen_files = SeenFiles.PRESENT
        elif found.condition is Condition.DAMAGED and self.seen_files is SeenFiles.NEVER:
            self.seen_files = SeenFiles.LOST  # It has only a WAL, in --wal-dir.
        self._examined = self._seams.fingerprint(self._config)
        self._recheck_at = self._now() + max(RECHECK_SECONDS, 10 * (self._now() - started))

    async def _find(self) -> Directory:
        """`state.recoveries` has the requests that the WAL and the database note."""
        config, disk = self._config, self._seams.disk
        if self.is_taken():
            return Directory(Condition.TAKEN)
        if self._adoption.is_needed():
            return await self._read_etcd()
        recovery = self._pending_recovery()
        is_survivor = recovery and not recovery.snapshot and recovery.by == config.name
        if not (config.force_new_cluster or is_survivor):  # The operator wants this data.
            # A pending request keeps it from serving too, and the survivor must hear of its data.
            if not recovery and (finding := read_divergence(disk, config)):
                return Directory(Condition.DIVERGED, finding=finding)
            if finding := self._damaged.read_marker():
                return await self._read_damaged(finding)
        building = os.path.join(config.data_dir, BUILDING)
        if disk.exists(building) and not disk.exists(self._paths.member):
            return Directory(Condition.RESTORING)
        if not disk.exists(self._paths.wal):
            return await self._without_wal()
        self._folders = self._seams.identify_folders(config)
        try:
            loaded = await self._load(force=False)
        except Exception as error:
            if damage_in(error) is None:
                raise
            return await self._read_damaged(str(error))
        identity, wal_state = loaded.opened.identity, loaded.opened.wal_state
        found = self._builder.directory_of(loaded)
        members = loaded.replica.applier.members
        found.state.recoveries = [*identity.recoveries, *_carried_out(members)]
        if self._suspicion:
            return found._replace(condition=Condition.SUSPECT, finding=self._suspicion)
        if identity.is_restored and is_unused(wal_state):
            return found._replace(condition=Condition.RESTORED)
        return found

    async def _load(self, *, force: bool, requests: Sequence[str] = ()) -> Loaded:
        config, builder = replace(self._config, force_new_cluster=force), self._builder
        try:
            self._loaded = await builder.load(await reopen_data(config, builder.opener, requests))
        finally:
            self._check_in_place()
        return self._loaded

    def _check_in_place(self) -> None:
        """Whatever was concluded from the files, even an error, is void if they have moved."""
        if self._seams.identify_folders(self._config) != self._folders:
            self.seen_files = SeenFiles.PRESENT
            reason = f"the data in {self._config.data_dir} was moved or deleted during the start"
            raise Restart(reason, Memory(former=self._former))

    def _pending_recovery(self) -> Recovery | None:
        recovery = self._recovery
        return None if recovery and recovery.request in self._recoveries.done.requests else recovery

    async def _read_etcd(self) -> Directory:
        etcd = self._etcd = await asyncio.to_thread(self._adoption.read)
        ids = {"cluster": f"{etcd.cluster:x}", "member": f"{etcd.member:x}"}
        log.info("found etcd's files", extra=ids | etcd.progress._asdict())
        state = Description(
            0, etcd.members, 0, etcd.cluster, member=etcd.member, etcd=etcd.progress
        )
        return Directory(Condition.ETCD, state)

    async def _without_wal(self) -> Directory:
        """Only a first start that was interrupted leaves a database without a WAL."""
        paths = self._paths
        try:
            state = await self._read_database(self._builder.opener.backend)
        except CorruptionError as error:
            return await self._read_damaged(str(error))
        is_initial = (state.index, state.cluster) == (
            FIRST_INDEX,
            Flags.of(self._config).cluster_id,
        )
        if state.index and not is_initial:
            finding = (
                f"{paths.backend} contains a database at index {state.index}, but there is no WAL"
                f" in {paths.wal}"
            )
            return Directory(Condition.DAMAGED, state, finding)
        if self._damaged.suffixes():
            finding = f"{paths.member} holds only the files that an earlier repair has moved aside"
            return Directory(Condition.DAMAGED, finding=finding)
        is_first_start = self.seen_files is SeenFiles.NEVER
        return Directory(Condition.EMPTY if is_first_start else Condition.EMPTIED)

    async def _read_database(self, open_backend: Callable[[str], Backend]) -> Description:
        if not self._seams.disk.exists(self._paths.backend):
            return Description(0, [])
        opened = await asyncio.to_thread(open_backend, self._paths.backend)
        with closing(opened) as backend, decoding_rows(backend):
            members, lineage = Members(backend), Lineage(backend)
            members.restore()
            lineage.restore()
            state = Description(backend.applied()[0], members.list(), members.origin)
        state.cluster, state.lineage = members.cluster_id, lineage.summary()
        own = (each.ID for each in state.members if each.name == self._config.name)
        state.member = next(own, 0)
        state.recoveries = _carried_out(members)
        return state

    async def _read_damaged(self, finding: str) -> Directory:
        """Whose files these are, according to the WAL and the tables that are intact."""
        state, disk, path = Description(0, []), self._seams.disk, self._paths.wal
        origin = 0
        with suppress(CorruptionError):
            state = await self._read_database(partial(self._seams.excerpt, tables=IDENTITY_TABLES))
        with suppress(CorruptWal, FileNotFoundError):
            wal = replay_directory(disk, path).state(path)
            identity = MemberIdentity.unpack(wal.metadata)
            state.cluster, state.member = identity.cluster_id, identity.member_id
            state.lineage = state.lineage.with_log(wal.snapshot, wal.committed())
            state.recoveries = [*state.recoveries, *identity.recoveries]
            origin = origin_in(wal)
        return Directory(Condition.DAMAGED, state, finding, logged_origin=origin)

    # -- while the member waits

    def is_taken(self) -> bool:
        """Whether the directory has vanished since this process found files in it."""
        was_in_use = self.seen_files is SeenFiles.PRESENT
        return was_in_use and not self._seams.disk.exists(self._config.data_dir)

    def record_withdrawals(self, withdrawn: set[str]) -> None:
        """Keep what a peer knows, because it may lose its volume before this wait ends."""
        restores = self._builder.restores
        if withdrawn - restores.withdrawn:
            restores.update(restore_request(self._recovery), withdrawn)
            self.found = self.found._replace(state=self._builder.with_records(self.found.state))

    def is_changing(self) -> bool:
        """Whether somebody has changed the files since they were examined."""
        return self._seams.fingerprint(self._config) != self._examined

    def has_settled(self) -> bool:
        """Whether the files have been the same on every call for a while."""
        fingerprint = self._seams.fingerprint(self._config)
        if fingerprint != self._seen[0]:
            self._seen = fingerprint, self._now()
        return self._now() >= self._seen[1] + SETTLE_SECONDS

    async def examine_when_settled(self) -> None:
        self._suspicion = ""
        if self.has_settled():
            await self.examine()

    async def recheck(self) -> None:
        """Examine damaged files again if that is due, because the fault may have passed."""
        is_due = self.found.condition is Condition.DAMAGED and self._now() >= self._recheck_at
        if is_due and not self.is_changing():
            # `eskerctl snapshot verify` may be reading them, or somebody may be moving them.
            with suppress(WalLocked, FileNotFoundError):
                await self.examine()

    # -- carrying out a decision

    async def open(self, *, force: bool, requests: Sequence[str] = ()) -> Loaded:
        """Hand over the intact files. With `force`, make them a cluster of their own first, whose
        database notes the cluster spec's `requests`.
        """
        self._check_in_place()
        if force:
            self._unload()
            await self._load(force=True, requests=requests)
            forget_divergence(self._seams.disk, self._config)
            self._damaged.remove_marker()
        loaded, self._loaded = self._loaded, None
        assert loaded is not None, "only intact files are opened"
        return loaded

    async def adopt(self, decision: Decision) -> None:
        """Prepare a replacement for etcd's files or, if that is done, put it in their place.

        Decide again in between. A conversion can take minutes, during which the operator may have
        gone back to etcd on the other members.
        """
        assert self._etcd is not None, "only etcd's files are adopted"
        cluster, term = decision.cluster, decision.floor.term + 1
        joining = identity_in(decision) if cluster else None
        if self._prepared == (joining, term):
            self._adoption.commit()
            await self.examine()
            return
        if cluster and joining:
            self._adoption.prepare_join(self._etcd, joining, cluster.state.members)
        else:
            log.info("converting etcd's database", extra={"file": self._etcd.database})
            origin = new_origin(self._seams.wall_clock(), self._seams.jitter)
            await _in_thread(partial(self._adoption.prepare_conversion, self._etcd, term, origin))
        self._prepared = joining, term

    async def restore(self, recovery: Recovery, record: Record, revision: int) -> None:
        """Prepare a restore or, if that is done, put it in place of the files, as `adopt` does.

        `revision` is the highest that the old cluster is known to have had. Raises RestoreError if
        the preparation fails, and then nothing has changed.
        """
        staged = self._staged
        if not self.is_staged:
            log.info("restoring a snapshot", extra={"from": recovery.snapshot})
            try:
                path = await staged.fetch(recovery.snapshot)
                await _in_thread(partial(staged.build, path, revision, record.requests))
            except OSError as error:
                raise RestoreError(logs.reason(error)) from error
            self.is_staged = True
            return
        self.set_aside(f"the cluster spec has replaced them ({recovery.request})", has_quorum=False)
        staged.commit(partial(self.record_recovery, record))
        await self.examine()

    def record(self, record: Record) -> None:
        """Note which requests of the cluster spec have led to the files that come next."""
        self._lock_new()
        self._recoveries.write(record)

    def record_recovery(self, record: Record) -> None:
        """Like `record`, for the member that has just carried one out."""
        self._seams.hit("recovery.before_record")
        self.record(record)

    def end_recovery(self) -> None:
        """Delete what is left of a restore, finished or not, and a record that is damaged."""
        self._staged.discard()
        self._recoveries.write(self._recoveries.done)

    def set_aside(self, finding: str, *, has_quorum: bool) -> None:
        """Move any files out of the way. Only a cluster with a quorum makes them dispensable."""
        self._unload()
        self._lock_new()  # With --wal-dir, the WAL may be all that is left.
        if suffix := self._damaged.move_aside(finding, delete_older=has_quorum):
            log.warning("moved the old files aside", extra={"suffix": suffix, "reason": finding})
        forget_divergence(self._seams.disk, self._config)
        if has_quorum:
            self._damaged.make_room(0)

    async def create(self, joining: MemberIdentity | None, floor: Position) -> Loaded:
        """Create the files of a founder, or of a member that is `joining`."""
        self._lock_new()
        self.seen_files = SeenFiles.PRESENT
        opened = await open_data(self._config, self._builder.opener, joining=joining, floor=floor)
        return await self._builder.load(opened)

    def _lock_new(self) -> None:
        if self._lock is None:
            make_directory(self._seams.disk, self._paths.member)
            self._lock = lock_member(self._config, self._seams.disk)

    def mark_forgetful(self, finding: str) -> None:
        """Record that these files lack promises, which no check of the files alone can show."""
        self._damaged.write_marker(finding)

    def _unload(self) -> None:
        loaded, self._loaded = self._loaded, None
        if loaded is not None:
            loaded.opened.close()

    def close(self) -> None:
        self._unload()
        self._adoption.close()
        self._etcd = self._prepared = None
        self.is_staged = False
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()
