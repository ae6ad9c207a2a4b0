"""Keeps a member down once it has found that its history conflicts with its cluster's.

Its directory may hold the only copy of some writes, so it is never repaired automatically. The
finding is kept in a file, because the peers may be down at the next start.
"""

from __future__ import annotations

import logging
import os

from esker.mvcc.lmdb.generations import DATA
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import Directories
from esker.node.storage.damage import move_away_command, read_note, remove_note, write_note
from esker.raft.core.errors import Diverged
from esker.raft.wal.disk import Disk

log = logging.getLogger("esker.bootstrap")

GAVE_WAY = "This member has given way to another cluster."
"""Begins the message of a member whose log does not conflict with those of its own peers."""

_READ_FROM_WAL = (
    "Its database is missing or damaged. If only its WAL was compared, one from before a recovery,"
    " or from an earlier cluster with the same IDs, can conflict too. Reading the writes takes an"
    " intact WAL, and an intact copy of its database that is as recent as the WAL's last snapshot."
    " On a machine that cannot reach the cluster, copy the WAL to rescue/member/wal and that"
    " database to rescue/member/backend, and run `esker --data-dir rescue --force-new-cluster`."
    " If that exits, one of the two is unusable; ignore its advice."
)


def record_divergence(disk: Disk, config: NodeConfig, message: str) -> None:
    """Durably record the message with which every later start fails."""
    path = Directories.of(config).divergence_marker
    try:
        write_note(disk, path, message)
    except OSError as failure:
        log.error("cannot write %s: %s", path, failure)


def read_divergence(disk: Disk, config: NodeConfig) -> str:
    """Return the recorded message, or "" if there is none."""
    return read_note(disk, Directories.of(config).divergence_marker)


def has_conflicting_log(disk: Disk, config: NodeConfig) -> bool:
    """A message that was lost in a crash counts as a conflict."""
    message = read_divergence(disk, config)
    return bool(message) and not message.startswith(GAVE_WAY)


def forget_divergence(disk: Disk, config: NodeConfig) -> None:
    """The operator has decided that this member's history is the one to keep."""
    remove_note(disk, Directories.of(config).divergence_marker)


def record_lost_writes(
    disk: Disk, config: NodeConfig, finding: str, *, has_database: bool, can_survive: bool
) -> Diverged:
    """Record that the cluster lacks writes that this member has. Return the error, with advice.

    `has_database`: its database is intact. `can_survive`: its files could be forced into a
    cluster of their own.
    """
    how_to_read = _read_from_database(disk, config) if has_database else _READ_FROM_WAL
    directories = " and ".join(filter(None, (config.data_dir, config.wal_dir)))
    message = (
        f"{finding}. The cluster has lost writes, probably because a member was reset to an older"
        f" copy of its data. {directories} may hold the only copy of them, so this member"
        f" stays down. Copy those files to a safe place. {how_to_read}"
        f" To rejoin without them, run `{move_away_command(config)}` and restart this"
        " member."
    )
    if can_survive:
        message += (
            " To keep its history instead, stop the others, move their directories away, and"
            " recover from quorum loss with this member as the survivor"
        )
    else:
        message += " It cannot be the survivor of a recovery, so keep the others' data"
    record_divergence(disk, config, message)
    return Diverged(message)


def _read_from_database(disk: Disk, config: NodeConfig) -> str:
    backend = Directories.of(config).backend
    try:
        generation = disk.read(os.path.join(backend, "CURRENT")).decode(errors="replace").strip()
    except OSError:
        generation = "*"
    return (
        "To read the writes, start a separate member from `eskerctl snapshot restore"
        f" {os.path.join(backend, generation, DATA)} --skip-hash-check --data-dir NEW_DIRECTORY`,"
        " on other ports and without --initial-cluster."
    )
