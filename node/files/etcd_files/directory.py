"""Reads a stopped etcd member's data directory, as etcd itself does when it starts.

    member/snap/db             the database, as of its "consistent index"
    member/snap/*.snap         the v2 store as of a snapshot marker, which has the members
    member/snap/*.snap.db      a received database that a crash has kept from replacing `db`
    member/wal/*.wal           the log, unless it is in --wal-dir

The database lists members too, but before 3.6 that list is not reliable: after a restore, it still
has those of the old cluster.
"""

from __future__ import annotations

import os
import re
import struct
from typing import Annotated, NamedTuple

import google_crc32c
import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from esker.mvcc.errors import CorruptionError
from esker.mvcc.revision import decode_row_key
from esker.node.api.version import STORAGE_VERSION
from esker.node.apply.members import urls_of
from esker.node.files.etcd_files.convert import ConversionError, open_etcd_file
from esker.node.files.etcd_files.rows import STORAGE_VERSION_KEY, EtcdAlarm
from esker.node.files.etcd_files.wal import EtcdWal, is_v2_request, read_wal, segments_in
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.fields import Uint32, Uint64
from esker.protocol.messages import AlarmType, ApiMessage, Member
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import Entry
from esker.raft.net.sockets import PeerUrl

DATABASE = "db"
_ADD, _REMOVE, _UPDATE, _ADD_LEARNER = range(4)
_SNAPSHOT_NAME = re.compile(r"[0-9a-f]{16}-([0-9a-f]{16})\.snap")
_V2_KEYS = "1"
"""The directory of the v2 store that has the clients' keys."""


class EtcdProgress(NamedTuple):
    """How recent a member's files are. The greater value is more recent.

    The log counts first, as in an election. Members that were restored from different snapshots
    differ only in their `revision`. `term` is the member's current term.
    """

    last_term: int
    last_index: int
    applied: int
    revision: int
    term: int

    @property
    def last(self) -> tuple[int, int]:
        return self.last_term, self.last_index


class EtcdDirectory(NamedTuple):
    """What the directory holds.

    - `members`, `removed`: as of the end of the log.
    - `tail`: the requests that the file `database` lacks, whether known to be committed or not.
    - `version`: the cluster's major and minor version, or () if it has none yet.
    - `is_accused`: a CORRUPT alarm is about this member, or about the whole cluster.
    """

    member: int
    cluster: int
    members: list[Member]
    removed: set[int]
    progress: EtcdProgress
    database: str
    tail: list[Entry]
    version: tuple[int, ...]
    is_accused: bool
    has_v2_keys: bool


class _Database(NamedTuple):
    """`names` has every member that was ever added, with the name that it has published."""

    path: str
    applied: int
    revision: int
    version: tuple[int, ...]
    names: dict[int, str]
    accused: set[int]


class _SnapshotFile(ApiMessage):
    crc: Uint32 = 0
    snapshot: bytes = b""


class _RaftSnapshot(ApiMessage):
    v2_store: bytes = b""


class _ConfChange(ApiMessage):
    kind: Annotated[int, 2] = 0
    member: Uint64 = 0
    context: bytes = b""


class _V2Request(ApiMessage):
    path: Annotated[bytes, 3] = b""


class _Attributes(msgspec.Struct):
    """A member as JSON, which each file has a different part of."""

    name: str = ""
    peerURLs: list[str] | None = None
    isLearner: bool = False
    isPromote: bool = False


class _V2Node(msgspec.Struct, rename="pascal"):
    value: str = ""
    children: dict[str, _V2Node] | None = None

    def under(self, *path: str) -> dict[str, _V2Node]:
        children = self.children or {}
        return children.get(path[0], _V2Node()).under(*path[1:]) if path else children


class _V2Store(msgspec.Struct, rename="pascal"):
    root: _V2Node


_read_attributes = msgspec.json.Decoder(_Attributes).decode


def read_directory(snap_dir: str, wal_dir: str) -> EtcdDirectory:
    """Read the log, and the database's small buckets. Raises ConversionError or OSError."""
    try:
        return _read_directory(snap_dir, wal_dir)
    except (CorruptionError, DecodeError, KeyError, ValueError, struct.error) as error:
        raise ConversionError(f"{snap_dir} or {wal_dir} cannot be used: {error}") from error


def _read_directory(snap_dir: str, wal_dir: str) -> EtcdDirectory:
    database = _read_database(os.path.join(snap_dir, DATABASE))
    if not segments_in(wal_dir):
        raise ConversionError(f"there is no WAL in {wal_dir}")
    # The segments before the newest snapshot take seconds to read, and are needed only if a crash
    # has kept that snapshot from being used.
    files = filter(None, map(_SNAPSHOT_NAME.fullmatch, os.listdir(snap_dir)))
    for start in (max((int(file[1], 16) for file in files), default=0), 0):
        wal = read_wal(segments_in(wal_dir, start), database.applied)
        index, term, store = _newest_snapshot(snap_dir, wal)
        if index >= start:
            break
    if database.applied < index:
        received = os.path.join(snap_dir, f"{index:016x}.snap.db")
        if not os.path.exists(received):
            raise ConversionError(
                f"{database.path} is at index {database.applied}, which is older than the snapshot"
                f" at index {index}"
            )
        database = _read_database(received)
    entries = [entry for entry in wal.entries if entry.index > index and entry.term >= term]
    last_term, last_index = (entries[-1].term, entries[-1].index) if entries else (term, index)
    if last_index != index + len(entries) or last_index < wal.commit:
        raise ConversionError(f"the WAL in {wal_dir} lacks entries after index {index}")
    # etcd applies entries while it writes them, so the database may be a little ahead.
    last_index = max(last_index, database.applied)
    members, removed = _membership(store, entries, database)
    requests = [entry for entry in entries if entry.type == EntryType.NORMAL and entry.data]
    return EtcdDirectory(
        wal.member,
        wal.cluster,
        members,
        removed,
        EtcdProgress(last_term, last_index, database.applied, database.revision, wal.term),
        database.path,
        tail=[e for e in requests if e.index > database.applied and not is_v2_request(e.data)],
        version=database.version,
        is_accused=not database.accused.isdisjoint((0, wal.member)),
        has_v2_keys=bool(store.under(_V2_KEYS)) or any(map(_names_v2_key, requests)),
    )


def _read_database(path: str) -> _Database:
    def rows(bucket: bytes) -> dict[bytes, bytes]:
        return dict(file.rows(bucket))

    with open_etcd_file(path) as file:
        meta, last_key = rows(b"meta"), file.last_key(b"key")
        stored = meta.get(STORAGE_VERSION_KEY, b"")
        if _version(stored) > _version(STORAGE_VERSION.encode()):
            raise ConversionError(f"{path} is from etcd {stored.decode()}, which is too new")
        names = {int(key, 16): _read_attributes(row).name for key, row in rows(b"members").items()}
        alarms = map(protobuf_class(EtcdAlarm).FromString, rows(b"alarm"))
        return _Database(
            path,
            applied=int.from_bytes(meta.get(b"consistent_index", b"")),
            revision=decode_row_key(last_key).main if last_key else 0,
            version=_version(rows(b"cluster").get(b"clusterVersion", b"")),
            names={int(key, 16): "" for key in rows(b"members_removed")} | names,
            accused={each.memberID for each in alarms if each.alarm == AlarmType.CORRUPT},
        )


def _version(text: bytes) -> tuple[int, ...]:
    return tuple(int(part) for part in text.split(b".")[:2] if part)


def _newest_snapshot(snap_dir: str, wal: EtcdWal) -> tuple[int, int, _V2Node]:
    """Return its index, its term and its v2 store. One beyond the commit index was never used."""
    for index, term in sorted(wal.snapshots, reverse=True):
        path = os.path.join(snap_dir, f"{term:016x}-{index:016x}.snap")
        if index <= wal.commit and os.path.exists(path):
            with open(path, "rb") as file:
                stored = protobuf_class(_SnapshotFile).FromString(file.read())
            if google_crc32c.value(stored.snapshot) != stored.crc:
                raise ConversionError(f"{path} is damaged")
            data = protobuf_class(_RaftSnapshot).FromString(stored.snapshot).v2_store
            return index, term, msgspec.json.decode(data, type=_V2Store).root
    return 0, 0, _V2Node()


def _names_v2_key(entry: Entry) -> bool:
    if not is_v2_request(entry.data):
        return False
    path: bytes = protobuf_class(_V2Request).FromString(entry.data).path
    return path.startswith(f"/{_V2_KEYS}/".encode())


def _membership(
    store: _V2Node, entries: list[Entry], database: _Database
) -> tuple[list[Member], set[int]]:
    """Return the members, sorted by ID, and the IDs of the removed ones."""
    members: dict[int, Member] = {}
    removed = {int(key, 16) for key in store.under("0", "removed_members")}
    for key, node in store.under("0", "members").items():
        number, found = int(key, 16), _read_attributes(node.under()["raftAttributes"].value)
        members[number] = Member(number, peerURLs=found.peerURLs or [], isLearner=found.isLearner)
    for entry in entries:
        if entry.type == EntryType.CONF_CHANGE:
            change = protobuf_class(_ConfChange).FromString(entry.data)
            # Whether a learner was one too many depended on a flag, so only the database knows.
            is_unknown = entry.index <= database.applied and change.member not in database.names
            if not (change.kind == _ADD_LEARNER and is_unknown):
                _apply_change(change, members, removed)
    for url in urls_of(members.values()):
        PeerUrl.parse(url)
    named = [replace(members[each], name=database.names.get(each, "")) for each in sorted(members)]
    return named, removed


def _apply_change(change: _ConfChange, members: dict[int, Member], removed: set[int]) -> None:
    """The log also has the changes that etcd has rejected. They have no effect here either."""
    number, current = change.member, members.get(change.member)
    if change.kind == _REMOVE:
        if members.pop(number, None):
            removed.add(number)
        return
    wanted = _read_attributes(change.context)
    urls = wanted.peerURLs or []
    are_urls_free = urls_of(each for each in members.values() if each != current).isdisjoint(urls)
    if current is None:
        is_addition = change.kind != _UPDATE and not wanted.isPromote
        if is_addition and are_urls_free and number not in removed:
            members[number] = Member(number, peerURLs=urls, isLearner=wanted.isLearner)
    elif wanted.isPromote:
        members[number] = replace(current, isLearner=False)
    elif change.kind == _UPDATE and are_urls_free:
        members[number] = replace(current, peerURLs=urls)
