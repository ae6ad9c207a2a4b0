"""The files of a recovery that the cluster spec requests (`node.membership.by_spec`).

    member/RECOVERIES    the requests that this member's cluster has carried out, one per line
    recovering/          a restore, until it is complete and takes the place of the member's files

A request is recorded last, so a crash at any point only repeats the recovery.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Sequence
from importlib import import_module
from urllib.parse import urlsplit

from esker.mvcc.lmdb.generations import sync_path
from esker.node.config.settings import NodeConfig
from esker.node.net.tls import peer_dialer
from esker.node.storage.bootstrap import Directories
from esker.node.storage.damage import remove_note, write_note
from esker.node.storage.etcd_files.convert import Advance
from esker.node.storage.restore import RestoreError, restore_snapshot
from esker.node.storage.truncation import digests
from esker.raft.wal.disk import Disk

STAGING = "recovering"
BUMP = 1_000_000_000
"""Clients keep running through such a restore, and must not see their revisions used again."""
CONNECT_SECONDS = 5.0


class Recoveries:
    """The record of one member. `done` is as of the last call. Methods raise OSError."""

    def __init__(self, disk: Disk, directories: Directories) -> None:
        self.done: list[str] = []
        self._disk = disk
        self._path = os.path.join(directories.member, "RECOVERIES")

    def read(self) -> None:
        data = self._disk.read(self._path) if self._disk.exists(self._path) else b""
        self.done = [line for line in data.decode(errors="replace").splitlines() if line]

    def write(self, requests: Sequence[str]) -> None:
        """Replace the record, atomically and durably. The folder `member` must exist."""
        if list(requests) == self.done:
            return
        temporary = f"{self._path}.new"
        remove_note(self._disk, temporary)
        write_note(self._disk, temporary, "\n".join(requests))
        self._disk.rename(temporary, self._path)
        self._disk.sync_dir(os.path.dirname(self._path))
        self.done = list(requests)


class StagedRestore:
    """Builds a one-member cluster beside the member's files. Raises RestoreError and OSError."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._data_dir = os.path.join(config.data_dir, STAGING)
        self._wal_dir = config.wal_dir and os.path.join(config.wal_dir, STAGING)

    def discard(self) -> None:
        for path in filter(os.path.isdir, (self._data_dir, self._wal_dir)):
            shutil.rmtree(path)

    async def fetch(self, snapshot: str) -> str:
        """Start afresh, and return the path of the snapshot, after downloading it if it is a URL.

        The server must have a certificate that would be valid for this member's own peer URL.
        """
        self.discard()
        if not snapshot.startswith(("http://", "https://")):
            return snapshot
        aiohttp = await asyncio.to_thread(import_module, "aiohttp")
        path, options = os.path.join(self._data_dir, "snapshot.db"), {}
        if snapshot.startswith("https://") and (tls := peer_dialer(self._config)):
            host = urlsplit(self._config.own_peer_urls[0]).hostname
            options = {"ssl": tls.context(), "server_hostname": host}
        os.makedirs(self._data_dir, mode=0o700)
        timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_SECONDS)
        try:
            async with (
                aiohttp.ClientSession(timeout=timeout) as session,
                session.get(snapshot, **options) as response,
            ):
                if response.status != 200:
                    raise RestoreError((await response.text(errors="replace")).strip())
                with await asyncio.to_thread(open, path, "wb") as file:
                    async for chunk in response.content.iter_any():
                        file.write(chunk)
        except aiohttp.ClientError as error:
            raise RestoreError(str(error) or type(error).__name__) from error
        return path

    def build(self, path: str, seen_revision: int, advance: Advance) -> None:
        """Restore the snapshot at `path`, well above the old cluster's revision. Blocks."""
        config, found = self._config, digests(path)
        if found is None or found[0] != found[1]:
            raise RestoreError(f"{path} is not a complete snapshot: its SHA-256 digest is wrong")
        urls = config.own_peer_urls
        restore_snapshot(
            path,
            name=config.name,
            data_dir=self._data_dir,
            wal_dir=self._wal_dir,
            initial_cluster=",".join(f"{config.name}={url}" for url in urls),
            initial_cluster_token=config.initial_cluster_token,
            initial_advertise_peer_urls=",".join(urls),
            bump_revision=BUMP,
            seen_revision=seen_revision,
            advance=advance,
        )

    def commit(self) -> None:
        """Move the result into `member`, which has no files. Without its WAL, it is never used."""
        built, final = (
            Directories.under(self._data_dir, self._wal_dir),
            Directories.of(self._config),
        )
        for source, target in ((built.backend, final.backend), (built.wal, final.wal)):
            os.rename(source, target)
            sync_path(os.path.dirname(target))
