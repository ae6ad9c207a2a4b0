"""The encoding of a request as a Raft log entry.

The API and the log use the same message classes (`esker.protocol`), so a request is decoded once on
arrival and stays the same object until it is applied.

An entry is a one-byte kind, an eight-byte request ID, and the fields as a msgpack map. Defaults are
omitted, missing fields get their defaults, and unknown fields are skipped.

While authentication is enabled, the kind's high bit is set and the user precedes the fields:

    kind | 0x80, ID | auth revision (8 bytes), user name length (1 byte), user name | fields
"""

from __future__ import annotations

import struct
from typing import Any, Final, NamedTuple

import msgspec
from librt.strings import read_u64_be

from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
    PrefixCountRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.protocol.messages import (
    AlarmRequest,
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    DeleteRangeRequest,
    DowngradeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    MemberUpdateRequest,
    PutRequest,
    QuotaRequest,
    TxnRequest,
)
from esker.protocol.quota_messages import PrefixQuotaRequest


class Identity(NamedTuple):
    """A request's user, and the auth revision at which they were authenticated."""

    user: str
    revision: int


Caller = Identity | None
"""A request's user, or None while authentication is disabled."""

CLUSTER: Final = Identity("", 0)
"""The identity of the members' own internal requests, which need no permissions."""


AuthRequest = (
    AuthEnableRequest
    | AuthDisableRequest
    | AuthTokenRequest
    | UserAddRequest
    | AuthUserDeleteRequest
    | UserChangePasswordRequest
    | AuthUserGrantRoleRequest
    | AuthUserRevokeRoleRequest
    | AuthRoleAddRequest
    | AuthRoleDeleteRequest
    | AuthRoleGrantPermissionRequest
    | AuthRoleRevokePermissionRequest
)

Request = (
    PutRequest
    | DeleteRangeRequest
    | TxnRequest
    | CompactionRequest
    | LeaseGrantRequest
    | LeaseRevokeRequest
    | AlarmRequest
    | MemberAttributesRequest
    | MemberUpdateRequest
    | LeaseCheckpointRequest
    | LeaseExpireRequest
    | DowngradeRequest
    | QuotaRequest
    | PrefixQuotaRequest
    | PrefixCountRequest
    | AuthRequest
)

KINDS: Final[dict[int, type[Any]]] = {
    1: PutRequest,
    2: DeleteRangeRequest,
    3: TxnRequest,
    4: CompactionRequest,
    5: LeaseGrantRequest,
    6: LeaseRevokeRequest,
    7: AlarmRequest,
    8: MemberAttributesRequest,
    9: MemberUpdateRequest,
    10: LeaseCheckpointRequest,
    11: AuthEnableRequest,
    12: AuthDisableRequest,
    13: AuthTokenRequest,
    14: UserAddRequest,
    15: AuthUserDeleteRequest,
    16: UserChangePasswordRequest,
    17: AuthUserGrantRoleRequest,
    18: AuthUserRevokeRoleRequest,
    19: AuthRoleAddRequest,
    20: AuthRoleDeleteRequest,
    21: AuthRoleGrantPermissionRequest,
    22: AuthRoleRevokePermissionRequest,
    23: LeaseExpireRequest,
    24: DowngradeRequest,
    25: QuotaRequest,
    26: PrefixQuotaRequest,
    27: PrefixCountRequest,
}
"""The kind of each request type. These numbers are stored in the log: give a new type a new number,
at most 127, and never reuse one.
"""

NAME_BYTES_MAX: Final = 255
"""The maximum length of a user or role name. The length must fit in one byte, and the name in a
backend key.
"""

_HEAD: Final = struct.Struct(">BQ")
_pack_head: Final = _HEAD.pack
_HEAD_BYTES: Final = 9
_SIGNED: Final = 0x80
_IDENTITY: Final = struct.Struct(">QB")
_KIND_OF: Final = {cls: kind for kind, cls in KINDS.items()}
_DECODERS: Final = {kind: msgspec.msgpack.Decoder(cls).decode for kind, cls in KINDS.items()}
_ENCODE: Final = msgspec.msgpack.Encoder().encode


def encode(request_id: int, request: Request, identity: Identity | None = None) -> bytes:
    """Encode one log entry. Pass `identity` while authentication is enabled."""
    kind = _KIND_OF[type(request)]
    if identity is None:
        return _pack_head(kind, request_id) + _ENCODE(request)
    user = identity.user.encode()
    return b"".join(
        (
            _pack_head(kind | _SIGNED, request_id),
            _IDENTITY.pack(identity.revision, len(user)),
            user,
            _ENCODE(request),
        )
    )


def request_id_of(data: bytes) -> int:
    """The request ID, without decoding the request; 0 if the entry is too short."""
    return read_u64_be(data, 1) if len(data) >= _HEAD_BYTES else 0


def type_of(data: bytes) -> type[Request]:
    """The request's type, without decoding it. The entry must be one that `decode` accepts."""
    return KINDS[data[0] & ~_SIGNED]


def is_of_type(data: bytes, request_type: type[Request]) -> bool:
    """Like `type_of`, for any entry, even an empty one or one from a later version."""
    return bool(data) and KINDS.get(data[0] & ~_SIGNED) is request_type


def identity_of(data: bytes) -> Identity | None:
    """The entry's user, or None. The entry must be one that `decode` accepts."""
    if not data[0] & _SIGNED:
        return None
    revision, length = _IDENTITY.unpack_from(data, _HEAD_BYTES)
    start = _HEAD_BYTES + _IDENTITY.size
    return Identity(data[start : start + length].decode(), revision)


def decode(data: bytes) -> tuple[int, Request]:
    """The request ID and the request. Raises ValueError for malformed data."""
    fields = fields_of(data)
    kind = data[0] & ~_SIGNED
    decoder = _DECODERS.get(kind)
    if decoder is None:
        raise ValueError(f"unknown request kind {kind}")
    try:
        return request_id_of(data), decoder(fields)
    except msgspec.DecodeError as error:
        raise ValueError(f"malformed request of kind {kind}: {error}") from error


def fields_of(data: bytes) -> memoryview:
    """The entry's fields, still encoded. Raises ValueError if the header is truncated."""
    if len(data) < _HEAD_BYTES:
        raise ValueError("entry shorter than its head")
    return memoryview(data)[_end_of_identity(data) if data[0] & _SIGNED else _HEAD_BYTES :]


def _end_of_identity(data: bytes) -> int:
    """The offset of the fields. Raises ValueError if the identity is truncated or not UTF-8."""
    start = _HEAD_BYTES + _IDENTITY.size
    if len(data) < start:
        raise ValueError("entry shorter than its identity")
    end = start + data[start - 1]
    if len(data) < end:
        raise ValueError("entry shorter than its identity")
    data[start:end].decode()
    return end
