"""Turns what a server or a proxy says about a failure into an exception.

This is the only code that looks at the text of an error.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import unquote

from esker.client import errors
from esker.client.errors import Error, ambiguous
from esker.client.transport.codec import decode_details
from esker.protocol import errors as member
from esker.protocol import status
from esker.protocol.messages import WatchResponse

_TYPES: dict[type[BaseException], type[Error]] = {
    member.Compacted: errors.Compacted,
    member.FutureRevision: errors.FutureRevision,
    member.LeaseNotFound: errors.LeaseNotFound,
    member.RequestTooLarge: errors.RequestTooLarge,
    member.TooManyOps: errors.RequestTooLarge,
    member.NoSpace: errors.NoSpace,
    member.Corrupt: errors.Corrupt,
    member.PermissionDenied: errors.PermissionDenied,
    member.AuthFailed: errors.AuthenticationFailed,
    member.NoPasswordUser: errors.AuthenticationFailed,
    member.UserEmpty: errors.LoginRequired,
    member.InvalidAuthToken: errors.InvalidToken,
    member.AuthOldRevision: errors.InvalidToken,
    member.AuthNotEnabled: errors.AuthNotEnabled,
    member.UserExists: errors.UserExists,
    member.UserNotFound: errors.UserNotFound,
    member.RoleExists: errors.RoleExists,
    member.RoleNotFound: errors.RoleNotFound,
    member.RootRoleMissing: errors.RootRoleMissing,
    member.MemberNotFound: errors.MemberNotFound,
    member.UnsupportedForLearner: errors.UnsupportedForLearner,
    member.NotEnoughStarted: errors.Rejected,
    member.NoLeader: errors.NoLeader,
    member.TooManyRequests: errors.TooManyRequests,
    member.Unhealthy: errors.UnhealthyCluster,
    member.VerifyOnly: errors.Unavailable,
}
"""The exception for each of a member's errors that has a type of its own, or a misleading code."""

_BY_TEXT = {status.STATUSES[sent].text: raised for sent, raised in _TYPES.items()} | {
    "raft proposal dropped": errors.Unavailable,
    "election: no leader": errors.Rejected,
    "election: not leader": errors.Rejected,
    "mutex: session is expired": errors.Rejected,
    # etcd passes some errors on without translating them.
    "auth: invalid auth token": errors.InvalidToken,
    "auth: revision in header is old": errors.InvalidToken,
    "auth: user name is empty": errors.LoginRequired,
    "auth: user not found": errors.UserNotFound,
    "auth: permission denied": errors.PermissionDenied,
}

_CODES = {sent.text: sent.code for sent in status.STATUSES.values() if sent.text}
"""etcd's gRPC proxy keeps the text of a member's error, but replaces its code with UNKNOWN."""

_TOO_LARGE = re.compile(r"(received|^trying to send) message larger than max")
"""What a server says about a request that is too large, and what a proxy does. A server that cannot
send its response says "grpc: trying to send", and has applied the request.
"""

_INTERRUPTED_CODES = (
    status.UNAVAILABLE,
    status.DEADLINE_EXCEEDED,
    status.CANCELED,
    status.INTERNAL,
)
_INTERRUPTED_TEXTS = (
    *("etcdserver: request timed out", "etcdserver: leader changed", "etcdserver: server stopped"),
    *("context deadline exceeded", "context canceled"),
)
"""etcd sends these with the code UNKNOWN at times, and always for locks and elections."""


def error_of(code: int, message: str, details: Mapping[str, str] | None = None) -> Error:
    """Return the exception for a status that a server sent.

    An error that is not known to be a rejection is assumed to leave the outcome open.

    >>> error_of(11, "etcdserver: mvcc: required revision has been compacted")
    Compacted('etcdserver: mvcc: required revision has been compacted')
    >>> error_of(14, "etcdserver: server stopped").maybe_applied
    True
    """
    if code == status.UNKNOWN:
        code = _CODES.get(message, code)
    if kind := _BY_TEXT.get(message):
        if kind is errors.NoSpace and details and "prefix" in details:
            kind = errors.PrefixQuotaExceeded
        return kind(message, code, details)
    if code in _INTERRUPTED_CODES or message.startswith(_INTERRUPTED_TEXTS):
        return ambiguous(errors.Unavailable(message, code))
    if code == status.UNKNOWN:
        return ambiguous(Error(message, code))
    if code == status.UNIMPLEMENTED:
        return errors.Unimplemented(message)
    if code == status.RESOURCE_EXHAUSTED:
        if _TOO_LARGE.search(message):
            return errors.RequestTooLarge(message, code)
        return ambiguous(Error(message, code))  # It may be the response that was too large.
    return (errors.PermissionDenied if code == status.PERMISSION_DENIED else errors.Rejected)(
        message, code, details
    )


def error_in(trailers: Mapping[bytes, bytes]) -> Error:
    """Return the exception for trailers whose gRPC status is not OK."""
    digits = trailers[b"grpc-status"]
    code = int(digits) if digits.isdigit() else status.UNKNOWN
    message = unquote(trailers.get(b"grpc-message", b"").decode(errors="replace"))
    details = {}
    with suppress(ValueError, Error):  # The error itself matters more than its details.
        details = decode_details(b64decode(trailers.get(b"grpc-status-details-bin", b"") + b"=="))
    return error_of(code, message or f"gRPC status {code}", details)


_BY_HTTP_STATUS: dict[str, tuple[type[Error], int]] = {
    "400": (errors.Rejected, status.INTERNAL),
    "401": (errors.Rejected, status.UNAUTHENTICATED),
    "403": (errors.PermissionDenied, status.PERMISSION_DENIED),
    "404": (errors.Unimplemented, status.UNIMPLEMENTED),
    "413": (errors.RequestTooLarge, status.RESOURCE_EXHAUSTED),
    "429": (errors.TooManyRequests, status.UNAVAILABLE),
}


def error_of_http_status(http_status: str, endpoint: str) -> Error:
    """Return the exception for a response that is not gRPC's, with the code that gRPC gives it.

    A proxy may send any status but those above after it has forwarded the request.
    """
    reason = f"HTTP status {http_status}, and no gRPC response"
    if http_status in _BY_HTTP_STATUS:
        kind, code = _BY_HTTP_STATUS[http_status]
        return kind(f"{endpoint}: {reason}", code)
    is_outage = http_status in ("502", "503", "504")
    return ambiguous((errors.Unavailable if is_outage else Error)(f"{endpoint}: {reason}"))


def error_of_cancellation(response: WatchResponse) -> Error:
    """Return the exception for a watch that the server has canceled."""
    reason = response.cancel_reason.rpartition(" desc = ")[2]
    if response.compact_revision:
        reason = status.STATUSES[member.Compacted].text
    kind = _BY_TEXT.get(reason, errors.Rejected)
    error = kind(reason or "the member canceled the watch without giving a reason")
    error.cancellation = response
    return error
