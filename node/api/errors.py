"""The errors that a client can get for its request. The base class says whether the client may try
again:

RequestError      the client must change its request; nothing has changed
Retryable            the client may try again later; nothing has changed
OutcomeUnknown    the request may still be applied

`node/api/status.py` has the code and the text of each error.
"""

from __future__ import annotations


class ApplyError(Exception):
    """The base class of all these errors."""


class RequestError(ApplyError):
    """The base class of errors after which the client must change its request. Nothing has
    changed.
    """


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
    """Raised when a field has a value that is not allowed. The text names the field."""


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
    """Raised when the member to promote is not a learner."""


class LearnerNotReady(RequestError):
    """Raised when the learner to promote has not started, or does not have enough of the
    leader's log yet.
    """


class TooManyLearners(RequestError):
    pass


class NotEnoughStarted(RequestError):
    """Raised when too few members would be started for a majority after the change."""


class UserEmpty(RequestError):
    """Raised for a user without a name. Also raised for a request without a token while
    authentication is on.
    """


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
    """Raised when authentication cannot be enabled, because there is no user root."""


class RootRoleMissing(RequestError):
    """Raised when authentication cannot be enabled, because the user root does not have the role
    root.
    """


class AuthFailed(RequestError):
    """Raised when the password is wrong or the user does not exist. The error does not say which
    of the two.
    """


class NoPasswordUser(RequestError):
    """Raised when a user without a password tries to log in with a password."""


class PermissionMissing(RequestError):
    """Raised when a request to grant a permission contains no permission."""


class PermissionDenied(RequestError):
    pass


class RoleNotGranted(RequestError):
    """Raised when a role cannot be revoked, because the user does not have it."""


class PermissionNotGranted(RequestError):
    """Raised when a permission cannot be revoked, because the role has none for exactly this
    range.
    """


class AuthNotEnabled(RequestError):
    pass


class InvalidAuthToken(RequestError):
    """Raised when the token is unknown or has expired."""


class InvalidAuthManagement(RequestError):
    """Raised when no user could administer the cluster after the change. Also raised for a
    permission with an empty range of keys.
    """


class AuthOldRevision(RequestError):
    """Raised when users or roles have changed since the user was identified. The client may send
    the same request again, although this is a RequestError. If its token is a signed token, it must
    log in first.
    """


class ClaimFailed(RequestError):
    """Raised when a call of the lock or election service has failed. The text gives the reason."""


class DowngradeVersionFormat(RequestError):
    """Raised when the target of a downgrade is not the number of a release."""


class DowngradeVersionInvalid(RequestError):
    """Raised when the target of a downgrade is not one minor release below the cluster's
    version.
    """


class DowngradeInProgress(RequestError):
    pass


class NoDowngrade(RequestError):
    """Raised when there is no downgrade to cancel."""


class BadLeaderTransferee(RequestError):
    pass


class NotLeader(RequestError):
    pass


class UnsupportedForLearner(RequestError):
    """Raised when a learner gets a request other than a serializable read or a request for its
    status.
    """


class Retryable(ApplyError):
    """The base class of errors after which the client may try again later. Nothing has changed."""


class NoSpace(Retryable):
    """Raised while a NOSPACE alarm is raised, or when the request could make the file larger
    than the quota.
    """


class Corrupt(Retryable):
    """Raised while a CORRUPT alarm is raised."""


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
    """Raised when a copy of the database could not be made, usually because the disk is full.
    The text gives the reason.
    """


class MemberUnreachable(Retryable):
    """Raised when another member was asked on behalf of a client and has not answered. The text
    gives the reason.
    """


class AnalysisFailed(Retryable):
    """Raised when the database could not be analysed. The text gives the reason."""


class VerifyOnly(Retryable):
    """Raised when this member has no key for signing tokens. Another member may have one."""


class Unhealthy(Retryable):
    """Raised when the change needs members that are not connected."""


class OutcomeUnknown(ApplyError):
    """The base class of errors after which the request may still be applied. The member did not
    see its result in time.
    """


class RequestTimedOut(OutcomeUnknown):
    pass


class StoppedWaiting(OutcomeUnknown):
    """Raised when the member stops before it has applied the request."""


class LeaderFailed(RequestTimedOut):
    """Raised when the request was forwarded to a leader that then failed, and the next leader
    does not have it in its log.
    """
