"""Applies the entries of etcd's log that its database lacks, with esker's own applier.

etcd commits its database every 100 ms, but acknowledges a write once the log has it. Each entry is
an `InternalRaftRequest` (`api/etcdserverpb/raft_internal.proto` in etcd's source).
"""

from __future__ import annotations

import sys
from base64 import b64decode
from collections.abc import Iterable
from typing import Annotated, Any

import bcrypt
from msgspec.structs import astuple

from esker.node.api.log_messages import (
    LeaseCheckpointRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.apply.applier import UNFINISHED, Applier
from esker.node.apply.requests import CLUSTER, AuthRequest, Caller, Identity, Request, encode
from esker.node.codec.protobuf_reader import reader
from esker.node.files.etcd_files.convert import ConversionError, check_name
from esker.protocol import errors
from esker.protocol import messages as m
from esker.protocol.fields import Uint64
from esker.protocol.status import MalformedMessage
from esker.raft.core.types import Entry

_BCRYPT_BYTES, _BCRYPT_COST = 72, 10
_UNCHECKED = (m.CompactionRequest, m.LeaseGrantRequest, m.AlarmRequest, LeaseCheckpointRequest)
"""etcd authorizes these before it proposes them, if at all."""


class _Header(m.ApiMessage):
    ID: Uint64 = 0
    username: str = ""
    auth_revision: Uint64 = 0


class _InternalRequest(m.ApiMessage):
    """The other fields are for reads, logins and etcd's own versions, none of which is kept."""

    sender: Annotated[_Header | None, 100] = None
    put: Annotated[m.PutRequest | None, 4] = None
    delete_range: m.DeleteRangeRequest | None = None
    txn: m.TxnRequest | None = None
    compaction: m.CompactionRequest | None = None
    lease_grant: m.LeaseGrantRequest | None = None
    lease_revoke: m.LeaseRevokeRequest | None = None
    alarm: m.AlarmRequest | None = None
    lease_checkpoint: LeaseCheckpointRequest | None = None
    auth_enable: Annotated[m.AuthEnableRequest | None, 1000] = None
    auth_disable: Annotated[m.AuthDisableRequest | None, 1011] = None
    user_add: Annotated[m.AuthUserAddRequest | None, 1100] = None
    user_delete: m.AuthUserDeleteRequest | None = None
    user_change_password: Annotated[m.AuthUserChangePasswordRequest | None, 1103] = None
    user_grant_role: m.AuthUserGrantRoleRequest | None = None
    user_revoke_role: m.AuthUserRevokeRoleRequest | None = None
    role_add: Annotated[m.AuthRoleAddRequest | None, 1200] = None
    role_delete: m.AuthRoleDeleteRequest | None = None
    role_grant_permission: Annotated[m.AuthRoleGrantPermissionRequest | None, 1203] = None
    role_revoke_permission: m.AuthRoleRevokePermissionRequest | None = None


_read_request = reader(_InternalRequest, sys.maxsize)


def replay(applier: Applier, entries: Iterable[Entry]) -> None:
    """Apply normal entries of the v3 API. The caller ends the backend's batch.

    Raises ConversionError rather than drop a write that etcd may have acknowledged.
    """
    for entry in entries:
        try:
            header, *fields = astuple(_read_request(entry.data))
        except MalformedMessage as error:
            raise ConversionError(f"entry {entry.index} cannot be decoded: {error}") from error
        for request in (_translated(each) for each in fields if each is not None):
            data = encode(0, request, _caller(applier, header or _Header(), request))
            # A checkpoint from etcd names no term, so it is valid in term 0.
            while (result := applier.apply_normal(entry.index, 0, data)) is UNFINISHED:
                pass
            if _might_etcd_accept(request, result):
                raise ConversionError(
                    f"the database lacks entry {entry.index} of the WAL, which etcd may have"
                    f" accepted, but esker rejects ({type(result).__name__})"
                )


def _translated(request: Any) -> Request:
    if isinstance(request, m.AuthRoleAddRequest):
        check_name("role", request.name.encode())
    if isinstance(request, m.AuthUserAddRequest):
        check_name("user", request.name.encode())
        has_password = not (request.options and request.options.no_password)
        return UserAddRequest(request.name, _hashed(request) if has_password else b"")
    if isinstance(request, m.AuthUserChangePasswordRequest):
        return UserChangePasswordRequest(request.name, _hashed(request))
    unchanged: Request = request
    return unchanged


def _hashed(request: m.AuthUserAddRequest | m.AuthUserChangePasswordRequest) -> bytes:
    """etcd 3.4 logs the password itself."""
    if request.hashedPassword or not request.password:
        return b64decode(request.hashedPassword)
    password = request.password.encode(errors="surrogateescape")[:_BCRYPT_BYTES]
    return bcrypt.hashpw(password, bcrypt.gensalt(_BCRYPT_COST))


def _caller(applier: Applier, header: _Header, request: Request) -> Caller:
    if isinstance(request, _UNCHECKED):
        return CLUSTER
    if isinstance(request, m.LeaseRevokeRequest):
        lessor = applier.lessor
        if lessor.exists(request.ID) and not lessor.attached(request.ID):
            return CLUSTER  # etcd checks only the permissions for its keys.
    if not header.username:
        return None
    # In these cases, etcd does not mind if users or roles have changed since the proposal.
    is_root = applier.auth.is_root(header.username)
    if is_root and isinstance(request, AuthRequest | m.LeaseRevokeRequest):
        return CLUSTER
    return Identity(header.username, header.auth_revision)


def _might_etcd_accept(request: Request, result: object) -> bool:
    """etcd has no prefix quotas, and older releases check permissions and transactions less."""
    if isinstance(result, errors.PrefixQuotaExceeded):
        return True
    if isinstance(request, m.AuthRoleGrantPermissionRequest):
        return isinstance(result, errors.InvalidAuthManagement | errors.InvalidArgument)
    if not isinstance(request, m.TxnRequest):
        return False
    ops = (*request.success, *request.failure)
    is_nested = any(op.request_txn for op in ops)
    if isinstance(result, errors.PermissionDenied):
        puts = [op.request_put for op in ops if op.request_put]
        return is_nested or any(put.lease or put.prev_kv for put in puts)
    return is_nested and isinstance(
        result, errors.NoSpace | errors.AuthOldRevision | errors.UserEmpty
    )
