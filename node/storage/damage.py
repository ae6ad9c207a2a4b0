"""Records that a member's data is damaged, moves it aside, and says what can still be saved.

    member/DAMAGED              why; while it exists, the data must not be used
    member/wal.damaged-1        the files, once the cluster has agreed to replace the member
    member/DAMAGED.damaged-1    the marker, once the new member has a log

docs/self-repair.md has the procedure and why it is safe.
"""

from __future__ import annotations

import os
import shlex
from contextlib import closing
from itertools import count

import msgspec

from esker.mvcc.errors import CorruptionError
from esker.node.config.settings import NodeConfig
from esker.node.storage.bootstrap import DataLost, Directories, make_directory
from esker.node.storage.verification import salvageable_database
from esker.raft.core.errors import EntriesLost
from esker.raft.wal.disk import Disk
from esker.raft.wal.replay import CorruptWal

_DAMAGE = (CorruptionError, CorruptWal, EntriesLost, DataLost)


class Damage(msgspec.Struct):
    """The marker's contents. Without `has_peers`, the member may be the only one."""

    reason: str
    has_peers: bool = True


def damage_in(error: BaseException) -> Exception | None:
    """Return the error, or the one in its group, that a fresh copy of the data would fix."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(damage_in, error.exceptions)), None)
    return error if isinstance(error, _DAMAGE) else None


class Marker:
    """The marker file of one data directory. All methods block, and may raise OSError."""

    def __init__(self, disk: Disk, directories: Directories) -> None:
        self._disk = disk
        self._directories = directories
        self._parent = os.path.dirname(directories.backend)
        self.path = os.path.join(self._parent, "DAMAGED")

    def read(self) -> Damage | None:
        if not self._disk.exists(self.path):
            return None
        try:
            return msgspec.json.decode(self._disk.read(self.path), type=Damage)
        except msgspec.DecodeError:  # A crash interrupted `write`. The file's existence counts.
            return Damage(f"see the log from before {self.path} was written")

    def write(self, damage: Damage) -> None:
        make_directory(self._disk, self._parent)
        if not self._disk.exists(self.path):
            with closing(self._disk.open(self.path, create=True)) as file:
                file.write_at(0, msgspec.json.encode(damage) + b"\n")
                file.sync()
        self._disk.sync_dir(self._parent)

    def remove(self) -> None:
        self._disk.remove(self.path)
        self._disk.sync_dir(self._parent)

    def move_data_aside(self) -> str:
        """Rename the member's directories, and return the suffix that they got."""
        disk, paths = self._disk, (*self._directories, self.path)
        suffixes = (f".damaged-{number}" for number in count(1))
        suffix = next(s for s in suffixes if not any(disk.exists(path + s) for path in paths))
        for path in filter(disk.exists, self._directories):
            disk.rename(path, path + suffix)
            disk.sync_dir(os.path.dirname(path))
        return suffix

    def retire(self, suffix: str) -> None:
        """Keep the marker with the files that it describes."""
        self._disk.rename(self.path, self.path + suffix)
        self._disk.sync_dir(self._parent)


def salvage_advice(config: NodeConfig) -> str:
    """Say what is intact, and how to continue without any peer. Reads the whole database."""
    backend = Directories.of(config).backend
    path = salvageable_database(backend)
    if path is None:
        return (
            f"The database in {backend} is missing or damaged, and the log alone cannot rebuild it."
            f" Keep these files, and restore a backup with {_restore(config, 'BACKUP')}"
        )
    return (
        "The database is intact, but may lack the latest writes. Do not empty the directory. Save"
        f" its data with {_restore(config, path, '--skip-hash-check')}"
    )


def _restore(config: NodeConfig, *source: str) -> str:
    """The steps that turn `source` into a cluster whose only member is this one."""
    urls = config.initial_advertise_peer_urls
    identity = [
        f"--name={config.name}",
        f"--initial-cluster={','.join(f'{config.name}={url}' for url in urls)}",
        f"--initial-advertise-peer-urls={','.join(urls)}",
    ]
    target = "--data-dir NEW_DIRECTORY" + " --wal-dir NEW_WAL_DIRECTORY" * bool(config.wal_dir)
    return (
        f"`eskerctl snapshot restore {shlex.join([*source, *identity])} {target}`, then start this"
        f" member with {target}"
    )
