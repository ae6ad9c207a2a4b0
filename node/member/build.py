"""Opens a member's data directory and assembles the member.

The order matters: certificates, disk, store and applier, network, Raft, services. When
`Builder.assemble` returns, the member has sent no Raft messages and is not serving clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import msgspec

from esker.mvcc.lmdb.backend import BatchLimits, LmdbBackend
from esker.mvcc.store import Store
from esker.node.apply.applier import restored_applier
from esker.node.apply.lineage import first_entry
from esker.node.apply.members import new_origin
from esker.node.apply.schema import TABLES
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    Directories,
    MemberIdentity,
    Opened,
    Opener,
)
from esker.node.kv.watches import Watches
from esker.node.member.parts import Parts, compose
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Restart, Shutdown
from esker.node.member.step_down import StepDown
from esker.node.member.waiting import Waiting
from esker.node.membership.decision import Decision
from esker.node.membership.facts import Condition, Directory, Flags, Heard
from esker.node.membership.lookout import Lookout
from esker.node.membership.peers import Description, Peers, description_of
from esker.node.membership.publish import origin_in, publish
from esker.node.membership.repair import Repairs
from esker.node.membership.scaling import Scaling
from esker.node.membership.spec import SpecSource
from esker.node.net.peer_rpc import PeerRpc
from esker.node.net.peer_sockets import ResolvingSockets, TlsSockets, peer_sockets
from esker.node.net.tls import client_listener
from esker.node.net.tls_expiry import CertificateExpiry
from esker.node.replication.proposals import COUNTER_BITS, Proposals
from esker.node.replication.replica import Replica
from esker.node.runtime.histograms import Histograms
from esker.node.runtime.scheduler import Scheduler
from esker.node.storage.compactor import Compactor
from esker.node.storage.damage import DamagedFiles
from esker.node.storage.divergence import record_lost_writes
from esker.node.storage.map_size import map_bytes
from esker.node.storage.recovery import Recoveries, SeenRestores
from esker.raft.core.config import Config
from esker.raft.core.errors import Diverged
from esker.raft.core.types import Position
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.driver import RaftDriver
from esker.raft.net.discovery import Discovery
from esker.raft.net.handshake import PeerIdentity
from esker.raft.net.tcp_transport import TcpTransport
from esker.raft.wal.thread import WalThread


class Loaded(NamedTuple):
    """An open data directory, and the state in it. For `logged_origin`, see `Directory`."""

    opened: Opened
    replica: Replica
    logged_origin: int


def _unhandled(
    shutdown: Shutdown, loop: asyncio.AbstractEventLoop, context: dict[str, Any]
) -> None:
    """Handle an exception that no task awaits. An AssertionError means corrupt state and stops the
    member. Anything else is logged.
    """
    error = context.get("exception")
    if isinstance(error, AssertionError):
        shutdown.fail(error)
    else:
        loop.default_exception_handler(context)


class Builder:
    """Builds a member in two steps: `load` its state, and `assemble` the rest around it.

    `process` is a random number that identifies this process to its peers. `source` reads the
    cluster spec, if there is one.
    """

    def __init__(
        self, config: NodeConfig, seams: Seams, shutdown: Shutdown, source: SpecSource | None
    ) -> None:
        """Raises OSError for a bad certificate, before anything is written."""
        self._config = config
        self._seams = seams
        self._shutdown = shutdown
        self._histograms = Histograms()
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(partial(_unhandled, shutdown))
        self._first_id = seams.jitter(1 << COUNTER_BITS) // 2
        self._source = source
        self._tls, sockets = client_listener(config), peer_sockets(config)
        self._tls_roles = self._tls, *(sockets.roles if isinstance(sockets, TlsSockets) else ())
        self._sockets = ResolvingSockets(sockets, lambda: source.addresses) if source else sockets
        self.recoveries = Recoveries(seams.disk, Directories.of(config))
        self.restores = SeenRestores(seams.disk, config.data_dir)
        self.process = seams.jitter(1 << 63) + 1
        self.discovery: Discovery = seams.discovery(self._sockets)
        self.opener = Opener(
            seams.disk,
            self._open_backend,
            seams.wal,
            seams.faults,
            hit=seams.hit,
            observe_snapshot=self._histograms.observe_snapshot,
            make_room=DamagedFiles(seams.disk, Directories.of(config)).make_room,
            uses_thread=True,
        )

    async def load(self, opened: Opened) -> Loaded:
        """Read the replica from open files. After an error, they are closed."""
        try:
            replica = await self._restore(opened)
            return Loaded(opened, replica, origin_in(opened.wal_state))
        except Exception:
            opened.close()
            raise

    def directory_of(self, loaded: Loaded, driver: RaftDriver | None = None) -> Directory:
        """What the data directory holds at present. Pass the `driver` once there is one."""
        opened, replica, logged_origin = loaded
        position = (driver or opened.wal_state).position()
        state = self.with_records(description_of(replica, opened.identity, self.process, position))
        if not driver:
            wal = opened.wal_state
            state.lineage = state.lineage.with_log(wal.snapshot, wal.committed())
        if self._source and (spec := self._source.current):
            state.unlisted = [each.ID for each in state.members if not spec.lists(each)]
        removed = replica.applier.members.removed()
        return Directory(Condition.INTACT, state, removed=removed, logged_origin=logged_origin)

    def with_records(self, state: Description) -> Description:
        """Return a copy of `state` that has what this member has recorded about recoveries."""
        record = self.recoveries.done
        return msgspec.structs.replace(
            state,
            recoveries=list(record.requests),
            replaced=list(record.replaced),
            fence=record.fence,
            withdrawn=sorted(self.restores.withdrawn),
        )

    def assemble(
        self,
        loaded: Loaded,
        flags: Flags,
        heard: Heard,
        waiting: Waiting,
        alert: Callable[[Directory, Decision], None],
        *,
        floor: Position,
    ) -> RunningMember:
        """`heard` is what the member has heard while starting. For `alert`, see `Lookout`.

        `floor` raises the directory's own floor for as long as this member runs.
        """
        config, seams, sockets = self._config, self._seams, self._sockets
        opened, replica = loaded.opened, loaded.replica
        step_down = StepDown(config, self._shutdown)

        def directory() -> Directory:
            return self.directory_of(loaded, parts.driver)

        peers = Peers(
            replica.applier.members,
            opened.identity,
            lambda: replica.applied_index,
            description=lambda: directory().state,
            lineage=replica.applier.lineage,
            diverged=self._fail,
            removed_by_log=step_down.removed_by_log,
            removed_by_peer=step_down.removed_by_peer,
        )
        transport = seams.transport(
            PeerIdentity(opened.identity.cluster_id, opened.identity.member_id, peers),
            config.listen_peer_urls,
            sockets,
            observe=self._histograms.observe_round_trip,
        )
        parts, wal = self._join_raft(opened, replica, transport, floor)
        certificates = CertificateExpiry([role.expiry for role in self._tls_roles if role])
        repairs = Repairs(parts.consensus, replica.applier.members, parts.member_changes)
        lookout = Lookout(
            flags,
            directory,
            peers,
            repairs,
            reports=heard.reports,
            transport=transport,
            discovery=self.discovery,
            alert=alert,
        )
        scaling = self._scaling(parts, lookout)
        parts.features.extend(filter(None, (certificates, lookout, repairs, scaling)))
        seams.settle()
        return RunningMember(
            parts,
            wal=wal,
            port=seams.port(parts),
            waiting=waiting,
            lookout=lookout,
            scaling=scaling,
            tls=self._tls,
            shutdown=self._shutdown,
            step_down=step_down,
            publish=partial(
                publish,
                config,
                parts.consensus,
                replica,
                new_origin=lambda: new_origin(seams.wall_clock(), seams.jitter),
            ),
            tasks=(
                partial(seams.guard_files, config, opened, self._shutdown.fail),
                partial(seams.record_times, parts.revision_times),
            ),
        )

    def _scaling(self, parts: Parts, lookout: Lookout) -> Scaling | None:
        if self._source is None:
            return None
        return Scaling(
            self._source,
            parts.consensus,
            parts.replica.applier.members,
            parts.member_changes,
            transport=parts.transport,
            discovery=self.discovery,
            record_restores=self.restores.update,
            directory=lookout.directory,
            restart=lambda reason: self._shutdown.fail(Restart(reason)),
        )

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Diverged):
            error = record_lost_writes(
                self._seams.disk, self._config, str(error), has_database=True, can_survive=True
            )
        self._shutdown.fail(error)

    def _open_backend(self, path: str) -> LmdbBackend:
        config, loop = self._config, self._loop
        backend: LmdbBackend = self._seams.backend(
            path,
            tables=TABLES,
            map_size=map_bytes(config.quota_backend_bytes),
            post=loop.call_soon_threadsafe,
            clock=loop.time,
            limits=BatchLimits(
                seconds=config.backend_batch_interval / 1e3, ops=config.backend_batch_limit
            ),
            on_commit=lambda stats: self._histograms.backend_commit.observe(stats.seconds),
            on_fatal=self._shutdown.fail,
            hit=self._seams.hit,
        )
        return backend

    async def _restore(self, opened: Opened) -> Replica:
        """Load the state from the database, yielding to other tasks."""
        backend, hit = opened.backend, self._seams.hit
        store = Store(backend, hit=hit)
        for _ in store.restore():
            await asyncio.sleep(0)
        applier = restored_applier(
            store, hit, hash_all_compactions=self._config.compact_hash_check_enabled
        )
        proposals = Proposals(opened.identity.member_id, first_id=self._first_id)
        return Replica(
            backend=backend,
            applier=applier,
            proposals=proposals,
            compactor=Compactor(
                backend,
                batch_rows=self._config.compaction_batch_limit,
                pause_seconds=self._config.compaction_sleep_interval / 1e3,
                histograms=self._histograms,
                hit=hit,
            ),
            copy_state=self._seams.copy_state,
            hit=hit,
        )

    def _join_raft(
        self, opened: Opened, replica: Replica, transport: TcpTransport, floor: Position
    ) -> tuple[Parts, WalThread]:
        """Wire the Raft driver to the replica, the WAL and the transport, and create the rest."""
        config, seams, histograms = self._config, self._seams, self._histograms
        identity, loop = opened.identity, self._loop

        def wal_failed(error: BaseException) -> None:
            # Stop the driver first: it must not acknowledge entries that are not on disk.
            driver.fail(error)

        wal: WalThread = seams.wal_thread(
            opened.wal,
            loop,
            failed=wal_failed,
            observe=histograms.wal_fsync.observe,
            observe_write=partial(histograms.wal_write.observe, None),
        )
        scheduler = Scheduler(loop.call_soon, loop.time)
        watches = Watches(
            replica,
            scheduler=scheduler,
            progress_ms=config.watch_progress_notify_interval,
            jitter=identity.member_id % 1000 / 1000,
            limits=seams.watch_limits,
        )
        peer_rpc = PeerRpc(transport)
        driver = RaftDriver(
            self._driver_config(identity, replica.proposals, floor),
            state=opened.wal_state,
            applied=replica.applied_index,
            conf_state=replica.applier.members.conf_state,
            wal=wal,
            transport=transport,
            snapshots=opened.snapshotter,
            state_machine=replica,
            on_fatal=self._fail,
            serve=peer_rpc.serve,
            clients_watch=lambda: watches.store.watched,
            hit=seams.hit,
            observe_marker=histograms.marker_fsync.observe,
        )
        parts = compose(
            config,
            identity,
            replica=replica,
            scheduler=scheduler,
            watches=watches,
            driver=driver,
            transport=transport,
            peer_rpc=peer_rpc,
            histograms=histograms,
            log_bytes=lambda: opened.wal.written_bytes,
            first_token=self._first_id,
        )
        return parts, wal

    def _driver_config(
        self, identity: MemberIdentity, proposals: Proposals, floor: Position
    ) -> DriverConfig:
        config, heartbeat = self._config, self._config.heartbeat_interval
        core = Config(
            id=identity.member_id,
            floor=Position.furthest(identity.floor, floor),
            election_ticks=max(2, config.election_timeout // heartbeat),
            heartbeat_ticks=1,
            jitter=self._seams.jitter,
            max_uncommitted_bytes=config.client_memory_bytes,
            first_entry=lambda: first_entry(proposals.next_id()),
        )
        return DriverConfig(
            core=core,
            tick_seconds=heartbeat / 1e3,
            snapshot_count=config.snapshot_count,
            catch_up_entries=config.snapshot_catchup_entries,
            hasten_first_election=config.initial_election_tick_advance,
        )
