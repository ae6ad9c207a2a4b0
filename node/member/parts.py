"""The objects that serve a member's requests, created on top of a replica and its driver.

Each object gets only its own dependencies, through its constructor; only `Parts`, and `methods` and
`client_port` on top of it, know them all. `build` opens the disk and the network for them, and
`run` runs them.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.auth.access import AccessControl
from esker.node.auth.passwords import Passwords
from esker.node.config.settings import FLOOR_MS, NodeConfig
from esker.node.files.bootstrap import MemberIdentity
from esker.node.kv.reader import Reader
from esker.node.kv.watches import Watches
from esker.node.lease.renewal import Leases
from esker.node.maintenance.corruption_check import CorruptionCheck
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.maintenance.revision_times import RevisionTimes, SampleFile
from esker.node.maintenance.scrubber import Scrubber
from esker.node.membership.forward import MemberForwarder
from esker.node.membership.reconfigure import MemberChanges
from esker.node.net.peer_rpc import PeerRpc
from esker.node.replication.admission import Admission, Pacing
from esker.node.replication.consensus import Consensus
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica
from esker.node.runtime.feature import Feature
from esker.node.runtime.histograms import Histograms
from esker.node.runtime.memory import MemoryBudget
from esker.node.space.alarm import SpaceAlarm
from esker.node.space.auto_compactor import AutoCompactor, new_policy
from esker.node.space.auto_defrag import AutoDefrag
from esker.node.space.diagnosis import SpaceDiagnosis
from esker.node.space.live_policy import ByLiveData
from esker.node.space.meter import Meter
from esker.node.space.policy import BySpace
from esker.node.space.prefix_quotas import PrefixQuotaMonitor
from esker.node.space.reports import SpaceReports
from esker.raft.driver.driver import RaftDriver
from esker.raft.net.tcp_transport import TcpTransport


class Parts:
    """The objects that the API, /metrics and the health checks use.

    - `features`: everything that has a task, a sweep or metrics. A feature needs an attribute of
      its own only if other code calls it.
    - `log_bytes()`: the bytes written to the WAL.
    """

    def __init__(
        self,
        config: NodeConfig,
        identity: MemberIdentity,
        *,
        backend: LmdbBackend,
        replica: Replica,
        watches: Watches,
        driver: RaftDriver,
        transport: TcpTransport,
        peer_rpc: PeerRpc,
        histograms: Histograms,
        log_bytes: Callable[[], int],
        first_token: int,
    ) -> None:
        self.config = config
        self.cluster_id = identity.cluster_id
        self.backend = backend
        self.replica = replica
        self.watches = watches
        self.scheduler = watches.scheduler
        self.driver = driver
        self.transport = transport
        self.histograms = histograms
        self.log_bytes = log_bytes

        loop, applier = asyncio.get_running_loop(), replica.applier
        members = applier.members
        self.access = AccessControl(config, applier.auth, lambda: replica.applied_index)
        self.quota = Quota(config.quota_backend_bytes, applier.quota, by_space=config.auto_compacts)
        by_space = _by_space(config, replica, self.quota)
        if by_space:
            self.quota.reclaimable = by_space.reclaimable_bytes
        by_retention = new_policy(*config.compaction, loop.time() * 1e3, replica.store.current_rev)
        if config.stays_small:
            by_retention = ByLiveData(replica, config.auto_compaction_undo_window)
        admission = _admission(config, replica, self.quota, by_space)
        own = identity.member_id
        consensus = Consensus(
            config,
            own,
            driver,
            replica,
            access=self.access,
            admission=admission,
            first_token=first_token,
        )
        self.consensus = consensus
        applier.lessor.grant_observers.append(lambda lease: histograms.lease_ttl.observe(lease.TTL))
        self.database = MaintenanceOperations(backend, replica, driver.awaits_snapshot)
        self.space_reports = _space_reports(config, backend, replica, self.quota, by_space)
        self.member_changes = MemberChanges(
            config, consensus, members, self.access, driver, transport, peer_rpc
        )
        self.leases = Leases(config, consensus, replica, peer_rpc, seconds=loop.time)
        self.corruption_check = CorruptionCheck(config, consensus, replica, self.database, peer_rpc)
        self.space_diagnosis = SpaceDiagnosis(
            self.quota, replica, self.database, self.space_reports, self.access
        )
        self.budget = MemoryBudget(config.client_memory_bytes, loop.call_soon, loop.time)
        self.passwords = Passwords(config.bcrypt_cost)
        times = SampleFile(os.path.join(config.data_dir, "member", "times"), identity.cluster_id)
        self.revision_times = RevisionTimes(times, consensus, lambda: replica.store.current_rev)
        self.reader = Reader(
            replica,
            consensus=consensus,
            admission=admission,
            access=self.access,
            scheduler=self.scheduler,
            fail=driver.fail,
        )
        self.forwarder = MemberForwarder(own, members, peer_rpc)
        self.features: list[Feature] = [
            consensus,
            self.access,
            self.member_changes,
            PrefixQuotaMonitor(applier.prefix_quotas, consensus),
            replica.compactor,
            *(AutoCompactor(each, consensus, replica) for each in (by_space, by_retention) if each),
            *([by_space] if by_space else []),
            *(
                [AutoDefrag(consensus, members, self.database, self.forwarder)]
                if config.auto_compacts
                else []
            ),
            SpaceAlarm(self.quota, consensus, applier.alarms, admission, peer_rpc),
            self.space_reports,
            self.space_diagnosis,
            watches,
            self.leases.clock,
            self.corruption_check,
            Scrubber(backend, config.scrub_interval),
        ]

    def stop(self) -> None:
        """Reject new requests, and fail the pending ones."""
        self.passwords.close()
        self.consensus.stop()


def _space_reports(
    config: NodeConfig, backend: LmdbBackend, replica: Replica, quota: Quota, policy: BySpace | None
) -> SpaceReports:
    return SpaceReports(
        config.data_dir,
        backend,
        asyncio.get_running_loop().time,
        lambda: replica.store,
        lambda: {
            "quota": quota.bytes,
            "auto_compaction": config.auto_compacts,
            "reclaimable": policy.reclaimable_bytes() if policy else None,
            "limited_prefixes": [
                each.prefix.decode() for each in replica.applier.prefix_quotas.all()
            ],
        },
    )


def _admission(
    config: NodeConfig, replica: Replica, quota: Quota, policy: BySpace | None
) -> Admission:
    """Writers are not paced if space mode has a long retention, as they would wait too long."""
    floor_ms, pacing = config.history_floor_ms, None
    if policy and floor_ms <= FLOOR_MS:
        pacing = Pacing(floor_ms / 1e3, policy.history_bytes, policy.writer_delayed)
    return Admission(replica, quota, txn_ops_max=config.max_txn_ops, pacing=pacing)


def _by_space(config: NodeConfig, replica: Replica, quota: Quota) -> BySpace | None:
    """Return the policy that makes room, or None if auto-compaction is disabled.

    It runs in etcd's modes too, because recovering from a full quota would discard all history.
    There, age alone is no reason for it to compact: that is up to the retention.
    """
    if not config.auto_compacts:
        return None
    mode, _ = config.compaction
    return BySpace(
        Meter(replica, quota).read,
        share=config.auto_compaction_quota_percent / 100,
        window_ms=config.auto_compaction_undo_window if mode == "space" else math.inf,
        floor_ms=config.history_floor_ms,
    )
