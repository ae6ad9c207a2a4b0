"""Every message of etcd's v3 API, with etcd's class and field names.

This is the only definition of each message's fields, types and protobuf numbers. Adding a field
takes one line; `protocol.fields` explains the annotations. Write requests go into the Raft log as
these same objects (`node.apply.requests`). Log-only messages are in `node.api.log_messages`.

Where several etcd messages have identical fields, one class covers them all: `EmptyMessage`,
`RevisionResponse`, and `MemberListResponse` for every membership change except an addition.

A response starts with the store's `revision`. The codec turns it into the response header by adding
the cluster ID, the member ID and the term.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated

import msgspec

from esker.protocol.fields import Header, Json, OneOf, Uint32, Uint64
from esker.protocol.kv import Event, KeyValue, SortOrder, SortTarget


class ApiMessage(msgspec.Struct, omit_defaults=True):
    """The base class of messages. Fields with default values are omitted from the log."""


class EmptyMessage(ApiMessage):
    """A request or a response without fields."""


class ResponseHeader(msgspec.Struct, omit_defaults=True, frozen=True, gc=False):
    cluster_id: Uint64 = 0
    member_id: Uint64 = 0
    revision: int = 0
    raft_term: Uint64 = 0


class Response(ApiMessage, kw_only=True):
    """The base class of responses that have a header.

    Only the client sets `header`, to the one that it received. A member sets just `revision`.
    """

    header: ResponseHeader = ResponseHeader()


class RevisionResponse(Response, gc=False):
    """A response that has only a header."""

    revision: Header


# -- keys


class RangeRequest(ApiMessage, gc=False):
    key: bytes = b""
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: Annotated[int, SortOrder] = 0
    sort_target: Annotated[int, SortTarget] = 0
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class RangeResponse(Response):
    revision: Header
    kvs: Sequence[KeyValue] = []
    more: bool = False
    count: int = 0


class RangeStreamResponse(ApiMessage):
    """One part of the response to `KV/RangeStream`, which etcd 3.7 adds. Only the last part has
    `more`, `count` and a header; the revision of the others is 0.
    """

    range_response: RangeResponse | None = None


class PutRequest(ApiMessage, gc=False):
    key: bytes = b""
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class PutResponse(Response, gc=False):
    revision: Header
    prev_kv: KeyValue | None = None


class DeleteRangeRequest(ApiMessage, gc=False):
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


class DeleteRangeResponse(Response):
    revision: Header
    deleted: int = 0
    prev_kvs: list[KeyValue] = []


class CompareResult(IntEnum):
    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class Compare(ApiMessage, gc=False):
    """A condition such as "the stored version is GREATER than the operand". `target` selects the
    operand field, which defaults to 0 or empty.
    """

    result: Annotated[int, CompareResult] = 0
    target: Annotated[int, CompareTarget] = 0
    key: bytes = b""
    version: OneOf[int] = 0
    create_revision: OneOf[int] = 0
    mod_revision: OneOf[int] = 0
    value: OneOf[bytes] = b""
    lease: OneOf[int] = 0
    range_end: Annotated[bytes, 64] = b""


class RequestOp(ApiMessage):
    """One operation of a transaction. Validation rejects an empty one."""

    request_range: OneOf[RangeRequest | None] = None
    request_put: OneOf[PutRequest | None] = None
    request_delete_range: OneOf[DeleteRangeRequest | None] = None
    request_txn: OneOf[TxnRequest | None] = None


class TxnRequest(ApiMessage):
    compare: list[Compare] = []
    success: list[RequestOp] = []
    failure: list[RequestOp] = []


class ResponseOp(ApiMessage):
    """The wire wrapper of one operation's response. Only the codecs use it: `TxnResponse` holds the
    responses directly.
    """

    response_range: OneOf[RangeResponse | None] = None
    response_put: OneOf[PutResponse | None] = None
    response_delete_range: OneOf[DeleteRangeResponse | None] = None
    response_txn: OneOf[TxnResponse | None] = None


class TxnResponse(Response):
    """`responses` has one entry per executed operation, with the revision that it saw."""

    revision: Header
    succeeded: bool = False
    responses: Annotated[
        list[RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse], ResponseOp
    ] = []


class CompactionRequest(ApiMessage, gc=False):
    """With `physical`, the member responds only after it has deleted the old revisions."""

    revision: int = 0
    physical: bool = False


class CompactionResponse(RevisionResponse, gc=False):
    pass


# -- watch


class FilterType(IntEnum):
    NOPUT = 0
    NODELETE = 1


class WatchCreateRequest(ApiMessage):
    key: bytes = b""
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = False
    filters: Annotated[list[int], FilterType] = []
    prev_kv: bool = False
    watch_id: int = 0
    fragment: bool = False


class WatchCancelRequest(ApiMessage):
    watch_id: int = 0


class WatchRequest(ApiMessage):
    """A request on a watch stream. An empty one comes from a newer client and is ignored."""

    create_request: OneOf[WatchCreateRequest | None] = None
    cancel_request: OneOf[WatchCancelRequest | None] = None
    progress_request: OneOf[EmptyMessage | None] = None


class WatchResponse(Response):
    revision: Header
    watch_id: int = 0
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    fragment: bool = False
    events: Annotated[list[Event], 11] = []


# -- leases


class LeaseGrantRequest(ApiMessage, gc=False):
    """Before proposing a grant, the member fills in the ID and raises the TTL to the minimum, so
    that all members apply the same values.
    """

    TTL: int = 0
    ID: int = 0


class LeaseGrantResponse(Response):
    revision: Header
    ID: int
    TTL: int


class LeaseRevokeRequest(ApiMessage, gc=False):
    ID: int = 0


class LeaseRevokeResponse(RevisionResponse, gc=False):
    pass


class LeaseKeepAliveRequest(ApiMessage):
    ID: int = 0


class LeaseKeepAliveResponse(Response):
    """`TTL` is 0 if the lease does not exist or has expired."""

    revision: Header
    ID: int
    TTL: int


class LeaseTimeToLiveRequest(ApiMessage):
    ID: int = 0
    keys: bool = False


class LeaseTimeToLiveResponse(Response):
    """`TTL` is -1 when the lease does not exist. `keys` are in no particular order."""

    revision: Header
    ID: int
    TTL: int
    grantedTTL: int = 0
    keys: list[bytes] = []


class LeaseStatus(ApiMessage, gc=False):
    ID: int


class LeaseLeasesResponse(Response):
    """All lease IDs, in order of expiry."""

    revision: Header
    leases: list[LeaseStatus] = []


# -- membership


class Member(ApiMessage):
    """`name` and `clientURLs` are empty until the member has started and published them."""

    ID: Uint64
    name: str = ""
    peerURLs: list[str] = []
    clientURLs: list[str] = []
    isLearner: bool = False


class MemberListRequest(ApiMessage):
    linearizable: bool = False


class MemberListResponse(Response):
    """All members, ordered by ID. Headers of the Cluster service have no revision."""

    revision: Header = 0
    members: list[Member] = []


class MemberAddRequest(ApiMessage):
    peerURLs: list[str] = []
    isLearner: bool = False


class MemberAddResponse(Response):
    """`member` is the new member, and `members` is the full list."""

    revision: Header = 0
    member: Member | None = None
    members: list[Member] = []


class MemberRemoveRequest(ApiMessage):
    ID: Uint64 = 0


class MemberPromoteRequest(ApiMessage):
    ID: Uint64 = 0


class MemberUpdateRequest(ApiMessage):
    """Changes a member's peer URLs. This is not a Raft configuration change, because Raft knows
    members only by ID.
    """

    ID: Uint64 = 0
    peerURLs: list[str] = []


# -- maintenance


class AlarmType(IntEnum):
    NONE = 0
    NOSPACE = 1
    CORRUPT = 2


class AlarmAction(IntEnum):
    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class AlarmRequest(ApiMessage, gc=False):
    action: Annotated[int, AlarmAction] = 0
    memberID: Uint64 = 0
    alarm: Annotated[int, AlarmType] = 0


class AlarmMember(msgspec.Struct, omit_defaults=True, frozen=True, order=True):
    """An active alarm and the member that raised it."""

    memberID: Uint64
    alarm: Annotated[int, AlarmType]


class AlarmResponse(Response):
    revision: Header
    alarms: list[AlarmMember] = []


class DowngradeInfo(msgspec.Struct, omit_defaults=True, frozen=True):
    enabled: bool = False
    targetVersion: str = ""


class StatusResponse(Response):
    """Sizes are in bytes. `leader` is 0 if the member has no leader.

    Before 3.6, etcd sends no `storageVersion`, `dbSizeQuota` or `downgradeInfo`.
    """

    revision: Header
    version: str
    dbSize: int
    leader: Uint64
    raftIndex: Uint64
    raftTerm: Uint64
    raftAppliedIndex: Uint64
    errors: list[str]
    dbSizeInUse: int
    isLearner: bool
    storageVersion: str
    dbSizeQuota: int
    downgradeInfo: DowngradeInfo | None = None


class MemberRequest(ApiMessage):
    """Selects the member that a request applies to. This is an esker extension."""

    ID: Uint64 = 0


class HashResponse(Response):
    revision: Header
    hash: Uint32


class HashKVRequest(ApiMessage):
    revision: int = 0


class HashKVResponse(Response):
    revision: Header
    hash: Uint32
    compact_revision: int
    hash_revision: int


class MoveLeaderRequest(ApiMessage):
    targetID: Uint64 = 0


class DowngradeAction(IntEnum):
    VALIDATE = 0
    ENABLE = 1
    CANCEL = 2


class DowngradeRequest(ApiMessage, gc=False):
    """In the log, ENABLE has a major.minor.patch version, and CANCEL has none."""

    action: Annotated[int, DowngradeAction] = 0
    version: str = ""


class DowngradeResponse(Response):
    """`version` is the cluster version, filled in by the responding member."""

    revision: Header
    version: str = ""


class SnapshotResponse(ApiMessage):
    """One chunk of a snapshot stream. The last `blob` is the SHA-256 of all earlier ones."""

    remaining_bytes: Annotated[Uint64, 2]
    blob: bytes
    version: str = ""


class QuotaAction(IntEnum):
    GET = 0
    SET = 1
    RESET = 2


class QuotaRequest(ApiMessage, gc=False):
    """Gets or sets the cluster-wide quota, in bytes. After RESET, each member falls back to its
    `--quota-backend-bytes`. This is an esker extension.
    """

    action: Annotated[int, QuotaAction] = 0
    quota: int = 0


class QuotaResponse(Response):
    """The responding member's quota, in bytes. `replicated` means that it was set cluster-wide, and
    `lowered` that the member's limit on address space allows less than was set. `used` is the part
    that is taken, without the history that would be compacted to make room.
    """

    revision: Header
    quota: int = 0
    replicated: bool = False
    lowered: bool = False
    used: int = 0


class SpaceRequest(ApiMessage, gc=False):
    """Asks what is using the space in a member's database. This is an esker extension.

    - `prefix`: restricts the prefix tree and the top keys to this prefix.
    - `progress`: also send responses while the analysis runs.
    - `fresh`: do not reuse a cached analysis.
    """

    prefix: bytes = b""
    progress: bool = False
    fresh: bool = False


class SpaceResponse(Response):
    """`report` is the JSON that `eskerctl space -w json` prints. While the analysis runs it is
    empty, and `percent` shows the progress.
    """

    revision: Header
    percent: Uint32 = 0
    report: Json = b""


# -- users and roles


class _WithPassword(ApiMessage):
    """A user name and password. `repr` omits the password."""

    name: str = ""
    password: str = ""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(name={self.name!r})"


class AuthenticateRequest(_WithPassword):
    pass


class AuthenticateResponse(Response):
    revision: Header
    token: str


class AuthEnableRequest(ApiMessage, gc=False):
    pass


class AuthDisableRequest(ApiMessage, gc=False):
    pass


class AuthStatusResponse(Response):
    revision: Header
    enabled: bool
    authRevision: Uint64


class UserAddOptions(ApiMessage):
    no_password: bool = False


class AuthUserAddRequest(_WithPassword):
    options: UserAddOptions | None = None
    hashedPassword: str = ""


class AuthUserChangePasswordRequest(_WithPassword):
    hashedPassword: str = ""


class AuthUserGetRequest(ApiMessage):
    name: str = ""


class AuthUserGetResponse(Response):
    revision: Header
    roles: list[str] = []


class AuthUserListResponse(Response):
    revision: Header
    users: list[str] = []


class AuthUserDeleteRequest(ApiMessage, gc=False):
    name: str = ""


class AuthUserGrantRoleRequest(ApiMessage, gc=False):
    user: str = ""
    role: str = ""


class AuthUserRevokeRoleRequest(ApiMessage, gc=False):
    name: str = ""
    role: str = ""


class PermissionType(IntEnum):
    READ = 0
    WRITE = 1
    READWRITE = 2


class Permission(msgspec.Struct, omit_defaults=True, frozen=True):
    """Read or write access to the keys in [key, range_end). An empty `range_end` means just `key`,
    and a single zero byte means no upper bound.
    """

    permType: Annotated[int, PermissionType] = 0
    key: bytes = b""
    range_end: bytes = b""


class AuthRoleAddRequest(ApiMessage, gc=False):
    name: str = ""


class AuthRoleGetRequest(ApiMessage):
    role: str = ""


class AuthRoleGetResponse(Response):
    revision: Header
    perm: list[Permission] = []


class AuthRoleListResponse(Response):
    revision: Header
    roles: list[str] = []


class AuthRoleDeleteRequest(ApiMessage, gc=False):
    role: str = ""


class AuthRoleGrantPermissionRequest(ApiMessage):
    name: str = ""
    perm: Permission | None = None


class AuthRoleRevokePermissionRequest(ApiMessage, gc=False):
    role: str = ""
    key: bytes = b""
    range_end: bytes = b""


# -- locks and elections


class LockRequest(ApiMessage):
    name: bytes = b""
    lease: int = 0


class LockResponse(Response):
    revision: Header
    key: bytes


class UnlockRequest(ApiMessage):
    key: bytes = b""


class LeaderKey(ApiMessage):
    """A candidate's claim in an election: its key, that key's create revision, and its lease."""

    name: bytes = b""
    key: bytes = b""
    rev: int = 0
    lease: int = 0


class CampaignRequest(ApiMessage):
    name: bytes = b""
    lease: int = 0
    value: bytes = b""


class CampaignResponse(Response):
    revision: Header
    leader: LeaderKey


class ProclaimRequest(ApiMessage):
    leader: LeaderKey | None = None
    value: bytes = b""


class ResignRequest(ApiMessage):
    leader: LeaderKey | None = None


class LeaderRequest(ApiMessage):
    """Shared by Leader, which responds once, and Observe, which responds on every change."""

    name: bytes = b""


class LeaderResponse(Response):
    revision: Header
    kv: KeyValue


# -- gRPC health checks


class ServingStatus(IntEnum):
    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2
    SERVICE_UNKNOWN = 3


class HealthCheckRequest(ApiMessage):
    service: str = ""


class HealthCheckResponse(ApiMessage):
    status: Annotated[int, ServingStatus] = 0
