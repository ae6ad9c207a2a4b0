"""Asks the running etcd member, and copies its files. Raises the client's errors and OSError."""

from __future__ import annotations

import hashlib
import os
import shutil
from contextlib import suppress
from typing import NamedTuple

from esker.analyzer.truncation import DIGEST_BYTES
from esker.client import BlockingClient, KeyValue, UnsupportedForLearner, rpcs
from esker.doctor.locate import locate
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import Directories
from esker.node.files.etcd_files.directory import DATABASE
from esker.node.files.etcd_files.wal import segments_in
from esker.protocol.codec.protobuf import writer
from esker.protocol.messages import HashKVRequest, Member, MemberListRequest
from esker.snapshots.download import download
from esker.snapshots.reporter import Reporter

HASH_SECONDS = 600.0


class CannotRehearse(Exception):
    """Nothing is known about the switch. The message says why."""


class Hash(NamedTuple):
    """Two hashes can be compared only if they cover the same revisions."""

    value: int
    revision: int
    compacted: int

    def is_comparable(self, other: Hash) -> bool:
        # Without a compaction, etcd reports -1 or 0.
        return (self.revision, max(self.compacted, 0)) == (other.revision, max(other.compacted, 0))


def read_hash(client: BlockingClient, like: Hash | None = None) -> Hash:
    """Return the latest hash, or the one at the revision of `like`."""
    # etcd rejects the revision of its last compaction, or hashes the state before it.
    revision = like.revision if like and like.revision > like.compacted else 0
    found = client.with_options(timeout=HASH_SECONDS).call(rpcs.HASH_KV, HashKVRequest(revision))
    return Hash(found.hash, revision or found.header.revision, found.compact_revision)


def digest_of_keys(client: BlockingClient, revision: int) -> bytes:
    digest, encode = hashlib.sha256(), writer(KeyValue)
    for pair in client.range("", prefix=True, revision=revision):
        digest.update(encode(pair))
    return digest.digest()


class LiveMember:
    """The etcd member that `config` describes, which is at one of the client's endpoints."""

    def __init__(self, config: NodeConfig, client: BlockingClient) -> None:
        self._config, self._cluster = config, client
        for endpoint in client.endpoints:
            self.client = client.at(endpoint)
            self.status = self.client.call(rpcs.STATUS)
            self.members = self._list_members()
            own = [each for each in self.members if self.status.header.member_id == each.ID]
            if own and (own[0].name == config.name or {*own[0].peerURLs} & {*config.own_peer_urls}):
                self.member = own[0]
                return
        raise CannotRehearse(
            f"the member {config.name} is not at {', '.join(client.endpoints)}. Give all the flags"
            " that its etcd runs with, and if necessary its client URL in --endpoints"
        )

    def _list_members(self) -> list[Member]:
        """A learner does not serve this call, so the other endpoints are asked too."""
        for client in (self.client, *map(self._cluster.at, self._cluster.endpoints)):
            with suppress(UnsupportedForLearner):
                return client.call(rpcs.MEMBER_LIST, MemberListRequest()).members
        raise CannotRehearse("this member is a learner. Give its URL and a voter's in --endpoints")

    @property
    def voter(self) -> Member:
        """This member, unless it is a learner, which serves neither hashes nor consistent reads."""
        return next(each for each in (self.member, *self.members) if not each.isLearner)

    def client_of(self, member: Member) -> BlockingClient:
        """Return a client for that member alone. Raises Error if no URL leads to it."""
        if self.member.ID == member.ID:
            return self.client
        url, _ = locate(self._cluster, member)
        return self._cluster.at(url)

    @property
    def wal_dir(self) -> str:
        return self._config.wal_dir or Directories.of(self._config).wal

    def copy(self, target: Directories, reporter: Reporter) -> Hash:
        """Copy the files as a crash could leave them, and return a hash that the copy must have.

        Only etcd can read its database consistently, so that is downloaded. It must not be older
        than the newest snapshot marker that has its file, nor newer than the WAL. etcd may purge
        segments during the download, so those are copied before it as well as after it.
        """
        snap = Directories.of(self._config).snap
        for path in (target.snap, target.wal):
            os.makedirs(path)
        markers = [name for name in os.listdir(snap) if name.endswith(".snap")]
        _copy([os.path.join(snap, name) for name in markers], target.snap)
        _copy(segments := segments_in(self.wal_dir), target.wal)
        database = os.path.join(target.snap, DATABASE)
        download(self.client.with_options(timeout=None), database, reporter)
        os.truncate(database, os.path.getsize(database) - DIGEST_BYTES)
        found = read_hash(self.client_of(self.voter))
        _copy([path for path in segments_in(self.wal_dir) if path not in segments[:-1]], target.wal)
        return found


def _copy(paths: list[str], directory: str) -> None:
    for path in paths:
        with suppress(FileNotFoundError):  # etcd has purged it.
            shutil.copyfile(path, os.path.join(directory, os.path.basename(path)))
