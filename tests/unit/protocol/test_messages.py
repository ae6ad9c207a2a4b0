"""The definitions of all messages, compared with the schema that etcd clients are built from."""

from __future__ import annotations

import inspect
from enum import IntEnum

from esker.protocol import console_messages, messages, quota_messages
from esker.protocol.fields import Field, FieldKind, fields_of, wire_size
from esker.protocol.kv import Event, KeyValue
from esker.protocol.messages import PutRequest, RequestOp, TxnRequest
from tests.unit.node.lone_member import LoneMember

# Each line is a message and its fields: "name number type". `[]` marks a list, and `?` a member of
# the message's one oneof. Every gRPC client sends and expects these numbers. Two fields of etcd are
# missing, which its servers never set: `error` of LeaseGrantResponse and `header` of
# SnapshotResponse. Only esker has the messages for the quota and for the space.
DEFINITIONS = """
KeyValue: key 1 bytes, create_revision 2 int64, mod_revision 3 int64, version 4 int64,
    value 5 bytes, lease 6 int64
Event: type 1 EventType, kv 2 KeyValue, prev_kv 3 KeyValue
ResponseHeader: cluster_id 1 uint64, member_id 2 uint64, revision 3 int64, raft_term 4 uint64
EmptyMessage:
RevisionResponse: header 1 ResponseHeader

RangeRequest: key 1 bytes, range_end 2 bytes, limit 3 int64, revision 4 int64,
    sort_order 5 SortOrder, sort_target 6 SortTarget, serializable 7 bool, keys_only 8 bool,
    count_only 9 bool, min_mod_revision 10 int64, max_mod_revision 11 int64,
    min_create_revision 12 int64, max_create_revision 13 int64
RangeResponse: header 1 ResponseHeader, kvs 2 KeyValue[], more 3 bool, count 4 int64
RangeStreamResponse: range_response 1 RangeResponse
PutRequest: key 1 bytes, value 2 bytes, lease 3 int64, prev_kv 4 bool, ignore_value 5 bool,
    ignore_lease 6 bool
PutResponse: header 1 ResponseHeader, prev_kv 2 KeyValue
DeleteRangeRequest: key 1 bytes, range_end 2 bytes, prev_kv 3 bool
DeleteRangeResponse: header 1 ResponseHeader, deleted 2 int64, prev_kvs 3 KeyValue[]
Compare: result 1 CompareResult, target 2 CompareTarget, key 3 bytes, version 4 int64?,
    create_revision 5 int64?, mod_revision 6 int64?, value 7 bytes?, lease 8 int64?,
    range_end 64 bytes
RequestOp: request_range 1 RangeRequest?, request_put 2 PutRequest?,
    request_delete_range 3 DeleteRangeRequest?, request_txn 4 TxnRequest?
ResponseOp: response_range 1 RangeResponse?, response_put 2 PutResponse?,
    response_delete_range 3 DeleteRangeResponse?, response_txn 4 TxnResponse?
TxnRequest: compare 1 Compare[], success 2 RequestOp[], failure 3 RequestOp[]
TxnResponse: header 1 ResponseHeader, succeeded 2 bool, responses 3 ResponseOp[]
CompactionRequest: revision 1 int64, physical 2 bool
CompactionResponse: header 1 ResponseHeader

WatchRequest: create_request 1 WatchCreateRequest?, cancel_request 2 WatchCancelRequest?,
    progress_request 3 EmptyMessage?
WatchCreateRequest: key 1 bytes, range_end 2 bytes, start_revision 3 int64,
    progress_notify 4 bool, filters 5 FilterType[], prev_kv 6 bool, watch_id 7 int64,
    fragment 8 bool
WatchCancelRequest: watch_id 1 int64
WatchResponse: header 1 ResponseHeader, watch_id 2 int64, created 3 bool, canceled 4 bool,
    compact_revision 5 int64, cancel_reason 6 string, fragment 7 bool, events 11 Event[]

LeaseGrantRequest: TTL 1 int64, ID 2 int64
LeaseGrantResponse: header 1 ResponseHeader, ID 2 int64, TTL 3 int64
LeaseRevokeRequest: ID 1 int64
LeaseRevokeResponse: header 1 ResponseHeader
LeaseKeepAliveRequest: ID 1 int64
LeaseKeepAliveResponse: header 1 ResponseHeader, ID 2 int64, TTL 3 int64
LeaseTimeToLiveRequest: ID 1 int64, keys 2 bool
LeaseTimeToLiveResponse: header 1 ResponseHeader, ID 2 int64, TTL 3 int64, grantedTTL 4 int64,
    keys 5 bytes[]
LeaseStatus: ID 1 int64
LeaseLeasesResponse: header 1 ResponseHeader, leases 2 LeaseStatus[]

Member: ID 1 uint64, name 2 string, peerURLs 3 string[], clientURLs 4 string[], isLearner 5 bool
MemberAddRequest: peerURLs 1 string[], isLearner 2 bool
MemberAddResponse: header 1 ResponseHeader, member 2 Member, members 3 Member[]
MemberRemoveRequest: ID 1 uint64
MemberUpdateRequest: ID 1 uint64, peerURLs 2 string[]
MemberRequest: ID 1 uint64
MemberPromoteRequest: ID 1 uint64
MemberListRequest: linearizable 1 bool
MemberListResponse: header 1 ResponseHeader, members 2 Member[]

MoveLeaderRequest: targetID 1 uint64
AlarmRequest: action 1 AlarmAction, memberID 2 uint64, alarm 3 AlarmType
AlarmMember: memberID 1 uint64, alarm 2 AlarmType
AlarmResponse: header 1 ResponseHeader, alarms 2 AlarmMember[]
DowngradeRequest: action 1 DowngradeAction, version 2 string
DowngradeResponse: header 1 ResponseHeader, version 2 string
DowngradeInfo: enabled 1 bool, targetVersion 2 string
StatusResponse: header 1 ResponseHeader, version 2 string, dbSize 3 int64, leader 4 uint64,
    raftIndex 5 uint64, raftTerm 6 uint64, raftAppliedIndex 7 uint64, errors 8 string[],
    dbSizeInUse 9 int64, isLearner 10 bool, storageVersion 11 string, dbSizeQuota 12 int64,
    downgradeInfo 13 DowngradeInfo
HashResponse: header 1 ResponseHeader, hash 2 uint32
HashKVRequest: revision 1 int64
HashKVResponse: header 1 ResponseHeader, hash 2 uint32, compact_revision 3 int64,
    hash_revision 4 int64
SnapshotResponse: remaining_bytes 2 uint64, blob 3 bytes, version 4 string

QuotaRequest: action 1 QuotaAction, quota 2 int64
QuotaResponse: header 1 ResponseHeader, quota 2 int64, replicated 3 bool, lowered 4 bool,
    used 5 int64
PrefixQuotaRequest: action 1 QuotaAction, prefix 2 bytes, max_bytes 3 int64, max_keys 4 int64
PrefixUsage: prefix 1 bytes, max_bytes 2 int64, max_keys 3 int64, used_bytes 4 int64,
    used_keys 5 int64, counting 6 bool
PrefixQuotaResponse: header 1 ResponseHeader, prefixes 2 PrefixUsage[]
AuthEnableRequest:
AuthDisableRequest:
SpaceRequest: prefix 1 bytes, progress 2 bool, fresh 3 bool
SpaceResponse: header 1 ResponseHeader, percent 2 uint32, report 3 json
DescribeRequest: values 1 bytes[], reveal 2 bool
DescribeResponse: description 1 json
JobRequest: job 1 string, revision 2 int64, member 3 uint64, key 4 bytes, range_end 5 bytes,
    previewed 6 int64, job_id 7 bytes
JobResponse: result 1 json
TimesResponse: header 1 ResponseHeader, times 2 json
TopResponse: header 1 ResponseHeader, report 2 json
AuthStatusResponse: header 1 ResponseHeader, enabled 2 bool, authRevision 3 uint64
AuthenticateRequest: name 1 string, password 2 string
AuthenticateResponse: header 1 ResponseHeader, token 2 string
UserAddOptions: no_password 1 bool
AuthUserAddRequest: name 1 string, password 2 string, options 3 UserAddOptions,
    hashedPassword 4 string
AuthUserChangePasswordRequest: name 1 string, password 2 string, hashedPassword 3 string
AuthUserGetRequest: name 1 string
AuthUserGetResponse: header 1 ResponseHeader, roles 2 string[]
AuthUserListResponse: header 1 ResponseHeader, users 2 string[]
AuthUserDeleteRequest: name 1 string
AuthUserGrantRoleRequest: user 1 string, role 2 string
AuthUserRevokeRoleRequest: name 1 string, role 2 string
Permission: permType 1 PermissionType, key 2 bytes, range_end 3 bytes
AuthRoleAddRequest: name 1 string
AuthRoleGetRequest: role 1 string
AuthRoleGetResponse: header 1 ResponseHeader, perm 2 Permission[]
AuthRoleListResponse: header 1 ResponseHeader, roles 2 string[]
AuthRoleDeleteRequest: role 1 string
AuthRoleGrantPermissionRequest: name 1 string, perm 2 Permission
AuthRoleRevokePermissionRequest: role 1 string, key 2 bytes, range_end 3 bytes

LockRequest: name 1 bytes, lease 2 int64
LockResponse: header 1 ResponseHeader, key 2 bytes
UnlockRequest: key 1 bytes
LeaderKey: name 1 bytes, key 2 bytes, rev 3 int64, lease 4 int64
CampaignRequest: name 1 bytes, lease 2 int64, value 3 bytes
CampaignResponse: header 1 ResponseHeader, leader 2 LeaderKey
ProclaimRequest: leader 1 LeaderKey, value 2 bytes
ResignRequest: leader 1 LeaderKey
LeaderRequest: name 1 bytes
LeaderResponse: header 1 ResponseHeader, kv 2 KeyValue

HealthCheckRequest: service 1 string
HealthCheckResponse: status 1 ServingStatus
"""

# Messages of etcd that have the fields of another message. One class here stands for all of them.
SAME = """
RangeRequest: RangeStreamRequest
EmptyMessage: HashRequest, SnapshotRequest, LeaseLeasesRequest, DefragmentRequest, StatusRequest,
    AuthStatusRequest, AuthUserListRequest, AuthRoleListRequest, AuthEnableRequest,
    AuthDisableRequest, MemberDefragmentResponse
RevisionResponse: CompactionResponse, LeaseRevokeResponse, AuthEnableResponse, AuthDisableResponse,
    AuthUserAddResponse, AuthUserDeleteResponse, AuthUserChangePasswordResponse,
    AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse, AuthRoleAddResponse,
    AuthRoleDeleteResponse, AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse,
    UnlockResponse, ResignResponse, ProclaimResponse
StatusResponse: MemberStatusResponse
MemberRequest: MemberStatusRequest, MemberDefragmentRequest
MemberListResponse: MemberRemoveResponse, MemberUpdateResponse, MemberPromoteResponse
"""

# Methods whose messages have another name than the method.
RENAMED = {"Compact": "Compaction", "Observe": "Leader", "AuthAuthenticate": "Authenticate"}

# These have a header in etcd's definitions, but etcd responds with an empty message.
EMPTY = ("DefragmentResponse", "MoveLeaderResponse", "TimesRequest", "TopRequest")

ENUMS = """
EventType: PUT 0, DELETE 1
SortOrder: NONE 0, ASCEND 1, DESCEND 2
SortTarget: KEY 0, VERSION 1, CREATE 2, MOD 3, VALUE 4
CompareResult: EQUAL 0, GREATER 1, LESS 2, NOT_EQUAL 3
CompareTarget: VERSION 0, CREATE 1, MOD 2, VALUE 3, LEASE 4
FilterType: NOPUT 0, NODELETE 1
AlarmType: NONE 0, NOSPACE 1, CORRUPT 2
AlarmAction: GET 0, ACTIVATE 1, DEACTIVATE 2
DowngradeAction: VALIDATE 0, ENABLE 1, CANCEL 2
QuotaAction: GET 0, SET 1, RESET 2
PermissionType: READ 0, WRITE 1, READWRITE 2
ServingStatus: UNKNOWN 0, SERVING 1, NOT_SERVING 2, SERVICE_UNKNOWN 3
"""


def rows(table: str) -> dict[str, set[str]]:
    lines = table.replace(",\n    ", ", ").strip().splitlines()
    named = (line.partition(":") for line in lines if line)
    return {name: {item for item in rest.strip().split(", ") if item} for name, _, rest in named}


def described(field: Field) -> str:
    if field.kind is FieldKind.HEADER:
        return f"header {field.number} ResponseHeader"
    kind = field.of.__name__ if field.of else field.kind.name.lower()
    return f"{field.name} {field.number} {kind}{'[]' * field.repeated}{'?' * field.oneof}"


def test_names_numbers_and_types_match_etcd() -> None:
    defined = {
        name: cls
        for module in (messages, console_messages, quota_messages)
        for name, cls in vars(module).items()
        if inspect.isclass(cls) and issubclass(cls, messages.msgspec.Struct | Event)
        if not name.startswith("_") and name not in ("ApiMessage", "Response")
    }
    assert {KeyValue, Event} <= set(defined.values())
    assert {name: set(map(described, fields_of(cls))) for name, cls in defined.items()} == rows(
        DEFINITIONS
    )


async def test_each_method_has_the_same_messages_as_in_etcd() -> None:
    shared = {name: shape for shape, names in rows(SAME).items() for name in names}
    definitions = rows(DEFINITIONS)
    for method in LoneMember().methods.values():
        service, name = method.rpc.name.split("/")
        if service == "Auth" and not name.startswith("Auth"):
            name = "Auth" + name
        name = RENAMED.get(name, name)
        for message, kind in ((method.rpc.request, "Request"), (method.rpc.response, "Response")):
            known = name + kind
            expected = definitions[shared.get(known, known)] if known not in EMPTY else set()
            assert set(map(described, fields_of(message))) == expected, method.rpc.name


def test_enums_match_etcd() -> None:
    used = {
        field.of
        for cls in vars(messages).values()
        if inspect.isclass(cls) and issubclass(cls, messages.msgspec.Struct | Event)
        for field in fields_of(cls)
        if field.kind is FieldKind.ENUM
    }
    assert all(issubclass(enum, IntEnum) for enum in used)
    assert {enum.__name__: {f"{each.name} {each.value}" for each in enum} for enum in used} == rows(
        ENUMS
    )


def test_wire_size_is_the_protobuf_size() -> None:
    assert wire_size(PutRequest()) == 0
    # A field takes its tag, its length and its bytes. A length from 128 on takes two bytes, and a
    # negative number ten.
    assert wire_size(PutRequest(b"abc", b"x" * 300)) == 1 + 1 + 3 + 1 + 2 + 300
    assert wire_size(PutRequest(b"a", lease=-1, prev_kv=True)) == 3 + 11 + 2
    op = RequestOp(request_put=PutRequest(b"abc"))
    assert wire_size(op) == 2 + 5
    assert wire_size(TxnRequest(success=[op, RequestOp()])) == 2 + 7 + 2
    # The tag of field 64 takes two bytes.
    assert wire_size(messages.Compare(range_end=b"abc")) == 2 + 1 + 3
    # A string is UTF-8.
    assert wire_size(messages.AuthRoleAddRequest("é")) == 1 + 1 + 2
