"""Creates a member's services, and binds each RPC in `protocol.rpcs` to its handler."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from inspect import iscoroutinefunction

from esker.mvcc.kv import WatchMessage
from esker.node.activity.observer import Observer
from esker.node.member.parts import Parts
from esker.node.replication.validate import check
from esker.node.replication.validate_txn import check_txn
from esker.node.services.auth import AuthService
from esker.node.services.claims import Claims
from esker.node.services.cluster import ClusterService
from esker.node.services.describe import DescribeService
from esker.node.services.election import ElectionService
from esker.node.services.gate import Gate
from esker.node.services.jobs import JobService
from esker.node.services.kv import Kv
from esker.node.services.lease import KeepAliveStream, LeaseService
from esker.node.services.lock import LockService
from esker.node.services.maintenance import MaintenanceService
from esker.node.services.methods import Method
from esker.node.services.range_stream import RangeStreamService, check_range_stream
from esker.node.services.request_tasks import RequestTasks
from esker.node.services.top import TopService
from esker.node.services.watch import WatchSession
from esker.protocol import rpcs
from esker.protocol.errors import NoSpace
from esker.protocol.status import ErrorInfo, ErrorStatus, opaque_status


def bind_methods(
    parts: Parts, tasks: RequestTasks, gate: Gate, *, observer: Observer, jobs: JobService
) -> list[Method]:
    """Return a method for every RPC. `auth.change` proposes its request unchanged."""
    config, consensus, access, replica = parts.config, parts.consensus, parts.access, parts.replica
    applier, watches = replica.applier, parts.watches

    def revision() -> int:
        return replica.store.current_rev  # A snapshot replaces the store.

    kv = Kv(consensus, parts.reader, replica.compactor)
    range_stream = RangeStreamService(parts.reader, tasks)
    lease = LeaseService(
        consensus, revision, access, applier.lessor, parts.leases, checkpoint=tasks.checkpoint
    )
    cluster = ClusterService(consensus, applier.members, parts.member_changes)
    maintenance = MaintenanceService(
        consensus,
        replica,
        parts.database,
        parts.histograms,
        parts.space_reports,
        quota=parts.quota,
        forwarder=parts.forwarder,
        times=parts.revision_times,
    )
    top = TopService(observer, consensus.member_id, applier.members, parts.forwarder)
    auth = AuthService(consensus, revision, access, parts.passwords, tasks.checkpoint)
    claims = Claims(consensus, kv, watches, tasks.current_call)
    lock, election = LockService(claims), ElectionService(access, claims, watches)
    methods = [
        Method(rpcs.RANGE, kv.range, check=check),
        Method(rpcs.RANGE_STREAM, range_stream.range_stream, check=check_range_stream),
        Method(rpcs.PUT, kv.put, check=check),
        Method(rpcs.DELETE_RANGE, kv.delete_range, check=check),
        Method(rpcs.TXN, kv.txn, check=lambda txn: check_txn(txn, config.max_txn_ops)),
        Method(rpcs.COMPACT, kv.compact),
        Method(rpcs.WATCH, partial(WatchSession, access, watches), sends=WatchMessage),
        Method(rpcs.LEASE_GRANT, lease.grant),
        Method(rpcs.LEASE_REVOKE, lease.revoke),
        Method(rpcs.LEASE_TIME_TO_LIVE, lease.time_to_live),
        Method(rpcs.LEASE_LEASES, lease.leases),
        Method(rpcs.LEASE_KEEP_ALIVE, partial(KeepAliveStream, lease, tasks)),
        Method(rpcs.MEMBER_ADD, cluster.add),
        Method(rpcs.MEMBER_LIST, cluster.list),
        Method(rpcs.MEMBER_PROMOTE, cluster.promote),
        Method(rpcs.MEMBER_REMOVE, cluster.remove),
        Method(rpcs.MEMBER_UPDATE, cluster.update),
        Method(rpcs.ALARM, maintenance.alarm),
        Method(rpcs.STATUS, maintenance.status),
        Method(rpcs.DEFRAGMENT, maintenance.defragment),
        Method(rpcs.HASH, maintenance.hash),
        Method(rpcs.HASH_KV, maintenance.hash_kv),
        Method(rpcs.DOWNGRADE, maintenance.downgrade),
        Method(rpcs.MOVE_LEADER, maintenance.transfer_leadership),
        Method(rpcs.SNAPSHOT, maintenance.snapshot),
        Method(rpcs.QUOTA, maintenance.quota),
        Method(rpcs.PREFIX_QUOTA, maintenance.prefix_quota),
        Method(rpcs.MEMBER_STATUS, maintenance.member_status),
        Method(rpcs.MEMBER_DEFRAGMENT, maintenance.member_defragment),
        Method(rpcs.SPACE, maintenance.space),
        Method(rpcs.DESCRIBE, DescribeService().describe),
        Method(rpcs.JOB, jobs.run),
        Method(rpcs.TIMES, maintenance.times),
        Method(rpcs.TOP, top.top),
        Method(rpcs.AUTH_ENABLE, auth.change),
        Method(rpcs.AUTH_DISABLE, auth.change),
        Method(rpcs.AUTH_STATUS, auth.status),
        Method(rpcs.AUTHENTICATE, auth.authenticate),
        Method(rpcs.USER_ADD, auth.user_add),
        Method(rpcs.USER_GET, auth.user_get),
        Method(rpcs.USER_LIST, auth.user_list),
        Method(rpcs.USER_DELETE, auth.change),
        Method(rpcs.USER_CHANGE_PASSWORD, auth.user_change_password),
        Method(rpcs.USER_GRANT_ROLE, auth.change),
        Method(rpcs.USER_REVOKE_ROLE, auth.change),
        Method(rpcs.ROLE_ADD, auth.change),
        Method(rpcs.ROLE_GET, auth.role_get),
        Method(rpcs.ROLE_LIST, auth.role_list),
        Method(rpcs.ROLE_DELETE, auth.change),
        Method(rpcs.ROLE_GRANT_PERMISSION, auth.change),
        Method(rpcs.ROLE_REVOKE_PERMISSION, auth.change),
        Method(rpcs.LOCK, lock.lock),
        Method(rpcs.UNLOCK, lock.unlock),
        Method(rpcs.CAMPAIGN, election.campaign),
        Method(rpcs.PROCLAIM, election.proclaim),
        Method(rpcs.LEADER, election.leader),
        Method(rpcs.RESIGN, election.resign),
        Method(rpcs.OBSERVE, election.observe),
    ]
    handlers = Counter(method.rpc for method in methods)
    wrong = [rpc.name for rpc in rpcs.RPCS if handlers[rpc] != 1]
    assert not wrong, f"these RPCs need exactly one handler: {wrong}"
    for method in methods:
        _complete(method, parts, tasks, gate)
    return methods


def _complete(method: Method, parts: Parts, tasks: RequestTasks, gate: Gate) -> None:
    """Wrap the handler of `method` for the connections to call."""
    if iscoroutinefunction(method.handler):
        method.handler = tasks.handler(method.handler)
    if not method.rpc.on_learner:
        method.handler = gate.for_voters(method.handler)
    if parts.config.metrics == "extensive" and method.is_unary:
        method.seconds = parts.histograms.handling.of(method.rpc)
    # etcd serves these through an internal client, so their errors lose their code.
    status_of = opaque_status if method.rpc.service in ("Lock", "Election") else method.status_of
    method.status_of = _explained(status_of, parts.space_diagnosis.facts)


def _explained(
    status_of: Callable[[BaseException], ErrorStatus], facts: Callable[[], dict[str, str]]
) -> Callable[[BaseException], ErrorStatus]:
    """Wrap `status_of` so that a NoSpace error says what fills the database."""

    def explained(error: BaseException) -> ErrorStatus:
        found = status_of(error)
        if isinstance(error, NoSpace) and (why := facts()):
            return found._replace(info=ErrorInfo("DATABASE_SPACE_EXCEEDED", why))
        return found

    return explained
