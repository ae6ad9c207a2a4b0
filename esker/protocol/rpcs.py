"""Every RPC, declared once. The server, its HTTP router and the client all read this table.

    response = await client.call(rpcs.MEMBER_LIST, MemberListRequest(linearizable=True))

`node.member.methods` gives each RPC its handler.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any, Generic, TypeVar

from esker.protocol import console_messages as console
from esker.protocol import messages as m
from esker.protocol import quota_messages as quotas

Request = TypeVar("Request")
Response = TypeVar("Response")

_PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb", "Health": "grpc.health.v1"}


class Access(Enum):
    """Who may call an RPC while authentication is enabled."""

    PUBLIC = auto()
    """Anyone, even with an invalid token. Clients need these RPCs to log in."""
    USER = auto()
    """Any authenticated user. Key permissions are checked where the keys are used."""
    ROOT = auto()
    """Users with the root role."""


class Kind(Enum):
    """How many messages go each way. The values are those of the `grpc_type` metric label."""

    UNARY = "unary"
    SERVER_STREAM = "server_stream"
    DUPLEX = "bidi_stream"


@dataclass(frozen=True, eq=False)
class Rpc(Generic[Request, Response]):
    """An RPC, named `Service/Method` as in gRPC.

    - `path`: its path in the JSON API, below `/v3`. Empty if it has none.
    - `old_path`: a second path that earlier releases of etcd used.
    - `on_learner`: a learner serves it too.
    - `logged`: it changes the cluster's configuration or copies its data, so members log its calls.
      If the request has an `action`, the action that only reads is not logged.
    - `idempotent`: it may be sent again when its outcome is unknown.
    """

    name: str
    request: type[Request]
    response: type[Response]
    path: str
    access: Access
    _: KW_ONLY
    kind: Kind = Kind.UNARY
    old_path: str = ""
    on_learner: bool = False
    logged: bool = False
    idempotent: bool = False

    @property
    def service(self) -> str:
        return self.name.partition("/")[0]

    @property
    def grpc_path(self) -> str:
        return f"/{_PACKAGES.get(self.service, 'etcdserverpb')}.{self.name}"


PUBLIC, USER, ROOT = Access.PUBLIC, Access.USER, Access.ROOT
SERVER_STREAM, DUPLEX = Kind.SERVER_STREAM, Kind.DUPLEX

# Each entry has its name and messages on one line, and its route and properties on the next.
# fmt: off

# -- keys

RANGE = Rpc(
    "KV/Range", m.RangeRequest, m.RangeResponse,
    "/kv/range", USER, on_learner=True, idempotent=True,
)
RANGE_STREAM = Rpc(
    "KV/RangeStream", m.RangeRequest, m.RangeStreamResponse,
    "", USER, kind=SERVER_STREAM, idempotent=True,
)
PUT = Rpc("KV/Put", m.PutRequest, m.PutResponse, "/kv/put", USER)
DELETE_RANGE = Rpc(
    "KV/DeleteRange", m.DeleteRangeRequest, m.DeleteRangeResponse,
    "/kv/deleterange", USER,
)
TXN = Rpc("KV/Txn", m.TxnRequest, m.TxnResponse, "/kv/txn", USER)
COMPACT = Rpc(
    "KV/Compact", m.CompactionRequest, m.CompactionResponse,
    "/kv/compaction", ROOT, logged=True,
)
WATCH = Rpc(
    "Watch/Watch", m.WatchRequest, m.WatchResponse,
    "/watch", USER, kind=DUPLEX, idempotent=True,
)

# -- leases

LEASE_GRANT = Rpc(
    "Lease/LeaseGrant", m.LeaseGrantRequest, m.LeaseGrantResponse,
    "/lease/grant", USER,
)
LEASE_REVOKE = Rpc(
    "Lease/LeaseRevoke", m.LeaseRevokeRequest, m.LeaseRevokeResponse,
    "/lease/revoke", USER, old_path="/kv/lease/revoke",
)
LEASE_TIME_TO_LIVE = Rpc(
    "Lease/LeaseTimeToLive", m.LeaseTimeToLiveRequest, m.LeaseTimeToLiveResponse,
    "/lease/timetolive", USER, old_path="/kv/lease/timetolive", idempotent=True,
)
LEASE_LEASES = Rpc(
    "Lease/LeaseLeases", m.EmptyMessage, m.LeaseLeasesResponse,
    "/lease/leases", USER, old_path="/kv/lease/leases", idempotent=True,
)
LEASE_KEEP_ALIVE = Rpc(
    "Lease/LeaseKeepAlive", m.LeaseKeepAliveRequest, m.LeaseKeepAliveResponse,
    "/lease/keepalive", USER, kind=DUPLEX, idempotent=True,
)

# -- membership

MEMBER_ADD = Rpc(
    "Cluster/MemberAdd", m.MemberAddRequest, m.MemberAddResponse,
    "/cluster/member/add", ROOT, logged=True,
)
MEMBER_LIST = Rpc(
    "Cluster/MemberList", m.MemberListRequest, m.MemberListResponse,
    "/cluster/member/list", USER, idempotent=True,
)
MEMBER_PROMOTE = Rpc(
    "Cluster/MemberPromote", m.MemberPromoteRequest, m.MemberListResponse,
    "/cluster/member/promote", ROOT, logged=True,
)
MEMBER_REMOVE = Rpc(
    "Cluster/MemberRemove", m.MemberRemoveRequest, m.MemberListResponse,
    "/cluster/member/remove", ROOT, logged=True,
)
MEMBER_UPDATE = Rpc(
    "Cluster/MemberUpdate", m.MemberUpdateRequest, m.MemberListResponse,
    "/cluster/member/update", ROOT, logged=True,
)

# -- maintenance

ALARM = Rpc(
    "Maintenance/Alarm", m.AlarmRequest, m.AlarmResponse,
    "/maintenance/alarm", USER, logged=True,
)
STATUS = Rpc(
    "Maintenance/Status", m.EmptyMessage, m.StatusResponse,
    "/maintenance/status", USER, on_learner=True, idempotent=True,
)
DEFRAGMENT = Rpc(
    "Maintenance/Defragment", m.EmptyMessage, m.EmptyMessage,
    "/maintenance/defragment", ROOT, logged=True,
)
HASH = Rpc(
    "Maintenance/Hash", m.EmptyMessage, m.HashResponse,
    "/maintenance/hash", ROOT, idempotent=True,
)
HASH_KV = Rpc(
    "Maintenance/HashKV", m.HashKVRequest, m.HashKVResponse,
    "/maintenance/hashkv", ROOT, idempotent=True,
)
DOWNGRADE = Rpc(
    "Maintenance/Downgrade", m.DowngradeRequest, m.DowngradeResponse,
    "/maintenance/downgrade", ROOT, logged=True,
)
MOVE_LEADER = Rpc(
    "Maintenance/MoveLeader", m.MoveLeaderRequest, m.EmptyMessage,
    "/maintenance/transfer-leadership", ROOT, logged=True,
)
SNAPSHOT = Rpc(
    "Maintenance/Snapshot", m.EmptyMessage, m.SnapshotResponse,
    "/maintenance/snapshot", ROOT, kind=SERVER_STREAM,
    on_learner=True, logged=True, idempotent=True,
)

# -- maintenance that only esker has

QUOTA = Rpc(
    "Maintenance/Quota", m.QuotaRequest, m.QuotaResponse,
    "/maintenance/quota", USER, logged=True,
)
PREFIX_QUOTA = Rpc(
    "Maintenance/PrefixQuota", quotas.PrefixQuotaRequest, quotas.PrefixQuotaResponse,
    "/maintenance/quota/prefix", ROOT, logged=True,
)
MEMBER_STATUS = Rpc(
    "Maintenance/MemberStatus", m.MemberRequest, m.StatusResponse,
    "/maintenance/member/status", USER, on_learner=True, idempotent=True,
)
MEMBER_DEFRAGMENT = Rpc(
    "Maintenance/MemberDefragment", m.MemberRequest, m.EmptyMessage,
    "/maintenance/member/defragment", ROOT, logged=True,
)
SPACE = Rpc(
    "Maintenance/Space", m.SpaceRequest, m.SpaceResponse,
    "/maintenance/space", ROOT, on_learner=True, idempotent=True,
)
DESCRIBE = Rpc(
    "Maintenance/Describe", console.DescribeRequest, console.DescribeResponse,
    "/maintenance/describe", USER, idempotent=True,
)
JOB = Rpc(
    "Maintenance/Job", console.JobRequest, console.JobResponse,
    "/maintenance/job", USER, logged=True,
)
TIMES = Rpc(
    "Maintenance/Times", m.EmptyMessage, console.TimesResponse,
    "/maintenance/times", USER, on_learner=True, idempotent=True,
)
TOP = Rpc(
    "Maintenance/Top", m.EmptyMessage, console.TopResponse,
    "/maintenance/top", ROOT, on_learner=True, idempotent=True,
)

# -- users and roles

AUTH_ENABLE = Rpc(
    "Auth/AuthEnable", m.AuthEnableRequest, m.RevisionResponse,
    "/auth/enable", ROOT, logged=True,
)
AUTH_DISABLE = Rpc(
    "Auth/AuthDisable", m.AuthDisableRequest, m.RevisionResponse,
    "/auth/disable", ROOT, logged=True,
)
AUTH_STATUS = Rpc(
    "Auth/AuthStatus", m.EmptyMessage, m.AuthStatusResponse,
    "/auth/status", PUBLIC, idempotent=True,
)
AUTHENTICATE = Rpc(
    "Auth/Authenticate", m.AuthenticateRequest, m.AuthenticateResponse,
    "/auth/authenticate", PUBLIC, idempotent=True,
)
USER_ADD = Rpc(
    "Auth/UserAdd", m.AuthUserAddRequest, m.RevisionResponse,
    "/auth/user/add", ROOT, logged=True,
)
USER_GET = Rpc(
    "Auth/UserGet", m.AuthUserGetRequest, m.AuthUserGetResponse,
    "/auth/user/get", USER, idempotent=True,
)
USER_LIST = Rpc(
    "Auth/UserList", m.EmptyMessage, m.AuthUserListResponse,
    "/auth/user/list", ROOT, idempotent=True,
)
USER_DELETE = Rpc(
    "Auth/UserDelete", m.AuthUserDeleteRequest, m.RevisionResponse,
    "/auth/user/delete", ROOT, logged=True,
)
USER_CHANGE_PASSWORD = Rpc(
    "Auth/UserChangePassword", m.AuthUserChangePasswordRequest, m.RevisionResponse,
    "/auth/user/changepw", ROOT, logged=True,
)
USER_GRANT_ROLE = Rpc(
    "Auth/UserGrantRole", m.AuthUserGrantRoleRequest, m.RevisionResponse,
    "/auth/user/grant", ROOT, logged=True,
)
USER_REVOKE_ROLE = Rpc(
    "Auth/UserRevokeRole", m.AuthUserRevokeRoleRequest, m.RevisionResponse,
    "/auth/user/revoke", ROOT, logged=True,
)
ROLE_ADD = Rpc(
    "Auth/RoleAdd", m.AuthRoleAddRequest, m.RevisionResponse,
    "/auth/role/add", ROOT, logged=True,
)
ROLE_GET = Rpc(
    "Auth/RoleGet", m.AuthRoleGetRequest, m.AuthRoleGetResponse,
    "/auth/role/get", USER, idempotent=True,
)
ROLE_LIST = Rpc(
    "Auth/RoleList", m.EmptyMessage, m.AuthRoleListResponse,
    "/auth/role/list", ROOT, idempotent=True,
)
ROLE_DELETE = Rpc(
    "Auth/RoleDelete", m.AuthRoleDeleteRequest, m.RevisionResponse,
    "/auth/role/delete", ROOT, logged=True,
)
ROLE_GRANT_PERMISSION = Rpc(
    "Auth/RoleGrantPermission", m.AuthRoleGrantPermissionRequest, m.RevisionResponse,
    "/auth/role/grant", ROOT, logged=True,
)
ROLE_REVOKE_PERMISSION = Rpc(
    "Auth/RoleRevokePermission", m.AuthRoleRevokePermissionRequest, m.RevisionResponse,
    "/auth/role/revoke", ROOT, logged=True,
)

# -- locks and elections

LOCK = Rpc("Lock/Lock", m.LockRequest, m.LockResponse, "/lock/lock", USER)
UNLOCK = Rpc("Lock/Unlock", m.UnlockRequest, m.RevisionResponse, "/lock/unlock", USER)
CAMPAIGN = Rpc(
    "Election/Campaign", m.CampaignRequest, m.CampaignResponse,
    "/election/campaign", USER,
)
PROCLAIM = Rpc(
    "Election/Proclaim", m.ProclaimRequest, m.RevisionResponse,
    "/election/proclaim", USER,
)
LEADER = Rpc(
    "Election/Leader", m.LeaderRequest, m.LeaderResponse,
    "/election/leader", USER, idempotent=True,
)
RESIGN = Rpc("Election/Resign", m.ResignRequest, m.RevisionResponse, "/election/resign", USER)
OBSERVE = Rpc(
    "Election/Observe", m.LeaderRequest, m.LeaderResponse,
    "/election/observe", USER, kind=SERVER_STREAM, idempotent=True,
)

# fmt: on

RPCS: tuple[Rpc[Any, Any], ...] = tuple(
    each for each in list(globals().values()) if isinstance(each, Rpc)
)
"""All of the above, in order."""
