"""The RPCs that the client can call, by their path in the JSON API.

A test keeps this table equal to the member's, which takes too long to import for a command.
"""

from __future__ import annotations

from typing import NamedTuple

from esker.node.api import messages as m
from esker.node.api.console_messages import (
    DescribeRequest,
    DescribeResponse,
    TimesResponse,
    TopResponse,
)
from esker.node.api.messages import RangeStreamResponse
from esker.node.api.quota_messages import PrefixQuotaRequest, PrefixQuotaResponse

_PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}


class Rpc(NamedTuple):
    name: str
    request: type
    response: type

    @property
    def grpc_path(self) -> str:
        return f"/{_PACKAGES.get(self.name.partition('/')[0], 'etcdserverpb')}.{self.name}"


RPCS = {
    "kv/range": Rpc("KV/Range", m.RangeRequest, m.RangeResponse),
    "kv/rangestream": Rpc("KV/RangeStream", m.RangeRequest, RangeStreamResponse),  # gRPC only.
    "kv/put": Rpc("KV/Put", m.PutRequest, m.PutResponse),
    "kv/deleterange": Rpc("KV/DeleteRange", m.DeleteRangeRequest, m.DeleteRangeResponse),
    "kv/txn": Rpc("KV/Txn", m.TxnRequest, m.TxnResponse),
    "kv/compaction": Rpc("KV/Compact", m.CompactionRequest, m.CompactionResponse),
    "watch": Rpc("Watch/Watch", m.WatchRequest, m.WatchResponse),
    "lease/grant": Rpc("Lease/LeaseGrant", m.LeaseGrantRequest, m.LeaseGrantResponse),
    "lease/revoke": Rpc("Lease/LeaseRevoke", m.LeaseRevokeRequest, m.LeaseRevokeResponse),
    "lease/timetolive": Rpc(
        "Lease/LeaseTimeToLive", m.LeaseTimeToLiveRequest, m.LeaseTimeToLiveResponse
    ),
    "lease/leases": Rpc("Lease/LeaseLeases", m.EmptyMessage, m.LeaseLeasesResponse),
    "lease/keepalive": Rpc(
        "Lease/LeaseKeepAlive", m.LeaseKeepAliveRequest, m.LeaseKeepAliveResponse
    ),
    "cluster/member/add": Rpc("Cluster/MemberAdd", m.MemberAddRequest, m.MemberAddResponse),
    "cluster/member/list": Rpc("Cluster/MemberList", m.MemberListRequest, m.MemberListResponse),
    "cluster/member/promote": Rpc(
        "Cluster/MemberPromote", m.MemberPromoteRequest, m.MemberListResponse
    ),
    "cluster/member/remove": Rpc(
        "Cluster/MemberRemove", m.MemberRemoveRequest, m.MemberListResponse
    ),
    "cluster/member/update": Rpc(
        "Cluster/MemberUpdate", m.MemberUpdateRequest, m.MemberListResponse
    ),
    "maintenance/alarm": Rpc("Maintenance/Alarm", m.AlarmRequest, m.AlarmResponse),
    "maintenance/status": Rpc("Maintenance/Status", m.EmptyMessage, m.StatusResponse),
    "maintenance/defragment": Rpc("Maintenance/Defragment", m.EmptyMessage, m.EmptyMessage),
    "maintenance/hash": Rpc("Maintenance/Hash", m.EmptyMessage, m.HashResponse),
    "maintenance/hashkv": Rpc("Maintenance/HashKV", m.HashKVRequest, m.HashKVResponse),
    "maintenance/downgrade": Rpc("Maintenance/Downgrade", m.DowngradeRequest, m.DowngradeResponse),
    "maintenance/transfer-leadership": Rpc(
        "Maintenance/MoveLeader", m.MoveLeaderRequest, m.EmptyMessage
    ),
    "maintenance/quota": Rpc("Maintenance/Quota", m.QuotaRequest, m.QuotaResponse),
    "maintenance/quota/prefix": Rpc(
        "Maintenance/PrefixQuota", PrefixQuotaRequest, PrefixQuotaResponse
    ),
    "maintenance/snapshot": Rpc("Maintenance/Snapshot", m.EmptyMessage, m.SnapshotResponse),
    "maintenance/member/status": Rpc("Maintenance/MemberStatus", m.MemberRequest, m.StatusResponse),
    "maintenance/member/defragment": Rpc(
        "Maintenance/MemberDefragment", m.MemberRequest, m.EmptyMessage
    ),
    "maintenance/space": Rpc("Maintenance/Space", m.SpaceRequest, m.SpaceResponse),
    "maintenance/describe": Rpc("Maintenance/Describe", DescribeRequest, DescribeResponse),
    "maintenance/times": Rpc("Maintenance/Times", m.EmptyMessage, TimesResponse),
    "maintenance/top": Rpc("Maintenance/Top", m.EmptyMessage, TopResponse),
    "auth/enable": Rpc("Auth/AuthEnable", m.AuthEnableRequest, m.RevisionResponse),
    "auth/disable": Rpc("Auth/AuthDisable", m.AuthDisableRequest, m.RevisionResponse),
    "auth/status": Rpc("Auth/AuthStatus", m.EmptyMessage, m.AuthStatusResponse),
    "auth/authenticate": Rpc("Auth/Authenticate", m.AuthenticateRequest, m.AuthenticateResponse),
    "auth/user/add": Rpc("Auth/UserAdd", m.AuthUserAddRequest, m.RevisionResponse),
    "auth/user/get": Rpc("Auth/UserGet", m.AuthUserGetRequest, m.AuthUserGetResponse),
    "auth/user/list": Rpc("Auth/UserList", m.EmptyMessage, m.AuthUserListResponse),
    "auth/user/delete": Rpc("Auth/UserDelete", m.AuthUserDeleteRequest, m.RevisionResponse),
    "auth/user/changepw": Rpc(
        "Auth/UserChangePassword", m.AuthUserChangePasswordRequest, m.RevisionResponse
    ),
    "auth/user/grant": Rpc("Auth/UserGrantRole", m.AuthUserGrantRoleRequest, m.RevisionResponse),
    "auth/user/revoke": Rpc("Auth/UserRevokeRole", m.AuthUserRevokeRoleRequest, m.RevisionResponse),
    "auth/role/add": Rpc("Auth/RoleAdd", m.AuthRoleAddRequest, m.RevisionResponse),
    "auth/role/get": Rpc("Auth/RoleGet", m.AuthRoleGetRequest, m.AuthRoleGetResponse),
    "auth/role/list": Rpc("Auth/RoleList", m.EmptyMessage, m.AuthRoleListResponse),
    "auth/role/delete": Rpc("Auth/RoleDelete", m.AuthRoleDeleteRequest, m.RevisionResponse),
    "auth/role/grant": Rpc(
        "Auth/RoleGrantPermission", m.AuthRoleGrantPermissionRequest, m.RevisionResponse
    ),
    "auth/role/revoke": Rpc(
        "Auth/RoleRevokePermission", m.AuthRoleRevokePermissionRequest, m.RevisionResponse
    ),
    "lock/lock": Rpc("Lock/Lock", m.LockRequest, m.LockResponse),
    "lock/unlock": Rpc("Lock/Unlock", m.UnlockRequest, m.RevisionResponse),
    "election/campaign": Rpc("Election/Campaign", m.CampaignRequest, m.CampaignResponse),
    "election/proclaim": Rpc("Election/Proclaim", m.ProclaimRequest, m.RevisionResponse),
    "election/leader": Rpc("Election/Leader", m.LeaderRequest, m.LeaderResponse),
    "election/resign": Rpc("Election/Resign", m.ResignRequest, m.RevisionResponse),
    "election/observe": Rpc("Election/Observe", m.LeaderRequest, m.LeaderResponse),
}
