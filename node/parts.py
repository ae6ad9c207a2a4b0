"""Parts: the objects of one member that serve requests, and the function that creates them.

Each object gets only the few other objects that it uses, in its constructor. `compose` is the only
function that knows all of them. `node.opening` opens the disk and the network for them,
`node.client_port` creates the services that use them, and `node.member` runs them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from esker.node.access import AccessControl
from esker.node.admission import Admission
from esker.node.apply import errors
from esker.node.auto_compactor import AutoCompactor, Policy, new_policy
from esker.node.bootstrap import MemberIdentity
from esker.node.config import NodeConfig
from esker.node.consensus import Consensus
from esker.node.corruption_check import CorruptionCheck
from esker.node.database_work import DatabaseWork
from esker.node.histograms import Histograms
from esker.node.large_answers import LargeAnswers
from esker.node.leases import Leases
from esker.node.member_changes import MemberChanges
from esker.node.other_members import OtherMembers
from esker.node.passwords import Passwords
from esker.node.peer_calls import PeerCalls
from esker.node.quota import Quota
from esker.node.reader import Reader
from esker.node.replica import Replica
from esker.node.scheduler import Scheduler
from esker.node.space_alarm import SpaceAlarm
from esker.node.space_explanation import SpaceExplanation
from esker.node.space_keeper import SpaceKeeper
from esker.node.space_policy import BySpace
from esker.node.space_reports import SpaceReports
from esker.node.watches import Watches
from esker.raft.driver import RaftDriver
from esker.raft.net.tcp_transport import TcpTransport


class Parts(NamedTuple):
    """The objects that the API, /metrics and the health checks use.

    `log_bytes()` returns how many bytes this process has written to the log.
    """

    config: NodeConfig
    cluster_id: int
    histograms: Histograms
    log_bytes: Callable[[], int]
    replica: Replica
    driver: RaftDriver
    transport: TcpTransport
    quota: Quota
    consensus: Consensus
    access: AccessControl
    scheduler: Scheduler
    reader: Reader
    watches: Watches
    leases: Leases
    passwords: Passwords
    member_changes: MemberChanges
    database: DatabaseWork
    corruption_check: CorruptionCheck
    auto_compactor: AutoCompactor
    space_keeper: SpaceKeeper
    other_members: OtherMembers
    space_reports: SpaceReports
    space_explanation: SpaceExplanation

    def sweep(self) -> None:
        """Answer or close everything whose deadline has passed. Call this every 50 ms."""
        self.consensus.sweep()
        self.reader.answers.sweep()
        self.access.sweep()
        self.watches.sweep((self.access.enabled, self.access.revision))
        self.replica.backend.poll()

    def stop(self) -> None:
        """Refuse new requests, and answer the waiting requests with an error."""
        self.passwords.close()
        self.consensus.stop()
        self.reader.answers.refuse_all(errors.Stopped())


def compose(
    config: NodeConfig,
    identity: MemberIdentity,
    *,
    replica: Replica,
    watches: Watches,
    driver: RaftDriver,
    transport: TcpTransport,
    peer_calls: PeerCalls,
    histograms: Histograms,
    log_bytes: Callable[[], int],
    first_token: int,
) -> Parts:
    """Create the parts that use a replica and its driver."""
    loop, applier, members = asyncio.get_running_loop(), replica.applier, replica.applier.members
    access = AccessControl(config, applier.auth, lambda: replica.applied_index)
    quota = Quota(config.quota_backend_bytes, applier.quota)
    admission = Admission(replica, quota, txn_ops_max=config.max_txn_ops)
    consensus = Consensus(
        config,
        identity.member_id,
        driver,
        replica,
        access=access,
        admission=admission,
        first_token=first_token,
    )
    applier.lessor.grant_observers.append(lambda lease: histograms.lease_ttl.observe(lease.TTL))
    database = DatabaseWork(replica.backend, replica)
    alarm = SpaceAlarm(quota, consensus, applier.alarms, admission, database)
    reports = SpaceReports(config.data_dir, replica.backend, loop.time, lambda: replica.store)
    scheduler = Scheduler(loop.call_soon, loop.time)
    return Parts(
        config=config,
        cluster_id=identity.cluster_id,
        histograms=histograms,
        log_bytes=log_bytes,
        replica=replica,
        driver=driver,
        transport=transport,
        quota=quota,
        consensus=consensus,
        access=access,
        scheduler=scheduler,
        reader=Reader(
            replica,
            consensus=consensus,
            admission=admission,
            access=access,
            alarms=applier.alarms,
            scheduler=scheduler,
            answers=LargeAnswers(scheduler.call_soon),
            fail=driver.fail,
        ),
        watches=watches,
        leases=Leases(config, consensus, replica, peer_calls, seconds=loop.time),
        passwords=Passwords(config.bcrypt_cost),
        member_changes=MemberChanges(
            config, consensus, members, driver=driver, transport=transport, peer_calls=peer_calls
        ),
        database=database,
        corruption_check=CorruptionCheck(config, consensus, replica, database, peer_calls),
        auto_compactor=AutoCompactor(_policy(config, replica, quota), consensus, replica),
        space_keeper=SpaceKeeper(config, consensus, alarm, database),
        other_members=OtherMembers(members, peer_calls),
        space_reports=reports,
        space_explanation=SpaceExplanation(quota, applier.alarms, database, reports, access),
    )


def _policy(config: NodeConfig, replica: Replica, quota: Quota) -> Policy | None:
    """Return the policy of the automatic compaction, or None if it is off."""
    mode, retention = config.compaction
    if mode == "space" and retention:
        return BySpace(
            quota=lambda: quota.bytes,
            share=config.auto_compaction_quota_percent / 100,
            floor_ms=retention if config.auto_compaction_retention else None,
            used=lambda: replica.backend.size().in_use,
            compacted=lambda: replica.store.compact_rev,
            idle=lambda: replica.compactor.idle,
        )
    now_ms = asyncio.get_running_loop().time() * 1e3
    return new_policy(mode, retention, now_ms, replica.store.current_rev)
