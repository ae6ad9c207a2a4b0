"""Every API method: its name, who may call it, its message types and its handler."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from esker.mvcc.kv import WatchMessage
from esker.node.api import messages as m
from esker.node.api.console_messages import (
    DescribeRequest,
    DescribeResponse,
    TimesResponse,
    TopResponse,
)
from esker.node.api.errors import NoSpace, UnsupportedForLearner
from esker.node.api.messages import RangeStreamResponse
from esker.node.api.quota_messages import PrefixQuotaRequest, PrefixQuotaResponse
from esker.node.api.status import ErrorInfo, ErrorStatus, opaque_status
from esker.node.replication.consensus import Consensus
from esker.node.replication.validate import check
from esker.node.replication.validate_txn import check_txn
from esker.node.runtime.histograms import call_seconds
from esker.node.services.auth import AuthService
from esker.node.services.cluster import ClusterService
from esker.node.services.describe import DescribeService
from esker.node.services.election import ElectionService
from esker.node.services.kv import Kv
from esker.node.services.lease import KeepAliveStream, LeaseService
from esker.node.services.lock import LockService
from esker.node.services.maintenance import MaintenanceService
from esker.node.services.member_maintenance import MemberMaintenance
from esker.node.services.methods import Access, Duplex, Method, ServerStream, Unary
from esker.node.services.range_stream import RangeStreamService, check_range_stream
from esker.node.services.request_tasks import RequestTasks
from esker.node.services.times import TimesService
from esker.node.services.top import TopService
from esker.node.services.watch import WatchSession

PUBLIC, USER, ROOT = Access.PUBLIC, Access.USER, Access.ROOT

_ONLY_READ = frozenset(
    (
        *("Auth/UserList", "Auth/RoleList", "Maintenance/Hash", "Maintenance/HashKV"),
        *("Maintenance/Space", "Maintenance/Top"),
    )
)


def is_administrative(method: Method) -> bool:
    """Whether a method's calls are logged: it needs root, at least for some values of its `action`,
    and it changes the cluster or copies its data.
    """
    has_action = "action" in getattr(method.request, "__struct_fields__", ())
    return (method.access is ROOT or has_action) and method.name not in _ONLY_READ


def completed(
    method: Method,
    consensus: Consensus,
    tasks: RequestTasks,
    *,
    facts: Callable[[], dict[str, str]],
    timed: bool,
) -> Method:
    """Return a copy of `method` with its handler wrapped for the connections to call.

    `facts()` describes what fills the database. With `timed`, unary calls record their latency.
    """
    handler, seconds = method.handler, None
    if iscoroutinefunction(handler):
        handler = tasks.handler(handler)
    if not method.on_learner:
        handler = _voters_only(consensus, handler)
    if timed and isinstance(method, Unary):
        seconds = call_seconds()
    status_of = _explained(method.status_of, facts)
    return replace(method, handler=handler, status_of=status_of, seconds=seconds)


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


def _voters_only(consensus: Consensus, handler: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a handler to raise UnsupportedForLearner on a learner."""

    def handle(*arguments: Any) -> Any:
        if consensus.is_learner:
            raise UnsupportedForLearner
        return handler(*arguments)

    return handle


def kv_methods(kv: Kv, txn_ops_max: int) -> list[Method]:
    found = m.RangeRequest, m.RangeResponse
    deleted = m.DeleteRangeRequest, m.DeleteRangeResponse
    done = m.TxnRequest, m.TxnResponse
    return [
        Unary("KV/Range", USER, *found, kv.range, on_learner=True, check=check),
        Unary("KV/Put", USER, m.PutRequest, m.PutResponse, kv.put, check=check),
        Unary("KV/DeleteRange", USER, *deleted, kv.delete_range, check=check),
        Unary("KV/Txn", USER, *done, kv.txn, check=lambda txn: check_txn(txn, txn_ops_max)),
        Unary("KV/Compact", ROOT, m.CompactionRequest, m.CompactionResponse, kv.compact),
    ]


def range_stream_methods(service: RangeStreamService) -> list[Method]:
    messages, handler = (m.RangeRequest, RangeStreamResponse), service.range_stream
    return [ServerStream("KV/RangeStream", USER, *messages, handler, check=check_range_stream)]


def lease_methods(lease: LeaseService, tasks: RequestTasks) -> list[Method]:
    kept = m.LeaseKeepAliveRequest, m.LeaseKeepAliveResponse
    left = m.LeaseTimeToLiveRequest, m.LeaseTimeToLiveResponse
    return [
        Unary("Lease/LeaseGrant", USER, m.LeaseGrantRequest, m.LeaseGrantResponse, lease.grant),
        Unary("Lease/LeaseRevoke", USER, m.LeaseRevokeRequest, m.LeaseRevokeResponse, lease.revoke),
        Unary("Lease/LeaseTimeToLive", USER, *left, lease.time_to_live),
        Unary("Lease/LeaseLeases", USER, m.EmptyMessage, m.LeaseLeasesResponse, lease.leases),
        Duplex("Lease/LeaseKeepAlive", USER, *kept, partial(KeepAliveStream, lease, tasks)),
    ]


def cluster_methods(cluster: ClusterService) -> list[Method]:
    members = m.MemberListResponse
    return [
        Unary("Cluster/MemberAdd", ROOT, m.MemberAddRequest, m.MemberAddResponse, cluster.add),
        Unary("Cluster/MemberList", USER, m.MemberListRequest, members, cluster.list),
        Unary("Cluster/MemberPromote", ROOT, m.MemberPromoteRequest, members, cluster.promote),
        Unary("Cluster/MemberRemove", ROOT, m.MemberRemoveRequest, members, cluster.remove),
        Unary("Cluster/MemberUpdate", ROOT, m.MemberUpdateRequest, members, cluster.update),
    ]


def maintenance_methods(maintenance: MaintenanceService) -> list[Method]:
    empty, name = m.EmptyMessage, "Maintenance/"
    moved = m.MoveLeaderRequest, empty
    copied = empty, m.SnapshotResponse
    older = m.DowngradeRequest, m.DowngradeResponse
    prefixes = PrefixQuotaRequest, PrefixQuotaResponse
    space = m.SpaceRequest, m.SpaceResponse
    return [
        Unary(name + "Alarm", USER, m.AlarmRequest, m.AlarmResponse, maintenance.alarm),
        Unary(name + "Status", USER, empty, m.StatusResponse, maintenance.status, on_learner=True),
        Unary(name + "Defragment", ROOT, empty, empty, maintenance.defragment),
        Unary(name + "Hash", ROOT, empty, m.HashResponse, maintenance.hash),
        Unary(name + "HashKV", ROOT, m.HashKVRequest, m.HashKVResponse, maintenance.hash_kv),
        Unary(name + "Downgrade", ROOT, *older, maintenance.downgrade),
        Unary(name + "MoveLeader", ROOT, *moved, maintenance.transfer_leadership),
        Unary(name + "Quota", USER, m.QuotaRequest, m.QuotaResponse, maintenance.quota),
        Unary(name + "PrefixQuota", ROOT, *prefixes, maintenance.prefix_quota),
        ServerStream(name + "Snapshot", ROOT, *copied, maintenance.snapshot, on_learner=True),
        Unary(name + "Space", ROOT, *space, maintenance.space, on_learner=True),
    ]


def member_maintenance_methods(members: MemberMaintenance) -> list[Method]:
    request, name = m.MemberRequest, "Maintenance/Member"
    return [
        Unary(name + "Status", USER, request, m.StatusResponse, members.status, on_learner=True),
        Unary(name + "Defragment", ROOT, request, m.EmptyMessage, members.defragment),
    ]


def describe_methods(service: DescribeService) -> list[Method]:
    messages = DescribeRequest, DescribeResponse
    return [Unary("Maintenance/Describe", USER, *messages, service.describe)]


def times_methods(service: TimesService) -> list[Method]:
    messages = m.EmptyMessage, TimesResponse
    return [Unary("Maintenance/Times", USER, *messages, service.times, on_learner=True)]


def top_methods(service: TopService) -> list[Method]:
    messages = m.EmptyMessage, TopResponse
    return [Unary("Maintenance/Top", ROOT, *messages, service.top, on_learner=True)]


def auth_methods(auth: AuthService) -> list[Method]:
    """Requests that go into the log unchanged share the handler `change`."""
    empty, done = m.EmptyMessage, m.RevisionResponse
    tokens = m.AuthenticateRequest, m.AuthenticateResponse
    changed = m.AuthUserChangePasswordRequest, done
    granted = m.AuthRoleGrantPermissionRequest, done
    revoked = m.AuthRoleRevokePermissionRequest, done
    return [
        Unary("Auth/AuthEnable", ROOT, m.AuthEnableRequest, done, auth.change),
        Unary("Auth/AuthDisable", ROOT, m.AuthDisableRequest, done, auth.change),
        Unary("Auth/AuthStatus", PUBLIC, empty, m.AuthStatusResponse, auth.status),
        Unary("Auth/Authenticate", PUBLIC, *tokens, auth.authenticate),
        Unary("Auth/UserAdd", ROOT, m.AuthUserAddRequest, done, auth.user_add),
        Unary("Auth/UserGet", USER, m.AuthUserGetRequest, m.AuthUserGetResponse, auth.user_get),
        Unary("Auth/UserList", ROOT, empty, m.AuthUserListResponse, auth.user_list),
        Unary("Auth/UserDelete", ROOT, m.AuthUserDeleteRequest, done, auth.change),
        Unary("Auth/UserChangePassword", ROOT, *changed, auth.user_change_password),
        Unary("Auth/UserGrantRole", ROOT, m.AuthUserGrantRoleRequest, done, auth.change),
        Unary("Auth/UserRevokeRole", ROOT, m.AuthUserRevokeRoleRequest, done, auth.change),
        Unary("Auth/RoleAdd", ROOT, m.AuthRoleAddRequest, done, auth.change),
        Unary("Auth/RoleGet", USER, m.AuthRoleGetRequest, m.AuthRoleGetResponse, auth.role_get),
        Unary("Auth/RoleList", ROOT, empty, m.AuthRoleListResponse, auth.role_list),
        Unary("Auth/RoleDelete", ROOT, m.AuthRoleDeleteRequest, done, auth.change),
        Unary("Auth/RoleGrantPermission", ROOT, *granted, auth.change),
        Unary("Auth/RoleRevokePermission", ROOT, *revoked, auth.change),
    ]


def lock_methods(lock: LockService) -> list[Method]:
    return [
        _opaque(Unary, "Lock/Lock", m.LockRequest, m.LockResponse, lock.lock),
        _opaque(Unary, "Lock/Unlock", m.UnlockRequest, m.RevisionResponse, lock.unlock),
    ]


def election_methods(election: ElectionService) -> list[Method]:
    won, done, leader = m.CampaignResponse, m.RevisionResponse, m.LeaderResponse
    return [
        _opaque(Unary, "Election/Campaign", m.CampaignRequest, won, election.campaign),
        _opaque(Unary, "Election/Proclaim", m.ProclaimRequest, done, election.proclaim),
        _opaque(Unary, "Election/Leader", m.LeaderRequest, leader, election.leader),
        _opaque(Unary, "Election/Resign", m.ResignRequest, done, election.resign),
        _opaque(ServerStream, "Election/Observe", m.LeaderRequest, leader, election.observe),
    ]


def watch_methods(open_session: Callable[..., WatchSession]) -> list[Method]:
    return [Duplex("Watch/Watch", USER, m.WatchRequest, WatchMessage, open_session)]


def _opaque(
    kind: type[Method], name: str, request: type, response: type, handler: Callable[..., Any]
) -> Method:
    """Return a lock or election method. Its errors keep their message but lose their code, as in
    etcd, which serves these methods through an internal client.
    """
    return kind(name, USER, request, response, handler, status_of=opaque_status)
