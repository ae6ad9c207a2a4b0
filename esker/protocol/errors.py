"""The errors that a request can fail with. The base class tells the client whether to retry:

RequestError      nothing changed; the request itself must be fixed
Retryable         nothing changed; retry later
OutcomeUnknown    the request may still be applied

`esker/protocol/status.py` maps each error to its gRPC code and message.
"""

from __future__ import annotations


class Compacted(Exception):
    """The revision is no longer kept. Nothing changed. The store raises a subclass."""


class FutureRevision(Exception):
    """The revision does not exist yet. Nothing changed. The store raises a subclass."""


class ApplyError(Exception):
    """The base class of all request errors."""


class RequestError(ApplyError):
    """Nothing changed, and retrying the same request would fail again."""


class KeyNotProvided(RequestError):
    pass


class KeyNotFound(RequestError):
    pass


class ValueProvided(RequestError):
    pass


class LeaseProvided(RequestError):
    pass


class TooManyOps(RequestError):
    pass


class DuplicateKey(RequestError):
    pass


class InvalidSortOption(RequestError):
    pass


class InvalidArgument(RequestError):
    """A field has an invalid value. The message names the field."""


class RequestTooLarge(RequestError):
    pass


class LeaseNotFound(RequestError):
    pass


class LeaseExists(RequestError):
    pass


class LeaseTtlTooLarge(RequestError):
    pass


class MemberNotFound(RequestError):
    pass


class MemberExists(RequestError):
    pass


class PeerUrlExists(RequestError):
    pass


class MemberUrlsInvalid(RequestError):
    pass


class NotLearner(RequestError):
    """The member to promote is not a learner."""


class LearnerNotReady(RequestError):
    """The learner to promote has not started, or has not caught up with the leader."""


class TooManyLearners(RequestError):
    pass


class NotEnoughStarted(RequestError):
    """After the change, too few members would be started to form a quorum."""


class UserEmpty(RequestError):
    """The user name is empty, or authentication is on and the request has no token."""


class UserExists(RequestError):
    pass


class UserNotFound(RequestError):
    pass


class RoleEmpty(RequestError):
    pass


class RoleExists(RequestError):
    pass


class RoleNotFound(RequestError):
    pass


class RootUserMissing(RequestError):
    """Authentication cannot be enabled without a root user."""


class RootRoleMissing(RequestError):
    """Authentication cannot be enabled unless the root user has the root role."""


class AuthFailed(RequestError):
    """The password is wrong or the user does not exist. The error does not reveal which."""


class NoPasswordUser(RequestError):
    """A passwordless user tried to log in with a password."""


class PermissionMissing(RequestError):
    """A grant request contains no permission."""


class PermissionDenied(RequestError):
    pass


class RoleNotGranted(RequestError):
    """The user does not have the role to be revoked."""


class PermissionNotGranted(RequestError):
    """The role has no permission for exactly the range to be revoked."""


class AuthNotEnabled(RequestError):
    pass


class InvalidAuthToken(RequestError):
    """The token is unknown or has expired."""


class InvalidAuthManagement(RequestError):
    """The change would leave the cluster without an administrator, or a permission has an empty key
    range.
    """


class AuthOldRevision(RequestError):
    """Users or roles changed after the caller was authenticated. Unlike other RequestErrors, this
    one can be retried. A client with a JWT must log in again first.
    """


class ClaimFailed(RequestError):
    """A lock or election RPC failed. The message gives the reason."""


class DowngradeVersionFormat(RequestError):
    """The downgrade target is not a version number."""


class DowngradeVersionInvalid(RequestError):
    """The downgrade target is not one minor release below the cluster version."""


class DowngradeInProgress(RequestError):
    pass


class NoDowngrade(RequestError):
    """There is no downgrade to cancel."""


class BadLeaderTransferee(RequestError):
    pass


class NotLeader(RequestError):
    pass


class UnsupportedForLearner(RequestError):
    """A learner serves only serializable reads and status requests."""


class Retryable(ApplyError):
    """Nothing changed, and the client may retry later."""


class NoSpace(Retryable):
    """A NOSPACE alarm is active, or the request could grow the database beyond its quota."""


class PrefixQuotaExceeded(Retryable):
    """The write would take a prefix beyond its quota. The error's details name the prefix."""

    def __init__(self, prefix: bytes, unit: str, limit: int, used: int) -> None:
        super().__init__(prefix, unit, limit, used)
        self.prefix, self.unit, self.limit, self.used = prefix, unit, limit, used


class Corrupt(Retryable):
    """A CORRUPT alarm is active."""


class NoLeader(Retryable):
    pass


class LeaderChanged(Retryable):
    pass


class TooManyRequests(Retryable):
    pass


class Stopped(Retryable):
    pass


class TransferTimedOut(Retryable):
    pass


class CopyFailed(Retryable):
    """The database could not be copied, usually because the disk is full."""


class MemberUnreachable(Retryable):
    """A request was forwarded to another member, which did not respond."""


class AnalysisFailed(Retryable):
    """The database could not be analyzed. The message gives the reason."""


class VerifyOnly(Retryable):
    """This member has no key for signing tokens. Another member may have one."""


class Unhealthy(Retryable):
    """The change needs members that are not connected."""


class OutcomeUnknown(ApplyError):
    """The member did not see the result in time, so the request may still be applied."""


class RequestTimedOut(OutcomeUnknown):
    pass


class StoppedWaiting(OutcomeUnknown):
    """The member shut down before it applied the request."""


class LeaderFailed(RequestTimedOut):
    """The request went to a leader that then failed, and is not in the new leader's log."""
