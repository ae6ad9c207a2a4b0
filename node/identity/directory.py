"""A starting member's data directory: finds out what it holds, and makes simple changes to it.

member/DIVERGED    the seal, as JSON. Any other content seals too
member/DAMAGED     see `node.storage.damage`
member/FORCED      the member has run with --force-new-cluster, and never without it since
recovering/ORIGIN  a snapshot that `esker recover` has restored, until the member takes it
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import shlex
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import NamedTuple, Protocol

import msgspec

from esker.mvcc.backend import META, Backend
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.excerpt import Excerpt
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.auth_store import has_auth_in
from esker.node.apply.lineage import Lineage, context_of
from esker.node.apply.members import Members, Past, listed
from esker.node.apply.requests import decode, is_of_type
from esker.node.apply.schema import (
    AUTH,
    AUTH_STATE,
    CLUSTER,
    MEMBERS,
    MEMBERS_REMOVED,
    decoding_rows,
)
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    BUILDING,
    FIRST_INDEX,
    STAGING,
    Directories,
    MemberIdentity,
    Opened,
    Opener,
    bumps_at_birth,
    is_unused,
    lock_member,
    make_directory,
    reopen_data,
)
from esker.node.files.etcd_files.directory import EtcdDirectory
from esker.node.files.restore import SAFE_BUMP
from esker.node.identity.description import State
from esker.node.identity.facts import Cause, Condition, Files, Flags, Seal
from esker.node.replication.replica import Replica
from esker.node.storage.adoption import EtcdFiles
from esker.node.storage.damage import (
    DamagedFiles,
    damage_in,
    read_note,
    remove_note,
    remove_tree,
    write_note,
)
from esker.protocol.messages import Member
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import Position
from esker.raft.wal.disk import DiskLock
from esker.raft.wal.replay import CorruptWal, WalState, replay_directory
from esker.raft.wal.wal import WalLocked

log = logging.getLogger("esker.repair")

RECHECK_SECONDS = 4.0
"""The least time between two checks of damaged files. Slow checks get longer pauses."""
SETTLE_SECONDS = 1.0
"""Files that have changed within this time may be a copy in progress."""
IDENTITY_TABLES = (META, CLUSTER, MEMBERS, MEMBERS_REMOVED, AUTH)
"""What describes a damaged member. They are small, so the damage is usually elsewhere."""


class Loaded(NamedTuple):
    """An open data directory, and the state in it."""

    opened: Opened
    replica: Replica


class ReadExcerpt(Protocol):
    def __call__(self, path: str, /, *, tables: tuple[str, ...]) -> Excerpt: ...


class DataDirectory:
    """Locked from `look` to `close`, if it exists. Methods raise OSError and BootstrapError.

    - `found`: the result of the last `look`.
    - `had_files`: this process has seen a member's files here, perhaps before a restart.
    - `suspicion`: damage that a running member has found, and that a check may miss.
    - `loaded`: the open files, if they are intact. `etcd`: etcd's, if it holds such.
    - `_seen`: their last fingerprint. `_examine_at`: when they may be examined again.
    """

    def __init__(
        self,
        config: NodeConfig,
        opener: Opener,
        *,
        load: Callable[[Opened], Awaitable[Replica]],
        excerpt: ReadExcerpt,
        fingerprint: Callable[[], object],
        adoption: EtcdFiles,
    ) -> None:
        self.found = Files(Condition.CHANGING)
        self.had_files, self.suspicion = False, ""
        self.loaded: Loaded | None = None
        self.etcd: EtcdDirectory | None = None
        self.config, self.opener, self.adoption = config, opener, adoption
        self.paths, self._disk = Directories.of(config), opener.disk
        self.damaged = DamagedFiles(opener.disk, self.paths)
        self._load, self._excerpt, self._fingerprint = load, excerpt, fingerprint
        self._now = asyncio.get_running_loop().time
        self._lock: DiskLock | None = None
        self._seen = fingerprint()
        self._examine_at = 0.0
        self._was_present = False
        self._replaced = Past()

    # -- what it holds

    def notice_changes(self) -> bool:
        """Return whether the files have been the same on every call for a while."""
        if (fingerprint := self._fingerprint()) != self._seen:
            self._seen, self._examine_at = fingerprint, self._now() + SETTLE_SECONDS
            self.found, self.suspicion = Files(Condition.CHANGING), ""
        return self._now() >= self._examine_at

    async def look(self) -> None:
        """Examine files that are new and have settled, and damaged ones again from time to time."""
        is_due = self.notice_changes()
        is_open = self.found.condition in (Condition.CHANGING, Condition.DAMAGED)
        if is_open and is_due:
            # `eskerctl snapshot verify` may be reading damaged files, or somebody moving them.
            with suppress(*((WalLocked, FileNotFoundError) if self._examine_at else ())):
                await self.examine()

    async def examine(self) -> None:
        """Verify the files, and set `found`. Creates nothing."""
        self.close()
        started, data_dir = self._now(), self.config.data_dir
        self.adoption.finish()
        if self._disk.exists(self.paths.member):
            self._lock = lock_member(self.config, self._disk)
        building = os.path.join(data_dir, BUILDING)
        if self._was_present and not self._disk.exists(data_dir):
            found = Files(Condition.CHANGING, finding=gone_advice(data_dir, "is gone"))
        elif self._disk.exists(building) and self._lock is None:
            finding = (
                f"A restore into {data_dir} has not finished. If it was interrupted, run it again,"
                f" or give it up with `{shlex.join(['rm', '-r', building])}`"
            )
            found = Files(Condition.CHANGING, finding=finding)
        else:
            found = await self._read()
            found = found._replace(seal=self._read_seal(found.state))
            self._was_present = self._lock is not None
            self.had_files |= found.condition is not Condition.EMPTY
        self.found, self.suspicion = found, ""
        self._seen = self._fingerprint()
        self._examine_at = self._now() + max(RECHECK_SECONDS, 10 * (self._now() - started))

    async def _read(self) -> Files:
        if self.adoption.is_needed():
            etcd = self.etcd = await asyncio.to_thread(self.adoption.read)
            ids = {"cluster": f"{etcd.cluster:x}", "member": f"{etcd.member:x}"}
            log.info("found etcd's files", extra=ids | etcd.progress._asdict())
            return etcd_files(etcd)
        if not self.is_forced and (finding := self.suspicion or self.damaged.read_marker()):
            return await self._read_damaged(finding)
        try:
            if not self._disk.exists(self.paths.wal):
                return await self._without_wal()
            opened, replica = await self.load(await reopen_data(self.config, self.opener))
        except Exception as error:
            if damage_in(error) is None:
                raise
            return await self._read_damaged(str(error))
        wal = opened.wal_state
        state = self.state_of(opened.identity, replica, wal.position())
        state.lineage = state.lineage.with_log(wal.snapshot, wal.committed())
        is_unborn = opened.identity.is_restored and not state.origin and is_unused(wal)
        if is_unborn and bumps_at_birth(state.source):
            state.revision -= SAFE_BUMP  # No client has seen those revisions.
        return Files(Condition.RESTORED if is_unborn else Condition.INTACT, state)

    async def _without_wal(self) -> Files:
        """Only a first start that was interrupted leaves a database without a WAL."""
        paths = self.paths
        state = await self._read_database(self.opener.backend)
        initial = FIRST_INDEX, Flags.of(self.config).cluster_id
        if state.index and (state.index, state.cluster) != initial:
            finding = f"{paths.backend} contains a database at index {state.index}, but there is"
            return Files(Condition.DAMAGED, state, f"{finding} no WAL in {paths.wal}")
        if self.damaged.suffixes():
            finding = f"{paths.member} holds only the files that an earlier repair has moved aside"
            return Files(Condition.DAMAGED, finding=finding)
        return Files(Condition.EMPTY)

    async def _read_database(self, open_backend: Callable[[str], Backend]) -> State:
        if not self._disk.exists(self.paths.backend):
            return State()
        backend = await asyncio.to_thread(open_backend, self.paths.backend)
        with closing(backend), decoding_rows(backend):
            members, lineage = Members(backend), Lineage(backend)
            members.restore()
            lineage.restore()
            index, term = backend.applied()
            has_auth = has_auth_in(backend.get(AUTH, AUTH_STATE))
        own = next((each.ID for each in members.list() if each.name == self.config.name), 0)
        state = State(index, listed(members), members.origin, members.cluster_id, member=own)
        state.returning, state.has_auth = members.returning(), has_auth
        state.lineage, state.past = lineage.summary(), members.past
        state.position = Position(term, term, index)
        return state

    async def _read_damaged(self, finding: str) -> Files:
        """Whose files these are, according to the WAL and the tables that are intact."""
        state, path = State(), self.paths.wal
        with suppress(CorruptionError):
            state = await self._read_database(lambda at: self._excerpt(at, tables=IDENTITY_TABLES))
        with suppress(CorruptWal, FileNotFoundError):
            wal = replay_directory(self._disk, path).state(path)
            identity = MemberIdentity.unpack(wal.metadata)
            state.cluster, state.member = identity.cluster_id, identity.member_id
            state.origin = state.origin or _origin_in(wal) or identity.origin
            state.lineage = state.lineage.with_log(wal.snapshot, wal.committed())
            state.position = Position.furthest(state.position, wal.position())
        return Files(Condition.DAMAGED, state, finding)

    def state_of(self, identity: MemberIdentity, replica: Replica, at: Position) -> State:
        """Until it has a copy, a member's list and origin are those that it has joined with."""
        applier, members = replica.applier, replica.applier.members
        return State(
            replica.applied_index,
            listed(members) or [Member(ID, peerURLs=urls) for ID, urls in identity.peers],
            members.origin if members.list() else identity.origin,
            identity.cluster_id,
            repaired=[each.ID for each in members.list() if members.repair_of(each.ID).count],
            lineage=applier.lineage.summary(),
            member=identity.member_id,
            token=identity.token,
            source=identity.source,
            revision=replica.store.current_rev,
            position=at,
            floor=identity.floor,
            has_auth=applier.auth.enabled,
            adopted=members.adopted,
            returning=members.returning(),
            past=self._replaced.plus(members.past),
            keys=len(replica.store.index.live),
            users=len(applier.auth.users()),
            quota=applier.quota.bytes,
        )

    def staged(self) -> list[int]:
        """The origins for which there is a complete snapshot; see `staged_paths`."""
        disk, root = self._disk, os.path.join(self.config.data_dir, STAGING)
        origins = map(int, filter(str.isdecimal, disk.list(root) if disk.exists(root) else ()))
        paths = {n: Directories.under(*staged_paths(self.config, str(n))) for n in origins}
        return [n for n, at in paths.items() if disk.exists(at.wal) and disk.exists(at.backend)]

    def discard_staged(self) -> None:
        for path in filter(None, staged_paths(self.config, "")):
            if self._disk.exists(path := path.rstrip("/")):
                with suppress(FileNotFoundError):  # `esker recover` may be deleting its own.
                    remove_tree(self._disk, path)

    # -- the notes beside the files

    def _note(self, name: str) -> str:
        return os.path.join(self.paths.member, name)

    def _read_seal(self, own: State) -> Seal | None:
        text = read_note(self._disk, self.paths.seal)
        try:
            seal = msgspec.json.decode(text, type=Seal) if text else None
        except msgspec.DecodeError:
            return Seal(Cause.UNKNOWN, text)
        # A crash may have come between the birth and the removal of the seal.
        return None if seal and seal.origin == own.origin != 0 else seal

    def seal(self, seal: Seal) -> None:
        """Write the seal durably, in place of any other."""
        self.lock()
        disk, path = self._disk, self.paths.seal
        remove_note(disk, f"{path}.new")
        write_note(disk, f"{path}.new", msgspec.json.encode(seal).decode())
        disk.rename(f"{path}.new", path)
        disk.sync_dir(self.paths.member)
        self.found = self.found._replace(seal=seal)
        self._seen = self._fingerprint()

    @property
    def is_forced(self) -> bool:
        """A flag that was left in a unit file would remove the other members at every start."""
        return self.config.force_new_cluster and not self._disk.exists(self._note("FORCED"))

    def begin_run(self) -> Loaded:
        """Hand over the loaded files to the member that runs on them."""
        loaded, self.loaded = self.loaded, None
        assert loaded is not None, "only intact files run"
        self.had_files = True
        self.damaged.remove_marker()
        remove_note(self._disk, self.paths.seal)
        self.note_force_flag()
        return loaded

    def note_force_flag(self) -> None:
        if self.config.force_new_cluster:
            write_note(self._disk, self._note("FORCED"), "--force-new-cluster has been used")
        else:
            remove_note(self._disk, self._note("FORCED"))

    # -- changing it

    async def load(self, opened: Opened) -> Loaded:
        """Read the state from open files. After an error, they are closed."""
        try:
            self.loaded = Loaded(opened, await self._load(opened))
        except Exception:
            opened.close()
            raise
        # e7bb3e32 lists the origins that its recoveries have replaced in a file.
        record = read_note(self._disk, self._note("RECOVERIES"))
        origins = re.findall(r"^replaced ([0-9a-f]{1,16})$", record, re.MULTILINE)
        self._replaced = Past({int(origin, 16): (0, 0) for origin in origins})
        return self.loaded

    def set_aside(self, finding: str, *, has_quorum: bool) -> None:
        """Move any files out of the way. Only a cluster with a quorum makes them dispensable."""
        self.unload()
        self.lock()  # With --wal-dir, the WAL may be all that is left.
        if suffix := self.damaged.move_aside(finding, delete_older=has_quorum):
            log.warning("moved the old files aside", extra={"suffix": suffix, "reason": finding})
        remove_note(self._disk, self._note("RECOVERIES"))
        if has_quorum:
            self.damaged.make_room(0)

    def lock(self) -> None:
        """Create the folder `member` if there is none, and lock it."""
        if self._lock is None:
            make_directory(self._disk, self.paths.member)
            self._lock = lock_member(self.config, self._disk)

    def unload(self) -> None:
        loaded, self.loaded = self.loaded, None
        if loaded is not None:
            loaded.opened.close()

    def close(self) -> None:
        self.unload()
        self.adoption.close()
        lock, self._lock, self.etcd = self._lock, None, None
        if lock is not None:
            lock.close()


def etcd_files(found: EtcdDirectory) -> Files:
    state = State(0, found.members, 0, found.cluster, member=found.member, etcd=found.progress)
    return Files(Condition.ETCD, state)


def staged_paths(config: NodeConfig, origin: str) -> tuple[str, str]:
    """The data directory and the WAL directory in which `esker recover` restores a snapshot."""
    data_dir, wal_dir = config.data_dir, config.wal_dir
    return f"{data_dir}/{STAGING}/{origin}", wal_dir and f"{wal_dir}/{STAGING}/{origin}"


def gone_advice(path: str, what: str) -> str:
    return (
        f"{path} {what}. Move it back, or put a restored directory in its place. For a fresh copy"
        f" from the cluster, run `{shlex.join(['mkdir', '-p', path])}`"
    )


def _origin_in(wal: WalState) -> int:
    """The origin in the last marker or, in a WAL of e7bb3e32, the first publication. Or 0."""
    if origin := context_of(wal.snapshot).origin:
        return origin
    for entry in wal.entries:
        if entry.type == EntryType.NORMAL and is_of_type(entry.data, MemberAttributesRequest):
            _, request = decode(entry.data)
            assert isinstance(request, MemberAttributesRequest)
            return request.origin
    return 0
