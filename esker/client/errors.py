"""The client's exceptions. The base class says what became of the request:

    Rejected          nothing changed, and the same request would fail again
    Unavailable       nothing changed; the client has retried for as long as it was allowed to
    OutcomeUnknown    a write may or may not have been applied, now or later

All of them derive from `Error`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from esker.protocol import errors as member
from esker.protocol import status
from esker.protocol.messages import WatchResponse


class Error(Exception):
    """The base class of the client's exceptions.

    Attributes:
        message: The server's text, if the server sent the error.
        code: The gRPC status code.
        details: The facts that esker attaches to some errors, such as what fills the database.
        cancellation: The last response of a watch, if the server canceled it with this error.
    """

    code: int = status.UNKNOWN
    cancellation: WatchResponse | None = None

    maybe_applied = False
    """Whether one attempt may have taken effect. The retry policy turns this into a type."""

    def __init__(
        self, message: str, code: int | None = None, details: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = self.code if code is None else code
        self.details = details or {}


class InvalidSettings(Error, ValueError):
    """An endpoint, a token or a TLS file is unusable."""


class OutcomeUnknown(Error):
    """A write was sent, but its response did not arrive. It may have been applied, and may still be
    applied later. `__cause__` has the reason.

    Read the key to find out, or guard the write with a comparison and pass `idempotent=True`.
    """


class LeaseLost(Error):
    """A lease was revoked, or could not be renewed in time."""


class LockLost(LeaseLost):
    """A lock or a leadership was lost: its lease was lost, or its key was deleted."""


class JobLost(LockLost):
    """The claim on a job was lost. Unless the job was just done, it is delivered again."""


class QueueEmpty(Error):
    """A queue still had no unclaimed job when the time to wait for one was up."""


class LockBusy(Error):
    """Another client still held the lock when the time to wait for it was up."""


# -- unavailable


class Unavailable(Error):
    """The cluster cannot serve the request for now. Nothing has changed."""

    code = status.UNAVAILABLE


class Unreachable(Unavailable):
    """No endpoint responded.

    Attributes:
        reasons: What went wrong at each endpoint, by endpoint.
    """

    code = status.DEADLINE_EXCEEDED

    def __init__(self, reasons: Mapping[str, str]) -> None:
        super().__init__("; ".join(f"{endpoint}: {why}" for endpoint, why in reasons.items()))
        self.reasons = reasons

    def __reduce__(self) -> tuple[type[Unreachable], Sequence[object]]:
        return type(self), (self.reasons,)


class NoLeader(Unavailable):
    """The member has no leader: the cluster has lost quorum, or the member is cut off from it."""


class TooManyRequests(Unavailable):
    """The member is overloaded."""


class UnhealthyCluster(Unavailable):
    """A membership change needs members that are down, or that have only just connected."""


# -- rejected


class Rejected(Error):
    """The server rejected the request. Nothing has changed."""


class Compacted(Rejected):
    """The revision is older than the history that the cluster keeps."""

    @property
    def compact_revision(self) -> int:
        """The oldest revision that is left. Only a watch is told; for a read, this is 0."""
        return self.cancellation.compact_revision if self.cancellation else 0


class Restored(Compacted):
    """The cluster's history was replaced, as by a restore. Read everything again."""


class FutureRevision(Rejected):
    """The revision is newer than the cluster's."""


class LeaseNotFound(Rejected):
    """The lease has expired, was revoked, or never existed."""


class RequestTooLarge(Rejected):
    """The request has more bytes, or the transaction more operations, than the limit allows."""


class NoSpace(Rejected):
    """The database has reached its quota. With esker, `details` says what fills it.

    etcd applies some of the writes that it fails with this error: those that were already on their
    way when the quota was reached.
    """


class PrefixQuotaExceeded(NoSpace):
    """The write would take a prefix beyond its quota. `details` has the prefix and its usage."""


class Corrupt(Rejected):
    """The CORRUPT alarm is active."""


class PermissionDenied(Rejected):
    """The user's roles do not allow the request."""


class AuthenticationFailed(Rejected):
    """The user name or the password is wrong."""


class LoginRequired(Rejected):
    """Authentication is enabled, and the request named no user."""


class InvalidToken(Rejected):
    """The token has expired or is outdated. A client that has a password renews it by itself."""


class AuthNotEnabled(Rejected):
    """The request needs authentication to be enabled."""


class UserExists(Rejected):
    """A user with this name exists already."""


class UserNotFound(Rejected):
    """No user has this name."""


class RoleExists(Rejected):
    """A role with this name exists already."""


class RoleNotFound(Rejected):
    """No role has this name."""


class RootRoleMissing(Rejected):
    """Authentication cannot be enabled until the user `root` has the role `root`."""


class MemberNotFound(Rejected):
    """No member has this ID."""


class UnsupportedForLearner(Rejected):
    """The only endpoint is a learner, which serves just its status and serializable reads."""


class Unimplemented(Rejected):
    """The server does not have this RPC. etcd, for example, lacks esker's extensions."""

    code = status.UNIMPLEMENTED


# -- from a status to an exception: the only code that looks at the text of an error

_TYPES: dict[type[BaseException], type[Error]] = {
    member.Compacted: Compacted,
    member.FutureRevision: FutureRevision,
    member.LeaseNotFound: LeaseNotFound,
    member.RequestTooLarge: RequestTooLarge,
    member.TooManyOps: RequestTooLarge,
    member.NoSpace: NoSpace,
    member.Corrupt: Corrupt,
    member.PermissionDenied: PermissionDenied,
    member.AuthFailed: AuthenticationFailed,
    member.NoPasswordUser: AuthenticationFailed,
    member.UserEmpty: LoginRequired,
    member.InvalidAuthToken: InvalidToken,
    member.AuthOldRevision: InvalidToken,
    member.AuthNotEnabled: AuthNotEnabled,
    member.UserExists: UserExists,
    member.UserNotFound: UserNotFound,
    member.RoleExists: RoleExists,
    member.RoleNotFound: RoleNotFound,
    member.RootRoleMissing: RootRoleMissing,
    member.MemberNotFound: MemberNotFound,
    member.UnsupportedForLearner: UnsupportedForLearner,
    member.NotEnoughStarted: Rejected,
    member.NoLeader: NoLeader,
    member.TooManyRequests: TooManyRequests,
    member.Unhealthy: UnhealthyCluster,
    member.VerifyOnly: Unavailable,
}
"""The exception for each of a member's errors that has a type of its own, or a misleading code."""

_BY_TEXT = {status.STATUSES[sent].text: raised for sent, raised in _TYPES.items()} | {
    "raft proposal dropped": Unavailable,
    "election: no leader": Rejected,
    "election: not leader": Rejected,
    "mutex: session is expired": Rejected,
    # etcd passes some errors on without translating them.
    "auth: invalid auth token": InvalidToken,
    "auth: revision in header is old": InvalidToken,
    "auth: user name is empty": LoginRequired,
    "auth: user not found": UserNotFound,
    "auth: permission denied": PermissionDenied,
}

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
    if kind := _BY_TEXT.get(message):
        if kind is NoSpace and details and "prefix" in details:
            kind = PrefixQuotaExceeded
        return kind(message, code, details)
    if code in _INTERRUPTED_CODES or message.startswith(_INTERRUPTED_TEXTS):
        return ambiguous(Unavailable(message, code))
    if code == status.UNKNOWN:
        return ambiguous(Error(message, code))
    if code == status.UNIMPLEMENTED:
        return Unimplemented(message)
    if code == status.RESOURCE_EXHAUSTED:
        if "received message larger than max" in message:
            return RequestTooLarge(message, code)
        return ambiguous(Error(message, code))  # It may be the response that was too large.
    return (PermissionDenied if code == status.PERMISSION_DENIED else Rejected)(
        message, code, details
    )


_BY_HTTP_STATUS: dict[str, tuple[type[Error], int]] = {
    "400": (Rejected, status.INTERNAL),
    "401": (Rejected, status.UNAUTHENTICATED),
    "403": (PermissionDenied, status.PERMISSION_DENIED),
    "404": (Unimplemented, status.UNIMPLEMENTED),
    "429": (TooManyRequests, status.UNAVAILABLE),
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
    return ambiguous((Unavailable if is_outage else Error)(f"{endpoint}: {reason}"))


def error_of_cancellation(response: WatchResponse) -> Error:
    """Return the exception for a watch that the server has canceled."""
    reason = response.cancel_reason.rpartition(" desc = ")[2]
    if response.compact_revision:
        reason = status.STATUSES[member.Compacted].text
    kind = _BY_TEXT.get(reason, Rejected)
    error = kind(reason or "the member canceled the watch without giving a reason")
    error.cancellation = response
    return error


def ambiguous(error: Error) -> Error:
    """Mark `error` as one after which the request may have taken effect, and return it."""
    error.maybe_applied = True
    return error
