"""Every message of etcd's v3 API.

This is the only place that defines the fields of a message, their types and their numbers in
protobuf. To add a field, add one line here and use it; `node.api.fields` explains the annotations.
Classes and fields have etcd's names. A request that changes something is written to the log as the
same object (`node.apply.requests`). The messages that only the log has are in
`node.api.log_messages`.

Several messages of etcd have the same fields, and then one class stands for all of them:
`EmptyMessage` has no fields, `RevisionResponse` has only a header, and `MemberListResponse` answers
each change of the members except the addition.

A response begins with `revision`, the revision of the store. The codec makes the header of the
response from it, and adds the ids of the answering member and its term.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec

from esker.mvcc.kv import Event, KeyValue, SortOrder, SortTarget
from esker.node.api.fields import Header, Json, OneOf, Uint32, Uint64


class ApiMessage(msgspec.Struct, omit_defaults=True):
    """A message. In the log, a field that has its default value is left out."""


class EmptyMessage(ApiMessage):
    """A request or a response without fields."""


class ResponseHeader(ApiMessage):
    cluster_id: Uint64 = 0
    member_id: Uint64 = 0
    revision: int = 0
    raft_term: Uint64 = 0


class RevisionResponse(ApiMessage, gc=False):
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


class RangeResponse(ApiMessage):
    revision: Header
    kvs: list[KeyValue] = []
    more: bool = False
    count: int = 0


class PutRequest(ApiMessage, gc=False):
    key: bytes = b""
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class PutResponse(ApiMessage, gc=False):
    revision: Header
    prev_kv: KeyValue | None = None


class DeleteRangeRequest(ApiMessage, gc=False):
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


class DeleteRangeResponse(ApiMessage):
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
    """A comparison such as "the stored version is GREATER than the operand". The operand is the
    field that `target` names. If this field is absent, the operand is 0 or empty.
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
    """An operation of a transaction. The checks of a transaction refuse an empty operation."""

    request_range: OneOf[RangeRequest | None] = None
    request_put: OneOf[PutRequest | None] = None
    request_delete_range: OneOf[DeleteRangeRequest | None] = None
    request_txn: OneOf[TxnRequest | None] = None


class TxnRequest(ApiMessage):
    compare: list[Compare] = []
    success: list[RequestOp] = []
    failure: list[RequestOp] = []


class ResponseOp(ApiMessage):
    """The response to one operation. `TxnResponse` holds the responses themselves, and the codec
    puts each of them into a message of this type.
    """

    response_range: OneOf[RangeResponse | None] = None
    response_put: OneOf[PutResponse | None] = None
    response_delete_range: OneOf[DeleteRangeResponse | None] = None
    response_txn: OneOf[TxnResponse | None] = None


class TxnResponse(ApiMessage):
    """`responses` has one response for each operation that was executed, with the revision that
    this operation saw.
    """

    revision: Header
    succeeded: bool = False
    responses: Annotated[
        list[RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse], ResponseOp
    ] = []


class CompactionRequest(ApiMessage, gc=False):
    """With `physical`, the member that was asked answers only when it has deleted the rows."""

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
    """A request about the watchers of a stream. An empty request comes from a client that is
    newer than this release, and is ignored.
    """

    create_request: OneOf[WatchCreateRequest | None] = None
    cancel_request: OneOf[WatchCancelRequest | None] = None
    progress_request: OneOf[EmptyMessage | None] = None


class WatchResponse(ApiMessage):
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
    """Asks for a lease. Before a member proposes this request, it fills in an ID and raises the
    TTL to the minimum, because all members must apply the same values.
    """

    TTL: int = 0
    ID: int = 0


class LeaseGrantResponse(ApiMessage):
    revision: Header
    ID: int
    TTL: int


class LeaseRevokeRequest(ApiMessage, gc=False):
    ID: int = 0


class LeaseRevokeResponse(RevisionResponse, gc=False):
    pass


class LeaseKeepAliveRequest(ApiMessage):
    ID: int = 0


class LeaseKeepAliveResponse(ApiMessage):
    """`TTL` is 0 when the lease does not exist or has ended."""

    revision: Header
    ID: int
    TTL: int


class LeaseTimeToLiveRequest(ApiMessage):
    ID: int = 0
    keys: bool = False


class LeaseTimeToLiveResponse(ApiMessage):
    """`TTL` is -1 when the lease does not exist. `keys` are in no particular order."""

    revision: Header
    ID: int
    TTL: int
    grantedTTL: int = 0
    keys: list[bytes] = []


class LeaseStatus(ApiMessage, gc=False):
    ID: int


class LeaseLeasesResponse(ApiMessage):
    """The ids of all leases. The lease that ends next comes first."""

    revision: Header
    leases: list[LeaseStatus] = []


# -- members of the cluster


class Member(ApiMessage):
    """`name` and `clientURLs` are empty until the member has started and published them."""

    ID: Uint64
    name: str = ""
    peerURLs: list[str] = []
    clientURLs: list[str] = []
    isLearner: bool = False


class MemberListRequest(ApiMessage):
    linearizable: bool = False


class MemberListResponse(ApiMessage):
    """All members, ordered by ID. Headers of the cluster service have no revision."""

    revision: Header = 0
    members: list[Member] = []


class MemberAddRequest(ApiMessage):
    peerURLs: list[str] = []
    isLearner: bool = False


class MemberAddResponse(ApiMessage):
    """`member` is the new member. `members` are all members."""

    revision: Header = 0
    member: Member | None = None
    members: list[Member] = []


class MemberRemoveRequest(ApiMessage):
    ID: Uint64 = 0


class MemberPromoteRequest(ApiMessage):
    ID: Uint64 = 0


class MemberUpdateRequest(ApiMessage):
    """Gives a member new peer URLs. Raft needs no configuration change for this, because it
    knows members only by their ids.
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
    """An alarm that a member has raised."""

    memberID: Uint64
    alarm: Annotated[int, AlarmType]


class AlarmResponse(ApiMessage):
    revision: Header
    alarms: list[AlarmMember] = []


class DowngradeInfo(msgspec.Struct, omit_defaults=True, frozen=True):
    enabled: bool = False
    targetVersion: str = ""


class StatusResponse(ApiMessage):
    """Sizes are in bytes. `leader` is 0 when the member knows no leader."""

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
    downgradeInfo: DowngradeInfo = DowngradeInfo()


class MemberRequest(ApiMessage):
    """Names the member that a request is about. etcd has no such request."""

    ID: Uint64 = 0


class HashResponse(ApiMessage):
    revision: Header
    hash: Uint32


class HashKVRequest(ApiMessage):
    revision: int = 0


class HashKVResponse(ApiMessage):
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
    """In the log, the version of ENABLE has three numbers, and CANCEL has no version."""

    action: Annotated[int, DowngradeAction] = 0
    version: str = ""


class DowngradeResponse(ApiMessage):
    """`version` is the version of the cluster. The answering member fills it in."""

    revision: Header
    version: str = ""


class SnapshotResponse(ApiMessage):
    """One message of the stream, without a header. The `blob` of the last message is the SHA-256 of
    all the blobs before.
    """

    remaining_bytes: Annotated[Uint64, 2]
    blob: bytes
    version: str = ""


class QuotaAction(IntEnum):
    GET = 0
    SET = 1
    RESET = 2


class QuotaRequest(ApiMessage, gc=False):
    """Reads or changes the quota of all members, in bytes. Only esker has this request. After
    RESET, each member uses its flag `--quota-backend-bytes` again.
    """

    action: Annotated[int, QuotaAction] = 0
    quota: int = 0


class QuotaResponse(ApiMessage):
    """The quota of the answering member, in bytes. `replicated`: it was set for all members."""

    revision: Header
    quota: int = 0
    replicated: bool = False


class SpaceRequest(ApiMessage, gc=False):
    """Ask what fills the database of a member. Only esker has this request.

    - `prefix`: the tree of prefixes and the top keys are those below this prefix.
    - `progress`: also answer while the analysis runs. `fresh`: do not use an earlier analysis.
    """

    prefix: bytes = b""
    progress: bool = False
    fresh: bool = False


class SpaceResponse(ApiMessage):
    """`report` is the JSON that `eskerctl space -w json` prints. It is empty while the analysis
    runs, and then `percent` says how much of the database has been read.
    """

    revision: Header
    percent: Uint32 = 0
    report: Json = b""


# -- users and roles


class _WithPassword(ApiMessage):
    """A name and its password. The password never appears in a printed message."""

    name: str = ""
    password: str = ""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(name={self.name!r})"


class AuthenticateRequest(_WithPassword):
    pass


class AuthenticateResponse(ApiMessage):
    revision: Header
    token: str


class AuthEnableRequest(ApiMessage, gc=False):
    pass


class AuthDisableRequest(ApiMessage, gc=False):
    pass


class AuthStatusResponse(ApiMessage):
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


class AuthUserGetResponse(ApiMessage):
    revision: Header
    roles: list[str] = []


class AuthUserListResponse(ApiMessage):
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
    """The right of a role to read or write the keys of [key, range_end). With an empty `range_end`
    it is the right to one key, and with a `range_end` of one zero byte the range has no end.
    """

    permType: Annotated[int, PermissionType] = 0
    key: bytes = b""
    range_end: bytes = b""


class AuthRoleAddRequest(ApiMessage, gc=False):
    name: str = ""


class AuthRoleGetRequest(ApiMessage):
    role: str = ""


class AuthRoleGetResponse(ApiMessage):
    revision: Header
    perm: list[Permission] = []


class AuthRoleListResponse(ApiMessage):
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


class LockResponse(ApiMessage):
    revision: Header
    key: bytes


class UnlockRequest(ApiMessage):
    key: bytes = b""


class LeaderKey(ApiMessage):
    """The claim of a candidate in an election: its key, the revision that created the key, and
    the lease that keeps the key.
    """

    name: bytes = b""
    key: bytes = b""
    rev: int = 0
    lease: int = 0


class CampaignRequest(ApiMessage):
    name: bytes = b""
    lease: int = 0
    value: bytes = b""


class CampaignResponse(ApiMessage):
    revision: Header
    leader: LeaderKey


class ProclaimRequest(ApiMessage):
    leader: LeaderKey | None = None
    value: bytes = b""


class ResignRequest(ApiMessage):
    leader: LeaderKey | None = None


class LeaderRequest(ApiMessage):
    """The request of two methods. Leader answers once, and Observe answers after each change."""

    name: bytes = b""


class LeaderResponse(ApiMessage):
    revision: Header
    kv: KeyValue


# -- health of the server, for probes


class ServingStatus(IntEnum):
    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2
    SERVICE_UNKNOWN = 3


class HealthCheckRequest(ApiMessage):
    service: str = ""


class HealthCheckResponse(ApiMessage):
    status: Annotated[int, ServingStatus] = 0
