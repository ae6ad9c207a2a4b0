"""The format of a request in raft's log, where each entry is one request.

The API and the log use the same message classes (`node.codec`). A request is decoded once when it
arrives, and stays the same object until it is applied.

In the log, a request consists of one byte for its kind, eight bytes for its id, and its fields as a
msgpack map. Fields with default values are left out. If an older entry does not have a new field,
the field gets its default value. An unknown field is skipped.

While authentication is on, the highest bit of the kind is set, and the user of the request comes
before the fields:

    kind | 0x80, id | auth revision (8 bytes), length of the user's name (1 byte), the name | fields
"""

from __future__ import annotations

import struct
from typing import Any, NamedTuple

import msgspec

from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.api.messages import (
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


class Identity(NamedTuple):
    """The user of a request, and the auth revision when a member identified that user. The auth
    revision grows with each change of users, roles or permissions.
    """

    user: str
    revision: int


Caller = Identity | None
"""The user of a request, or None if the request has no user because authentication is off."""

CLUSTER = Identity("", 0)
"""The identity for requests that the members make themselves. They need no permission."""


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
    | AuthRequest
)

KINDS: dict[int, type[Any]] = {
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
}
"""The number of each type of request. The numbers are stored in the log: a new type gets a new
number, and no number is used again. The highest possible number is 127.
"""

NAME_BYTES_MAX = 255
"""The maximum length of the name of a user or a role. The length must fit into one byte, and the
name into a key of the backend.
"""

_HEAD = struct.Struct(">BQ")
_SIGNED = 0x80
_IDENTITY = struct.Struct(">QB")
_KIND_OF = {cls: kind for kind, cls in KINDS.items()}
_DECODERS = {kind: msgspec.msgpack.Decoder(cls) for kind, cls in KINDS.items()}
_ENCODE = msgspec.msgpack.Encoder().encode


def encode(request_id: int, request: Request, identity: Identity | None = None) -> bytes:
    """Return the bytes of one log entry. Pass `identity` while authentication is on."""
    kind = _KIND_OF[type(request)]
    if identity is None:
        return _HEAD.pack(kind, request_id) + _ENCODE(request)
    user = identity.user.encode()
    return b"".join(
        (
            _HEAD.pack(kind | _SIGNED, request_id),
            _IDENTITY.pack(identity.revision, len(user)),
            user,
            _ENCODE(request),
        )
    )


def request_id_of(data: bytes) -> int:
    """Return the request id without decoding the request. Return 0 if the entry is too short."""
    return _HEAD.unpack_from(data)[1] if len(data) >= _HEAD.size else 0


def identity_of(data: bytes) -> Identity | None:
    """Return the user of an entry, or None for an entry without a user. `decode` must accept the
    entry.
    """
    if not data[0] & _SIGNED:
        return None
    revision, length = _IDENTITY.unpack_from(data, _HEAD.size)
    start = _HEAD.size + _IDENTITY.size
    return Identity(data[start : start + length].decode(), revision)


def decode(data: bytes) -> tuple[int, Request]:
    """Return the request id and the request. Raises ValueError if the bytes are not a request."""
    fields = fields_of(data)
    kind, request_id = _HEAD.unpack_from(data)
    kind &= ~_SIGNED
    decoder = _DECODERS.get(kind)
    if decoder is None:
        raise ValueError(f"unknown request kind {kind}")
    try:
        return request_id, decoder.decode(fields)
    except msgspec.DecodeError as error:
        raise ValueError(f"malformed request of kind {kind}: {error}") from error


def fields_of(data: bytes) -> memoryview:
    """Return the fields of an entry, still encoded as msgpack. Raises ValueError if the bytes
    before the fields are incomplete.
    """
    if len(data) < _HEAD.size:
        raise ValueError("entry shorter than its head")
    return memoryview(data)[_end_of_identity(data) if data[0] & _SIGNED else _HEAD.size :]


def _end_of_identity(data: bytes) -> int:
    """Return the position at which the fields begin. Raises ValueError if the identity is
    incomplete or its name is not valid text.
    """
    start = _HEAD.size + _IDENTITY.size
    if len(data) < start:
        raise ValueError("entry shorter than its identity")
    end = start + data[start - 1]
    if len(data) < end:
        raise ValueError("entry shorter than its identity")
    data[start:end].decode()
    return end
