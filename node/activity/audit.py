"""The audit log's lines about calls: one for each write, administrative call and login of a client.

As in `call_log`, a line is built only from the fields that are named here, so it cannot hold a
value or a password. docs/audit-log.md has the format.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from esker.node.activity.call_log import (
    Call,
    Fields,
    administrative_fields,
    error_text,
    is_administrative,
)
from esker.node.api.audit_keys import as_text
from esker.node.apply.responses import Unchanged
from esker.node.traffic.keys import operations
from esker.protocol import errors
from esker.protocol import messages as m
from esker.protocol.rpcs import RPCS
from esker.protocol.status import MalformedMessage, MessageTooLarge

REJECTED_KEYS_MAX: Final = 16
"""A call that has changed nothing lists only so many keys, because any client can send it."""

_WRITES: Final = frozenset(
    (
        *("KV/Put", "KV/DeleteRange", "KV/Txn", "Lease/LeaseGrant", "Lease/LeaseRevoke"),
        *("Lock/Lock", "Lock/Unlock", "Election/Campaign", "Election/Proclaim", "Election/Resign"),
    )
)
_LOGIN: Final = "Auth/Authenticate"
METHODS: Final = _WRITES | {_LOGIN} | {rpc.name for rpc in RPCS if rpc.logged}

_DENIED = (
    *(errors.PermissionDenied, errors.UserEmpty, errors.InvalidAuthToken),
    *(errors.AuthFailed, errors.NoPasswordUser),
)
_REJECTED = (
    errors.ApplyError,
    errors.Compacted,
    errors.FutureRevision,
    MalformedMessage,
    MessageTooLarge,
)
_encode: Final = msgspec.json.Encoder().encode


class Audit:
    """`write` takes a line, and must not block. `member` is this member's name, and `is_user` tells
    whether a user exists.
    """

    def __init__(
        self, write: Callable[[bytes], None], member: str, is_user: Callable[[str], bool]
    ) -> None:
        self._write = write
        self._member = member
        self._is_user = is_user

    def record(self, call: Call, result: object) -> None:
        """Log a call that has one of METHODS. `result` is its response or its error."""
        method, request = call.method, call.request
        line: Fields = {
            "time": datetime.now(UTC),
            "member": self._member,
            "user": user_text(call.user),
            "client": call.account.peer,
            "method": method,
            "result": "ok",
        }
        if type(request) is m.PutRequest:
            line["keys"] = [as_text(request.key)]
            if request.lease:
                line["lease"] = f"{request.lease:x}"
        elif method in _WRITES:
            _describe_write(line, request, result)
        elif method == _LOGIN:
            # A name that nobody has may be a password that was typed into the wrong field.
            name = getattr(request, "name", "")
            line["user"] = user_text(name) if self._is_user(name) else ""
        elif is_administrative(request):
            line.update({k: v for k, v in administrative_fields(request, result).items() if v})
        else:
            return
        if isinstance(result, Exception):
            line["result"], line["error"] = _outcome(result), error_text(call, result)
            if line["result"] == "unknown" and call.proposal is not None:
                line["proposal"] = f"{call.proposal:x}"  # A revision may name it later.
        elif revision := getattr(result, "revision", 0):
            line["revision"] = revision
        self._write(_encode(line) + b"\n")


def user_text(user: str) -> str:
    return user if user.isprintable() else ascii(user)[1:-1]


def _outcome(error: Exception) -> str:
    if isinstance(error, _DENIED):
        return "denied"
    is_rejected = isinstance(error, _REJECTED) and not isinstance(error, errors.OutcomeUnknown)
    return "failed" if is_rejected else "unknown"


def _describe_write(line: Fields, request: Any, result: Any) -> None:
    kind = type(request)
    if kind is m.TxnRequest or kind is m.DeleteRangeRequest:
        _describe_changes(line, request, result)
    elif kind is m.LeaseGrantRequest or kind is m.LeaseRevokeRequest:
        if lease := getattr(result, "ID", request.ID):
            line["lease"] = f"{lease:x}"
    elif kind is m.LockRequest or kind is m.CampaignRequest:
        granted = getattr(getattr(result, "leader", result), "key", b"")
        line["keys"] = [as_text(granted or b"%b/%x" % (request.name, request.lease))]
        if request.lease:
            line["lease"] = f"{request.lease:x}"
    elif request is not None:
        line["keys"] = [as_text(getattr(getattr(request, "leader", request), "key", b""))]
        if isinstance(result, Unchanged):
            line["result"] = "unchanged"


def _describe_changes(line: Fields, request: Any, result: Any) -> None:
    """List what was changed. If that is nothing, or unknown, list what was asked for."""
    changes: list[Any] = []
    if not isinstance(result, Exception):
        if deleted := _collect(request, result, changes):
            line["deleted"] = deleted
        if not changes:
            line["result"] = "unchanged"
    if not changes:
        is_txn = type(request) is m.TxnRequest
        asked: Any = operations(request.success + request.failure) if is_txn else [request]
        changes = [each for each in asked if type(each) is not m.RangeRequest]
        may_have_changed = isinstance(result, Exception) and _outcome(result) == "unknown"
        if len(changes) > REJECTED_KEYS_MAX and not may_have_changed:
            line["more"] = len(changes) - REJECTED_KEYS_MAX
            del changes[REJECTED_KEYS_MAX:]
    keys: dict[str, None] = {}
    ranges: list[list[str]] = []
    leases: dict[str, None] = {}
    for each in changes:
        if type(each) is m.DeleteRangeRequest and each.range_end:
            ranges.append([as_text(each.key), as_text(each.range_end)])
        else:
            keys[as_text(each.key)] = None
        if type(each) is m.PutRequest and each.lease:
            leases[f"{each.lease:x}"] = None
    if keys:
        line["keys"] = list(keys)
    if ranges:
        line["ranges"] = ranges
    if leases:
        line["lease"] = ",".join(leases)


def _collect(request: Any, response: Any, changes: list[Any]) -> int:
    """Add the operations that have changed something. Return how many keys they have deleted."""
    deleted = 0
    pending = [(request, response)]
    while pending:
        request, response = pending.pop()
        if type(request) is m.TxnRequest:
            branch = request.success if response.succeeded else request.failure
            for position in reversed(range(len(branch))):
                op = branch[position]
                if inner := op.request_put or op.request_delete_range or op.request_txn:
                    pending.append((inner, response.responses[position]))
        elif type(request) is m.PutRequest:
            changes.append(request)
        elif response.deleted:
            changes.append(request)
            deleted += response.deleted
    return deleted
