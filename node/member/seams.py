"""A member's access to the disk, the network and randomness, bundled in one value.

The defaults are the real ones. The simulation substitutes its own, and so runs the same member code
without a disk or a network. Only `build` and `lifecycle` see the bundle.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.excerpt import Excerpt
from esker.mvcc.watch.watcher import Limits
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import Opened, check_snapshot_file
from esker.node.files.restore import revision_by_clock
from esker.node.identity.alone import AloneNote
from esker.node.identity.description import Urls
from esker.node.identity.directory import ReadExcerpt
from esker.node.identity.spec import ReadSpec, read_spec
from esker.node.identity.survey import PeerPorts
from esker.node.maintenance.revision_times import RevisionTimes
from esker.node.member.client_port import ClientPort, new_client_port
from esker.node.member.parts import Parts
from esker.node.member.waiting import OpenPort, open_waiting_port
from esker.node.replication.replica import Replica
from esker.node.runtime.failpoint import Hit
from esker.node.runtime.interpreter import settle
from esker.node.storage.adoption import Adoption, EtcdFiles
from esker.node.storage.damage import salvage_advice
from esker.node.storage.file_guard import fingerprint, guard_files
from esker.node.storage.peer_snapshot import StateCopy
from esker.raft.core.types import Snapshot
from esker.raft.net.discovery import Discovery
from esker.raft.net.sockets import Sockets
from esker.raft.net.tcp_transport import TcpTransport
from esker.raft.net.transport import SnapshotSource
from esker.raft.wal.disk import Disk, OsDisk
from esker.raft.wal.thread import WalThread
from esker.raft.wal.wal import Wal

Task = Coroutine[None, None, None]
Fail = Callable[[Exception], None]


class Seams(NamedTuple):
    """The injectable dependencies. Most fields are named after their default.

    - `hit(name)`: called at each failpoint (`node.runtime.failpoint`).
    - `jitter(n)`: returns a random number below `n`.
    - `clock_revision()`: reads the wall clock, for a recovery's revision bump.
    - `copy_state(backend)`: copies the database for a peer. Blocks.
    - `faults(path, snapshot)`: lists the problems with a received database. Blocks.
    - `record_times(times)`: a task that reads the wall clock and writes a file.
    - `port`: accepts clients. `waiting_port` takes its place until the member has its state.
    - `settle`: called once, after the member is built.
    """

    hit: Hit
    disk: Disk = OsDisk()
    jitter: Callable[[int], int] = random.SystemRandom().randrange
    clock_revision: Callable[[], int] = revision_by_clock
    backend: type[LmdbBackend] = LmdbBackend
    replica: type[Replica] = Replica
    excerpt: ReadExcerpt = Excerpt
    wal: type[Wal] = Wal
    wal_thread: type[WalThread] = WalThread
    transport: type[TcpTransport] = TcpTransport
    discovery: Callable[[Sockets], PeerPorts] = Discovery
    copy_state: Callable[[LmdbBackend], SnapshotSource] = StateCopy
    faults: Callable[[str, Snapshot], list[str]] = check_snapshot_file
    alone: Callable[[Urls], AloneNote] = AloneNote
    read_spec: ReadSpec = read_spec
    adoption: Callable[[NodeConfig, Disk, Hit], EtcdFiles] = Adoption
    salvage_advice: Callable[[NodeConfig], str] = salvage_advice
    guard_files: Callable[[NodeConfig, Opened, Fail], Task] = guard_files
    fingerprint: Callable[[NodeConfig], object] = fingerprint
    record_times: Callable[[RevisionTimes], Task] = RevisionTimes.run
    port: Callable[[Parts], ClientPort] = new_client_port
    waiting_port: OpenPort = open_waiting_port
    settle: Callable[[], None] = settle
    watch_limits: Limits | None = None
