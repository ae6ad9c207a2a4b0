"""The client's exceptions. The base class says what became of the request:

    Rejected          nothing changed, and the same request would fail again
    Unavailable       nothing changed; the client has retried for as long as it was allowed to
    OutcomeUnknown    a write may or may not have been applied, now or later

All of them derive from `Error`, except for the two that interrupt a job in a child process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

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
    is_displaced = False
    """Whether the server ended a working connection in good order, before it began this call."""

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
    """The claim on a job was lost. Unless it was just done or removed, it is delivered again."""


class TimeLimitExceeded(BaseException):
    """Raised in a job's child process when its time is up. Like KeyboardInterrupt, it passes
    through `except Exception`. The process is killed if the job does not end soon.
    """


class JobRemoved(BaseException):
    """Raised in the same way when someone removes the job."""


class ChildFailed(Error):
    """A call in a child process has raised an exception, or the process has died.

    Attributes:
        message: The traceback.
        error_type: The full name of the exception's class.
        was_signaled: The child got a signal to shut down during the call.
    """

    def __init__(self, message: str, error_type: str = "", was_signaled: bool = False) -> None:
        super().__init__(message)
        self.error_type, self.was_signaled = error_type, was_signaled


class PoolBroken(Error):
    """A pool can start no more children, because the process that forks them was killed."""


class QueueEmpty(Error):
    """A queue still had no job that was ready when the time to wait for one was up."""


class LockBusy(Error):
    """Another client still held the lock when the time to wait for it was up."""


class ScheduleAhead(Error):
    """A schedule's position is far ahead of the clock: either this clock is wrong, or an earlier
    holder's was. The message has the command that resets the schedule.
    """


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


class QueueFull(NoSpace):
    """A job was not added, so that workers and other writes keep their room in the database."""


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


def ambiguous(error: Error) -> Error:
    """Mark `error` as one after which the request may have taken effect, and return it."""
    error.maybe_applied = True
    return error
