"""Keeps a member's damaged files, and says what can still be saved from them.

    member/DAMAGED              the files lack promises, although they pass every check
    member/wal.damaged-1        the files, once the cluster has agreed to replace the member
    member/DAMAGED.damaged-1    why they were moved aside

Other damage is not recorded: every start looks for it again. node/identity/README.md says why a
repair is safe.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shlex
from contextlib import closing
from itertools import count

from esker.mvcc.errors import CorruptionError
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import DataLost, Directories
from esker.node.files.etcd_files.wal import segments_in
from esker.node.files.verification import salvageable_database
from esker.raft.core.errors import EntriesLost
from esker.raft.wal.disk import Disk
from esker.raft.wal.replay import CorruptWal
from esker.raft.wal.wal import RESERVE_BYTES, SEGMENT_BYTES

log = logging.getLogger("esker.repair")

WAL_BYTES = 2 * SEGMENT_BYTES + RESERVE_BYTES
"""The space that a WAL may need: its segment, the next one, and its reserve."""

_DAMAGE = (CorruptionError, CorruptWal, EntriesLost, DataLost)
_SUFFIX = re.compile(r"(?:DAMAGED|wal|snap|backend)\.damaged-(\d{1,9})", re.ASCII)


def damage_in(error: BaseException) -> Exception | None:
    """Return the error, or the one in its group, that a fresh copy of the data would fix."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(damage_in, error.exceptions)), None)
    return error if isinstance(error, _DAMAGE) else None


def write_note(disk: Disk, path: str, text: str) -> None:
    """Durably create a file with one line of text, unless it exists. Raises OSError."""
    if not disk.exists(path):
        with closing(disk.open(path, create=True)) as file:
            file.write_at(0, f"{text}\n".encode(errors="replace"))
            file.sync()
    disk.sync_dir(os.path.dirname(path))


def read_note(disk: Disk, path: str) -> str:
    """Return the text of a note, or "" if there is none. A crash may have left it empty."""
    if not disk.exists(path):
        return ""
    text = disk.read(path).decode(errors="replace").strip("\0\n")
    return text or f"see the log from before {path} was written"


def remove_note(disk: Disk, path: str) -> None:
    if disk.exists(path):
        disk.remove(path)
        disk.sync_dir(os.path.dirname(path))


class DamagedFiles:
    """The marker and the damaged set of one member. All methods block, and may raise OSError."""

    def __init__(self, disk: Disk, directories: Directories) -> None:
        self._disk = disk
        self._directories = directories
        self._marker = directories.damage_marker

    def read_marker(self) -> str:
        text = read_note(self._disk, self._marker)
        return text and f"{text} (recorded in {self._marker})"

    def write_marker(self, finding: str) -> None:
        write_note(self._disk, self._marker, finding)

    def remove_marker(self) -> None:
        remove_note(self._disk, self._marker)

    def suffixes(self) -> list[str]:
        """The suffixes of the sets in the data directory, oldest first."""
        return [f".damaged-{number}" for number in self._numbers(self._directories.member)]

    def _numbers(self, *parents: str) -> list[int]:
        names = [
            name for path in parents if self._disk.exists(path) for name in self._disk.list(path)
        ]
        return sorted({int(found[1]) for name in names if (found := _SUFFIX.fullmatch(name))})

    def _all_numbers(self) -> list[int]:
        return self._numbers(self._directories.member, os.path.dirname(self._directories.wal))

    def move_aside(self, finding: str, *, delete_older: bool) -> str:
        """Rename the member's directories. Return their new suffix, or "" if there are none."""
        disk, older = self._disk, self._all_numbers()
        present = list(filter(disk.exists, self._directories))
        if not present:
            self.remove_marker()
            return ""
        suffix = f".damaged-{max(older, default=0) + 1}"
        for path in present:
            disk.rename(path, path + suffix)
            disk.sync_dir(os.path.dirname(path))
        self.remove_marker()
        for number in older if delete_older else ():
            self._delete(number, *self._directories, self._marker)
        try:
            write_note(disk, self._marker + suffix, finding)
        except OSError as error:
            if error.errno != errno.ENOSPC:  # The log has the finding too.
                raise
        return suffix

    def make_room(self, copy_bytes: int) -> None:
        """Delete the damaged files unless there is room for a WAL and for a database of
        `copy_bytes` to double in size. Call this only while the cluster has a quorum.
        """
        directories = self._directories
        parents = filter(self._disk.exists, (directories.member, os.path.dirname(directories.wal)))
        if any(self._disk.free_bytes(path) < WAL_BYTES + 2 * copy_bytes for path in parents):
            for number in self._all_numbers():
                if self._delete(number, *directories):
                    log.warning("deleted the damaged files: the fresh copy needs their space")

    def _delete(self, number: int, *paths: str) -> bool:
        present = list(filter(self._disk.exists, (f"{path}.damaged-{number}" for path in paths)))
        for path in present:
            remove_tree(self._disk, path)
            self._disk.sync_dir(os.path.dirname(path))
        return bool(present)


def remove_tree(disk: Disk, path: str) -> None:
    try:
        for name in disk.list(path):
            remove_tree(disk, f"{path}/{name}")
        disk.remove_dir(path)
    except NotADirectoryError:
        disk.remove(path)


def move_away_command(disk: Disk, config: NodeConfig) -> str:
    """A shell command that empties the data directory, and keeps the files.

    It moves the folders inside, because the directory itself may be a mount point.
    """
    directories = Directories.of(config)
    paths = directories.roots
    suffixes = (f".old-{number}" for number in count(1))
    suffix = next(s for s in suffixes if not any(disk.exists(path + s) for path in paths))
    present = [path for path in paths if disk.exists(path)] or paths
    steps = [shlex.join(["mv", path, path + suffix]) for path in present]
    if directories.has_separate_wal and segments_in(config.wal_dir):  # They are etcd's.
        source, target = shlex.quote(config.wal_dir), shlex.quote(directories.wal + suffix)
        steps += [f"mkdir -p {target}", f"mv {source}/*.wal {target}"]
    return " && ".join(steps)


def salvage_advice(config: NodeConfig) -> str:
    """Say what is intact, and how to continue without any peer. Reads the whole database."""
    backend = Directories.of(config).backend
    path = salvageable_database(backend)
    if path is None:
        return (
            f"The database in {backend} is missing or damaged, and the log alone cannot rebuild it."
            " Keep these files. If no other member is intact, start a new one-member cluster from a"
            f" backup with {_restore(config, 'BACKUP')}"
        )
    return (
        "The database is intact, but may lack the latest writes. Do not empty the directory. If no"
        " other member is intact, start a new one-member cluster from it with"
        f" {_restore(config, path, '--skip-hash-check')}"
    )


def _restore(config: NodeConfig, *source: str) -> str:
    """The steps that turn `source` into a cluster whose only member is this one."""
    urls = config.initial_advertise_peer_urls
    identity = [
        f"--name={config.name}",
        f"--initial-cluster={','.join(f'{config.name}={url}' for url in urls)}",
        f"--initial-advertise-peer-urls={','.join(urls)}",
    ]
    target = "--data-dir NEW_DIRECTORY"
    if config.wal_dir:
        target += " --wal-dir NEW_WAL_DIRECTORY"
    return (
        f"`eskerctl snapshot restore {shlex.join([*source, *identity])} {target}`, then start this"
        f" member with {target}"
    )
