"""Stands in for the steps that need real files: restoring a snapshot, and converting etcd's."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec.msgpack import decode, encode

from esker.mvcc.backend import META
from esker.node.apply import schema
from esker.node.apply.members import Members, past_of_snapshot
from esker.node.files.bootstrap import (
    Directories,
    MemberIdentity,
    Opener,
    make_directory,
    open_data,
)
from esker.node.files.etcd_files.directory import EtcdDirectory, EtcdProgress
from esker.protocol.messages import Member
from esker.raft.core.ready import HardState
from esker.raft.core.types import Snapshot
from tests.simulation.sim_backend import DatabaseFile, SimBackend, StateFile

if TYPE_CHECKING:
    from tests.simulation.sim_cluster import SimMember

_DROPPED = (schema.ALARM, schema.CLUSTER, schema.MEMBERS, schema.MEMBERS_REMOVED, META)


def _write(member: SimMember, path: str, data: bytes) -> None:
    folder = path.rpartition("/")[0]
    make_directory(member.disk, folder)
    with closing(member.disk.open(path, create=True)) as file:
        file.write_at(0, data)
        file.sync()
    member.disk.sync_dir(folder)


def _backend(member: SimMember, file: DatabaseFile) -> SimBackend:
    return SimBackend(file, member.disk, seconds=lambda: 0.0)


def _leave_database(member: SimMember, folder: str, file: DatabaseFile) -> None:
    """The member takes it over once it opens that folder as its own."""
    _write(member, f"{folder}/database", b"")
    _write(member, f"{folder}/staged", encode(file.state()))


def _keys_of(snapshot: StateFile) -> dict[str, list]:
    return {name: rows for name, rows in snapshot.tables.items() if name not in _DROPPED}


async def restore(
    member: SimMember, snapshot: StateFile, listed: Sequence[str] = (), data_dir: str = ""
) -> None:
    """Do what `eskerctl snapshot restore` does, by default with the member's own flags."""
    config, tables = member.config(), _keys_of(snapshot)
    cluster = {name: (f"http://{name}:2380",) for name in listed} or config.initial_cluster
    config = replace(config, data_dir=data_dir or config.data_dir, initial_cluster=cluster)
    old = (dict(snapshot.tables.get(name, ())) for name in (schema.CLUSTER, schema.MEMBERS))
    tables[schema.CLUSTER] = [(schema.PAST, past_of_snapshot(*old))]
    file, seams = DatabaseFile(), member.seams()
    file.replace(StateFile(0, 0, tables))
    opener = Opener(member.disk, lambda path: _backend(member, file), seams.wal, seams.faults)
    (await open_data(config, opener, joining=None, source=f"at {snapshot.index}")).close()
    _leave_database(member, Directories.of(config).backend, file)
    member.touched += 1


def give_etcd_files(
    member: SimMember, cluster: int, members: list[Member], last: int, data: StateFile
) -> None:
    """Make the directory that of a stopped etcd, whose log ends at index `last` of term 5."""
    (own,) = (each.ID for each in members if each.name == member.name)
    progress = EtcdProgress(5, last, last, last, 5)
    _write(member, f"/{member.name}/etcd", encode((own, cluster, members, progress, data)))


class SimAdoption:
    """Implements `node.storage.adoption.EtcdFiles`. One rename replaces the file `etcd`."""

    def __init__(self, member: SimMember) -> None:
        self._member, self._disk, self._root = member, member.disk, f"/{member.name}"
        self._stage = Directories.under(f"{self._root}/adopting", "")

    def is_needed(self) -> bool:
        return self._disk.exists(f"{self._root}/etcd") and not self._disk.exists(
            f"{self._root}/member/wal"
        )

    def read(self) -> EtcdDirectory:
        layout = tuple[int, int, list[Member], EtcdProgress, StateFile]
        own, cluster, members, progress, self._data = decode(
            self._disk.read(f"{self._root}/etcd"), type=layout
        )
        return EtcdDirectory(own, cluster, members, set(), progress, "", [], (), False, False)

    def prepare_conversion(self, found: EtcdDirectory, term: int, origin: int, _: object) -> None:
        file, index = DatabaseFile(), found.progress.last_index + 1
        file.replace(StateFile(0, 0, _keys_of(self._data)))
        members = Members(backend := _backend(self._member, file))
        is_forced = self._member.config().force_new_cluster
        kept = [each for each in found.members if found.member == each.ID or not is_forced]
        members.adopt(found.cluster, kept, set(), found.progress.last, origin)
        backend.end_entries(index, term)
        backend.close()
        with self._new_wal(MemberIdentity(found.member, found.cluster, "", [])) as wal:
            marker = Snapshot(index, term, members.conf_state)
            wal.append(HardState(term, 0, index), [], marker, sync=True)
        _leave_database(self._member, self._stage.backend, file)

    def prepare_join(self, _: EtcdDirectory, identity: MemberIdentity, __: object) -> None:
        with self._new_wal(identity):
            make_directory(self._disk, self._stage.backend)

    def _new_wal(self, identity: MemberIdentity) -> closing:
        self._disk.erase(f"{self._root}/adopting")
        make_directory(self._disk, self._stage.member)
        wal_files = self._member.cluster.wal_files
        return closing(wal_files.create(self._disk, self._stage.wal, identity.pack()))

    def commit(self) -> None:
        self._disk.rename(self._stage.member, f"{self._root}/member")
        self._disk.sync_dir(self._root)

    def finish(self) -> None:
        pass

    def close(self) -> None:
        pass
