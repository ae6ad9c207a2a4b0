"""Opens a member's data directory and assembles the member.

The order matters: certificates, disk, store and applier, network, Raft, services. When
`Builder.assemble` returns, the member has sent no Raft messages and is not serving clients.
"""

from __future__ import annotations

import asyncio
import math
import sys
from functools import partial
from typing import Any

from esker.mvcc.lmdb.backend import BatchLimits, LmdbBackend
from esker.mvcc.store import Store
from esker.node.apply.applier import restored_applier
from esker.node.apply.lineage import first_entry
from esker.node.apply.schema import TABLES
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    Directories,
    MemberIdentity,
    Opened,
    Opener,
)
from esker.node.identity.advice import advise_if_moved
from esker.node.identity.decide import Decision
from esker.node.identity.description import Order, Running
from esker.node.identity.directory import DataDirectory, Loaded
from esker.node.identity.facts import as_seats
from esker.node.identity.spec import SpecSource
from esker.node.identity.start import Memory, Start
from esker.node.identity.survey import Lookout, spoken
from esker.node.kv.watches import Watches
from esker.node.member.parts import Parts
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.member.step_down import StepDown
from esker.node.member.waiting import Waiting
from esker.node.membership.peers import Peers
from esker.node.membership.publish import publish
from esker.node.membership.repair import Repairs
from esker.node.membership.scaling import Scaling
from esker.node.net.partition import with_partition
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
from esker.node.storage.map_size import map_bytes
from esker.raft.core.config import Config
from esker.raft.core.types import NONE, Position
from esker.raft.core.versions import PROTOCOL_VERSION
from esker.raft.driver.config import CATCH_UP_BYTES, DriverConfig
from esker.raft.driver.driver import RaftDriver
from esker.raft.net.handshake import PeerIdentity
from esker.raft.net.tcp_transport import TcpTransport
from esker.raft.wal.thread import WalThread

SMALL_LOG_BYTES = 12 << 20
"""The usual limit of the Raft log in the live compaction mode."""
TICK_MS_MAX = 100
"""Raft's clock also drives the sweeps, so it ticks this often even if heartbeats are rarer."""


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
    """Builds a member in two steps: `start` yields its files, and `assemble` adds the rest."""

    def __init__(
        self, config: NodeConfig, seams: Seams, shutdown: Shutdown, waiting: Waiting, memory: Memory
    ) -> None:
        """Raises OSError for a bad certificate, before anything is written."""
        self._config = config
        self._seams = seams
        self._shutdown = shutdown
        self._histograms = Histograms()
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(partial(_unhandled, shutdown))
        self._first_id = seams.jitter(1 << COUNTER_BITS) // 2
        self._waiting = waiting
        self._source = source = SpecSource(config, seams.read_spec)
        self._tls, sockets = client_listener(config), peer_sockets(config)
        self._tls_roles = self._tls, *(sockets.roles if isinstance(sockets, TlsSockets) else ())
        self._sockets = ResolvingSockets(with_partition(sockets), lambda: source.addresses)
        self._ports = seams.discovery(self._sockets)
        opener = Opener(
            seams.disk,
            self._open_backend,
            seams.wal,
            seams.faults,
            hit=seams.hit,
            observe_snapshot=self._histograms.observe_snapshot,
            make_room=DamagedFiles(seams.disk, Directories.of(config)).make_room,
            uses_thread=True,
        )
        self.directory = DataDirectory(
            config,
            opener,
            load=self._restore,
            excerpt=seams.excerpt,
            fingerprint=partial(seams.fingerprint, config),
            adoption=seams.adoption(config, seams.disk, seams.hit),
        )
        self.start = Start(
            self.directory,
            self._ports,
            source,
            memory,
            alone=seams.alone(frozenset(config.own_peer_urls)),
            report=waiting.report,
            draw=self._draw,
            clock_revision=seams.clock_revision,
            salvage=partial(seams.salvage_advice, config),
        )

    def _draw(self) -> int:
        return self._seams.jitter((1 << 63) - 1) + 1

    def assemble(self, loaded: Loaded) -> RunningMember:
        config, seams, shutdown, start = self._config, self._seams, self._shutdown, self.start
        opened, replica = loaded
        identity, members = opened.identity, replica.applier.members
        start.note_members(members, identity.member_id)
        members.observe(partial(start.note_members, members, identity.member_id))
        step_down = StepDown(config, shutdown)
        is_serving = asyncio.Event()

        def own() -> Running:
            state = self.directory.state_of(identity, replica, parts.driver.position())
            spec = self._source.current
            return Running(
                **state.state_fields(),
                process=start.process,
                version=PROTOCOL_VERSION,
                name=config.name,
                around=as_seats(start.running_flags().peers),
                staged=self.directory.staged(),
                has_leader=replica.leader != NONE,
                unlisted=[each.ID for each in state.members if spec and not spec.lists(each)],
                is_starting=not is_serving.is_set(),
            )

        def alert(cause: Decision | Order) -> None:
            if not shutdown.begun.is_set() and (error := start.interrupt(lookout.files(), cause)):
                shutdown.fail(error)

        peers = Peers(
            members,
            identity,
            lambda: replica.applied_index,
            description=lambda: spoken(own()),
            lineage=replica.applier.lineage,
            diverged=shutdown.fail,
            told=lambda data: lookout.told(data),  # noqa: PLW0108 - it is created below
            removed_by_log=step_down.removed_by_log,
            removed_by_peer=step_down.removed_by_peer,
        )
        transport = seams.transport(
            PeerIdentity(identity.cluster_id, identity.member_id, peers),
            config.listen_peer_urls,
            self._sockets,
            observe=self._histograms.observe_round_trip,
        )
        parts, wal = self._join_raft(opened, replica, transport)
        certificates = CertificateExpiry([role.expiry for role in self._tls_roles if role])
        repairs = Repairs(parts.consensus, members, parts.member_changes)
        lookout = Lookout(
            start.running_flags,
            self._ports,
            start.survey.heard,
            own=own,
            disconnected=lambda: {
                peer: urls
                for peer, urls in peers.peers.items()
                if transport.active_since(peer) is None
            },
            repair=repairs.replace,
            alert=alert,
        )
        scaling = None
        if config.cluster_spec or self._source.spec:
            scaling = Scaling(
                self._source,
                parts.consensus,
                members,
                parts.member_changes,
                transport=transport,
                ports=self._ports,
                description=own,
            )
        parts.features.extend(filter(None, (certificates, lookout, repairs, scaling)))
        seams.settle()
        return RunningMember(
            parts,
            wal=wal,
            port=seams.port(parts),
            is_serving=is_serving,
            waiting=self._waiting,
            moved=advise_if_moved(config, start.flags, own()),
            lookout=lookout,
            scaling=scaling,
            tls=self._tls,
            shutdown=shutdown,
            step_down=step_down,
            publish=partial(publish, config, parts.consensus, replica, new_origin=self._draw),
            tasks=(
                start.renew_note,
                partial(seams.guard_files, config, opened, shutdown.fail),
                partial(seams.record_times, parts.revision_times),
            ),
        )

    def _open_backend(self, path: str) -> LmdbBackend:
        config, loop = self._config, self._loop
        return self._seams.backend(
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

    async def _restore(self, opened: Opened) -> Replica:
        backend, hit = opened.backend, self._seams.hit
        store = Store(backend, hit=hit)
        for _ in store.restore():
            await asyncio.sleep(0)
        applier = restored_applier(
            store, hit, hash_compactions=self._config.compact_hash_check_enabled
        )
        proposals = Proposals(opened.identity.member_id, first_id=self._first_id)
        return self._seams.replica(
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
            copy_state=partial(self._seams.copy_state, backend),
            hit=hit,
        )

    def _join_raft(
        self, opened: Opened, replica: Replica, transport: TcpTransport
    ) -> tuple[Parts, WalThread]:
        """Wire the Raft driver to the replica, the WAL and the transport, and create the rest."""
        config, seams, histograms = self._config, self._seams, self._histograms
        identity, loop = opened.identity, self._loop

        # The WAL's files grow with the database, which a burst of writes can inflate for a moment.
        largest = SMALL_LOG_BYTES // 2 if config.stays_small else sys.maxsize

        def tell_wal() -> None:
            opened.wal.database_bytes = min(opened.backend.size().size, largest)

        tell_wal()
        wal = seams.wal_thread(
            opened.wal,
            loop,
            # Stop the driver first: it must not acknowledge entries that are not on disk.
            failed=lambda error: driver.fail(error),  # noqa: PLW0108 - it is created below
            observe=histograms.wal_fsync.observe,
            observe_write=histograms.wal_write.observe,
        )
        watches = Watches(
            replica,
            scheduler=Scheduler(loop.call_soon, loop.time),
            progress_ms=config.watch_progress_notify_interval,
            jitter=identity.member_id % 1000 / 1000,
            limits=seams.watch_limits,
        )
        peer_rpc = PeerRpc(transport)
        driver = RaftDriver(
            self._driver_config(identity, replica.proposals),
            state=opened.wal_state,
            applied=replica.applied_index,
            conf_state=replica.applier.members.conf_state,
            wal=wal,
            transport=transport,
            snapshots=opened.snapshotter,
            state_machine=replica,
            on_fatal=self._shutdown.fail,
            serve=peer_rpc.serve,
            clients_watch=watches.is_watched,
            hit=seams.hit,
            observe_marker=histograms.marker_fsync.observe,
        )
        driver.tick_observers += tell_wal, opened.backend.poll
        parts = Parts(
            config,
            identity,
            backend=opened.backend,
            replica=replica,
            watches=watches,
            driver=driver,
            transport=transport,
            peer_rpc=peer_rpc,
            histograms=histograms,
            log_bytes=lambda: opened.wal.written_bytes,
            first_token=self._first_id,
        )
        return parts, wal

    def _driver_config(self, identity: MemberIdentity, proposals: Proposals) -> DriverConfig:
        config, heartbeat = self._config, self._config.heartbeat_interval
        ticks = math.ceil(heartbeat / TICK_MS_MAX)
        core = Config(
            id=identity.member_id,
            floor=Position.furthest(identity.floor, self.start.floor),
            election_ticks=ticks * max(2, config.election_timeout // heartbeat),
            heartbeat_ticks=ticks,
            jitter=self._seams.jitter,
            max_uncommitted_bytes=config.client_memory_bytes,
            first_entry=lambda: first_entry(proposals.next_id()),
        )
        return DriverConfig(
            core=core,
            tick_seconds=heartbeat / ticks / 1e3,
            snapshot_count=config.snapshot_count,
            catch_up_entries=config.snapshot_catchup_entries,
            catch_up_bytes=SMALL_LOG_BYTES if config.stays_small else CATCH_UP_BYTES,
            hasten_first_election=config.initial_election_tick_advance,
        )
