"""A member's access to the disk, the network and randomness, bundled in one value.

The defaults are the real ones. The simulation substitutes its own, and so runs the same member code
without a disk or a network.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.excerpt import Excerpt
from esker.mvcc.watch.watcher import Limits
from esker.node.config.peer_urls import same_addresses
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import check_snapshot_file
from esker.node.maintenance.revision_times import RevisionTimes
from esker.node.member.client_port import new_client_port
from esker.node.member.parts import Parts
from esker.node.member.waiting import OpenPort, open_waiting_port
from esker.node.membership.survey import SameAddresses
from esker.node.runtime.interpreter import settle
from esker.node.storage.file_guard import fingerprint, guard_files, identify_folders
from esker.node.storage.peer_snapshot import copy_state
from esker.raft.core.types import Snapshot
from esker.raft.net.discovery import Discovery
from esker.raft.net.tcp_transport import TcpTransport
from esker.raft.net.transport import SnapshotSource
from esker.raft.wal.disk import Disk, OsDisk
from esker.raft.wal.thread import WalThread
from esker.raft.wal.wal import Wal


class Seams(NamedTuple):
    """The injectable dependencies. Most fields are named after their default.

    - `hit(name)`: called at each failpoint (`node.runtime.failpoint`).
    - `jitter(n)`: returns a random number below `n`.
    - `copy_state(backend)`: copies the database for a peer. Blocks.
    - `faults(path, snapshot)`: lists the problems with a received database. Blocks.
    - `record_times(times)`: a task that reads the wall clock and writes a file.
    - `port`: accepts clients. `waiting_port` takes its place until the member has its state.
    - `settle`: called once, after the member is built.
    """

    hit: Callable[[str], None]
    disk: Disk = OsDisk()
    jitter: Callable[[int], int] = random.SystemRandom().randrange
    wall_clock: Callable[[], float] = time.time
    backend: Callable[..., Any] = LmdbBackend
    excerpt: Callable[..., Any] = Excerpt
    wal_thread: Callable[..., Any] = WalThread
    transport: Callable[..., Any] = TcpTransport
    wal: Any = Wal
    copy_state: Callable[[Any], SnapshotSource] = copy_state
    faults: Callable[[str, Snapshot], list[str]] = check_snapshot_file
    discovery: Callable[..., Any] = Discovery
    same_addresses: SameAddresses = same_addresses
    guard_files: Callable[..., Any] = guard_files
    fingerprint: Callable[[NodeConfig], object] = fingerprint
    identify_folders: Callable[[NodeConfig], object] = identify_folders
    record_times: Callable[[RevisionTimes], Any] = RevisionTimes.run
    port: Callable[[Parts], Any] = new_client_port
    waiting_port: OpenPort = open_waiting_port
    settle: Callable[[], None] = settle
    watch_limits: Limits | None = None
