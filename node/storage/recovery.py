"""The files of a recovery that the cluster spec requests (`node.membership.by_spec`).

    member/RECOVERIES    the requests that this member's cluster has carried out, the origins that
                         those have replaced, and its fence, one per line, and a checksum
    RESTORES             the requests for a restore that it has seen, and which are withdrawn
    recovering/          a restore, until it is complete and takes the place of the member's files

A request is recorded once its result is built, so an earlier crash repeats the recovery. A survivor
that has already written the fence first waits for the operator to delete it. A crash just after the
record can leave a restore without its WAL; the members then wait for a new request.

The database and a new WAL note the requests too, so a member can tell that its record has gone
missing if it can read that WAL, or the database's cluster tables.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import zlib
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from typing import NamedTuple
from urllib.parse import urlsplit

from esker.mvcc.lmdb.generations import sync_path
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import RESTORES, STAGING, Directories
from esker.node.files.etcd_files.convert import Advance
from esker.node.files.restore import SAFE_BUMP, RestoreError, restore_snapshot, revision_by_clock
from esker.node.net.tls import peer_dialer
from esker.node.storage.damage import read_note, remove_note, write_note
from esker.raft.wal.disk import Disk
from esker.truncation import digests

log = logging.getLogger("esker.repair")

CONNECT_SECONDS = 5.0
_REPLACED = "replaced "
_FENCE = "fence "
_REQUESTED, _WITHDRAWN = "requested", "withdrawn"


class Record(NamedTuple):
    """The same request can be made in unrelated clusters. Only `replaced` shows descent.

    `fence` is what the spec's fence said when the cluster was recovered or founded.
    """

    requests: tuple[str, ...] = ()
    replaced: tuple[int, ...] = ()
    fence: str = ""


class Recoveries:
    """The record of one member, as of the last call. Methods raise OSError.

    `done` is empty if the record `is_damaged`.
    """

    def __init__(self, disk: Disk, directories: Directories) -> None:
        self.done = Record()
        self.is_damaged = False
        self._disk = disk
        self._path = os.path.join(directories.member, "RECOVERIES")

    def read(self) -> None:
        self.done, self.is_damaged = Record(), False
        if self._disk.exists(self._path):
            lines = self._disk.read(self._path).decode(errors="replace").splitlines()
            self.is_damaged = lines[-1:] != [_checksum(lines[:-1])]
            self.done = Record() if self.is_damaged else _parse(lines[:-1])

    def write(self, record: Record) -> None:
        """Replace the record, atomically and durably. The folder `member` must exist."""
        if record == self.done and not self.is_damaged:
            return
        lines = [*record.requests, *(f"{_REPLACED}{origin:x}" for origin in record.replaced)]
        if record.fence:
            lines.append(f"{_FENCE}{record.fence}")
        _replace_file(self._disk, self._path, [*lines, _checksum(lines)])
        self.done, self.is_damaged = record, False


def _replace_file(disk: Disk, path: str, lines: Sequence[str]) -> None:
    temporary = f"{path}.new"
    remove_note(disk, temporary)
    write_note(disk, temporary, "\n".join(lines))
    disk.rename(temporary, path)
    disk.sync_dir(os.path.dirname(path))


def _parse(lines: Sequence[str]) -> Record:
    return Record(
        tuple(line for line in lines if not line.startswith((_REPLACED, _FENCE))),
        tuple(int(line.split()[1], 16) for line in lines if line.startswith(_REPLACED)),
        next((line.removeprefix(_FENCE) for line in lines if line.startswith(_FENCE)), ""),
    )


def _checksum(lines: Sequence[str]) -> str:
    data = "\n".join(lines).encode()
    return f"crc32 {zlib.crc32(data):08x}"


class SeenRestores:
    """A request for a restore is `withdrawn` once a member that has seen it finds it gone.

    That includes a start with an unreadable spec, after which the member may take writes. The file
    is outside `member`, because an empty member needs it too. It has no checksum: a damaged line
    matches no request, and any peers have copies.
    """

    def __init__(self, disk: Disk, data_dir: str) -> None:
        self.withdrawn: set[str] = set()
        self._disk = disk
        self._path = os.path.join(data_dir, RESTORES)

    def update(self, current: str, withdrawn: Iterable[str] = ()) -> None:
        """Record the spec's `current` restore, or "", and what peers know to be `withdrawn`.

        Raises OSError if the file is unreadable. A failed write is only logged, because a member
        with a full disk must still be able to start, or to make room by joining. A missing data
        directory may be about to return, so it is not created; a later call writes the file.
        """
        self.withdrawn.update(withdrawn)
        found = read_note(self._disk, self._path).splitlines()
        for line in found:
            status, _, request = line.partition(" ")
            if status == _WITHDRAWN or (status == _REQUESTED and request != current):
                self.withdrawn.add(request)
        lines = [f"{_WITHDRAWN} {request}" for request in sorted(self.withdrawn)]
        if current and current not in self.withdrawn:
            lines.append(f"{_REQUESTED} {current}")
        if not lines or lines == found or not self._disk.exists(os.path.dirname(self._path)):
            return
        try:
            _replace_file(self._disk, self._path, lines)
        except OSError as error:
            log.warning(
                "cannot record the requests for a restore. Do not roll the cluster spec back to"
                " one that you gave up on, because it might be carried out",
                extra={"file": self._path, "reason": str(error)},
            )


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
        os.mkdir(self._data_dir, mode=0o700)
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

    def build(
        self, path: str, seen_revision: int, requests: Sequence[str], advance: Advance
    ) -> None:
        """Restore the snapshot at `path`, well above the old cluster's revision. Blocks.

        `requests` are those that its record will have.
        """
        config, found = self._config, digests(path)
        if found is None or found[0] != found[1]:
            raise RestoreError(f"{path} is not a complete snapshot: its SHA-256 digest is wrong")
        if not os.path.isdir(config.data_dir):  # Building would recreate it, and block its return.
            raise RestoreError(f"{config.data_dir} is gone")
        urls = config.own_peer_urls
        restore_snapshot(
            path,
            name=config.name,
            data_dir=self._data_dir,
            wal_dir=self._wal_dir,
            initial_cluster=",".join(f"{config.name}={url}" for url in urls),
            initial_cluster_token=config.initial_cluster_token,
            initial_advertise_peer_urls=",".join(urls),
            bump_revision=SAFE_BUMP,  # Clients keep running through such a restore.
            seen_revision=max(seen_revision, revision_by_clock()),
            requests=requests,
            advance=advance,
        )

    def commit(self, record: Callable[[], None]) -> None:
        """Move the result into `member`, which has no files. Without its WAL it is never used, so
        a usable directory without the record was restored by hand.
        """
        built, final = (
            Directories.under(self._data_dir, self._wal_dir),
            Directories.of(self._config),
        )
        os.rename(built.backend, final.backend)
        record()
        os.rename(built.wal, final.wal)
        sync_path(os.path.dirname(final.wal))
