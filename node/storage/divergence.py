"""Keeps a member down once it has found that its log conflicts with its cluster's.

Its directory may hold the only copy of writes that the cluster has lost, so it is never repaired
automatically. The finding is kept in a file, because the peers may be down at the next start.
"""

from __future__ import annotations

import contextlib
import logging
import os

from esker.mvcc.lmdb.generations import DATA
from esker.node.config.settings import NodeConfig
from esker.node.storage.bootstrap import Directories
from esker.raft.core.errors import Diverged
from esker.raft.wal.disk import Disk

log = logging.getLogger("esker.bootstrap")


def record_divergence(disk: Disk, config: NodeConfig, error: Diverged) -> Diverged:
    """Durably record `error`, and return it with advice for the operator."""
    path = _marker(config)
    try:
        if not disk.exists(path):
            with contextlib.closing(disk.open(path, create=True)) as file:
                file.write_at(0, f"{error}\n".encode())
                file.sync()
            disk.sync_dir(os.path.dirname(path))
    except OSError as failure:
        log.error("cannot write %s: %s", path, failure)
    return _with_advice(disk, config, str(error))


def reject_if_diverged(disk: Disk, config: NodeConfig) -> None:
    """Raise Diverged if an earlier run has. With --force-new-cluster, the operator has decided
    that this member's history is the one to keep.
    """
    path = _marker(config)
    if not disk.exists(path):
        return
    if not config.force_new_cluster:
        raise _with_advice(disk, config, disk.read(path).decode(errors="replace").strip())
    disk.remove(path)
    disk.sync_dir(os.path.dirname(path))


def _marker(config: NodeConfig) -> str:
    return os.path.join(config.data_dir, "member", "DIVERGED")


def _with_advice(disk: Disk, config: NodeConfig, finding: str) -> Diverged:
    backend = Directories.of(config).backend
    try:
        generation = disk.read(os.path.join(backend, "CURRENT")).decode(errors="replace").strip()
    except OSError:
        generation = "*"
    return Diverged(
        f"{finding}. The cluster has lost writes, probably because a member was reset to an older"
        f" copy of its data. {config.data_dir} is intact and may hold the only copy of them, so"
        " this member stays down. Copy that directory to a safe place. To read the writes, start a"
        " separate member from `eskerctl snapshot restore"
        f" {os.path.join(backend, generation, DATA)} --skip-hash-check --data-dir NEW_DIRECTORY`."
        " To rejoin without them, empty the directory and restart this member"
    )
