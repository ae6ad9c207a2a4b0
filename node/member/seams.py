"""Seams: the functions and classes through which a member uses the disk, the network and random
numbers, in one value.

The defaults use the real disk and the real network. A simulation passes other functions and
classes, and so runs the same member without a disk and a network.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, NamedTuple

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.watch.watcher import Limits
from esker.node.member.client_port import ClientPort
from esker.node.member.parts import Parts
from esker.node.membership.join import find_cluster
from esker.node.runtime.interpreter import settle
from esker.node.storage.bootstrap import check_snapshot_file
from esker.node.storage.file_guard import guard_files
from esker.node.storage.peer_snapshot import copy_state
from esker.raft.core.types import Snapshot
from esker.raft.net.tcp_transport import TcpTransport
from esker.raft.net.transport import SnapshotSource
from esker.raft.wal.disk import Disk, OsDisk
from esker.raft.wal.thread import WalThread
from esker.raft.wal.wal import Wal


class Seams(NamedTuple):
    """The replaceable functions and classes. Most fields have the name of their default.

    - `hit(name)`: is called at each failpoint (`node.runtime.failpoint`).
    - `jitter(n)`: returns a random number below `n`.
    - `copy_state(backend)`: returns a copy of the state for a peer. It blocks.
    - `faults(path, snapshot)`: returns the faults of a received state. It blocks, too.
    - `port`: accepts clients.
    - `settle`: is called once, when all parts of the member exist.
    """

    hit: Callable[[str], None]
    disk: Disk = OsDisk()
    jitter: Callable[[int], int] = random.SystemRandom().randrange
    backend: Callable[..., Any] = LmdbBackend
    wal_thread: Callable[..., Any] = WalThread
    transport: Callable[..., Any] = TcpTransport
    wal: Any = Wal
    copy_state: Callable[[Any], SnapshotSource] = copy_state
    faults: Callable[[str, Snapshot], list[str]] = check_snapshot_file
    find_cluster: Callable[..., Any] = find_cluster
    guard_files: Callable[..., Any] = guard_files
    port: Callable[[Parts], Any] = ClientPort
    settle: Callable[[], None] = settle
    watch_limits: Limits | None = None
