"""The objects that serve a member's requests, and `compose`, which creates them on top of a
replica and its driver.

Each object gets only its own dependencies, through its constructor; only `compose` and
`new_client_port`, which creates the services on top, know them all. `build` opens the disk and the
network for them, and `run` runs them.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable, Iterator
from typing import NamedTuple

from prometheus_client import Metric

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
from esker.node.member import metrics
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
from esker.node.runtime.scheduler import Scheduler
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


class Parts(NamedTuple):
    """The objects that the API, /metrics and the health checks use.

    - `metrics()`: the current values of Raft, the store, the peers and the features.
    - `features`: everything that has a task, a sweep or metrics. A feature needs a field of its own
      only if other code calls it.
    """

    config: NodeConfig
    cluster_id: int
    histograms: Histograms
    metrics: Callable[[], Iterator[Metric]]
    backend: LmdbBackend
    replica: Replica
    driver: RaftDriver
    transport: TcpTransport
    quota: Quota
    consensus: Consensus
    access: AccessControl
    scheduler: Scheduler
    budget: MemoryBudget
    reader: Reader
    watches: Watches
    leases: Leases
    passwords: Passwords
    member_changes: MemberChanges
    database: MaintenanceOperations
    corruption_check: CorruptionCheck
    revision_times: RevisionTimes
    other_members: MemberForwarder
    space_reports: SpaceReports
    space_diagnosis: SpaceDiagnosis
    features: list[Feature]

    def stop(self) -> None:
        """Reject new requests, and fail the pending ones."""
        self.passwords.close()
        self.consensus.stop()


def compose(
    config: NodeConfig,
    identity: MemberIdentity,
    *,
    backend: LmdbBackend,
    replica: Replica,
    scheduler: Scheduler,
    watches: Watches,
    driver: RaftDriver,
    transport: TcpTransport,
    peer_rpc: PeerRpc,
    histograms: Histograms,
    log_bytes: Callable[[], int],
    first_token: int,
) -> Parts:
    loop, applier, members = asyncio.get_running_loop(), replica.applier, replica.applier.members
    access = AccessControl(config, applier.auth, lambda: replica.applied_index)
    quota = Quota(config.quota_backend_bytes, applier.quota, by_space=config.auto_compacts)
    by_space = _by_space(config, replica, quota)
    if by_space:
        quota.reclaimable = by_space.reclaimable_bytes
    by_retention = new_policy(*config.compaction, loop.time() * 1e3, replica.store.current_rev)
    if config.stays_small:
        by_retention = ByLiveData(replica, config.auto_compaction_undo_window)
    admission = _admission(config, replica, quota, by_space)
    own = identity.member_id
    consensus = Consensus(
        config, own, driver, replica, access=access, admission=admission, first_token=first_token
    )
    applier.lessor.grant_observers.append(lambda lease: histograms.lease_ttl.observe(lease.TTL))
    database = MaintenanceOperations(backend, replica, driver.awaits_snapshot)
    reports = _space_reports(config, backend, replica, quota, by_space)
    changes = MemberChanges(
        config, consensus, members, access, driver=driver, transport=transport, peer_rpc=peer_rpc
    )
    leases = Leases(config, consensus, replica, peer_rpc, seconds=loop.time)
    corruption_check = CorruptionCheck(config, consensus, replica, database, peer_rpc)
    diagnosis = SpaceDiagnosis(quota, replica, database, reports, access)
    budget = MemoryBudget(config.client_memory_bytes, loop.call_soon, loop.time)
    times = SampleFile(os.path.join(config.data_dir, "member", "times"), identity.cluster_id)
    reader = Reader(
        replica,
        consensus=consensus,
        admission=admission,
        access=access,
        alarms=applier.alarms,
        scheduler=scheduler,
        fail=driver.fail,
    )
    others = MemberForwarder(members, peer_rpc)
    features = [
        consensus,
        access,
        changes,
        PrefixQuotaMonitor(applier.prefix_quotas, consensus),
        replica.compactor,
        *(AutoCompactor(each, consensus, replica) for each in (by_space, by_retention) if each),
        *([by_space] if by_space else []),
        *([AutoDefrag(consensus, members, database, others)] if config.auto_compacts else []),
        SpaceAlarm(quota, consensus, applier.alarms, admission, peer_rpc),
        reports,
        diagnosis,
        watches,
        leases.clock,
        corruption_check,
        Scrubber(backend, config.scrub_interval),
    ]

    def current_metrics() -> Iterator[Metric]:
        yield from metrics.of_raft(consensus, replica, driver.late_ticks)
        yield from metrics.of_member(config, own, replica, budget, quota.bytes)
        yield from metrics.of_store(replica, backend, log_bytes())
        yield from metrics.of_peers(own, members, transport)
        yield from metrics.of_durations(histograms, reader, replica)
        for feature in features:
            yield from feature.metrics()

    return Parts(
        config=config,
        cluster_id=identity.cluster_id,
        histograms=histograms,
        metrics=current_metrics,
        backend=backend,
        replica=replica,
        driver=driver,
        transport=transport,
        quota=quota,
        consensus=consensus,
        access=access,
        scheduler=scheduler,
        budget=budget,
        reader=reader,
        watches=watches,
        leases=leases,
        passwords=Passwords(config.bcrypt_cost),
        member_changes=changes,
        database=database,
        corruption_check=corruption_check,
        revision_times=RevisionTimes(times, consensus, lambda: replica.store.current_rev),
        other_members=others,
        space_reports=reports,
        space_diagnosis=diagnosis,
        features=features,
    )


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
