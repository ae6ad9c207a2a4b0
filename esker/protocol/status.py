"""Maps each error to its gRPC code and message. The HTTP status follows from the code.

Clients match on all three, so they are exactly etcd's. Where etcd releases differ, the table
follows the newer ones. JSON error bodies have the fields of both old and new releases.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

import msgspec

from esker.protocol import errors as apply

log = logging.getLogger("esker.api")

OK, CANCELED, UNKNOWN, INVALID_ARGUMENT, DEADLINE_EXCEEDED, NOT_FOUND = range(6)
PERMISSION_DENIED, RESOURCE_EXHAUSTED, FAILED_PRECONDITION = 7, 8, 9
OUT_OF_RANGE, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, DATA_LOSS, UNAUTHENTICATED = range(11, 17)

_CODES = {
    OK: ("OK", 200),
    CANCELED: ("Canceled", 499),
    UNKNOWN: ("Unknown", 500),
    INVALID_ARGUMENT: ("InvalidArgument", 400),
    DEADLINE_EXCEEDED: ("DeadlineExceeded", 504),
    NOT_FOUND: ("NotFound", 404),
    PERMISSION_DENIED: ("PermissionDenied", 403),
    RESOURCE_EXHAUSTED: ("ResourceExhausted", 429),
    FAILED_PRECONDITION: ("FailedPrecondition", 400),
    OUT_OF_RANGE: ("OutOfRange", 400),
    UNIMPLEMENTED: ("Unimplemented", 501),
    INTERNAL: ("Internal", 500),
    UNAVAILABLE: ("Unavailable", 503),
    DATA_LOSS: ("DataLoss", 500),
    UNAUTHENTICATED: ("Unauthenticated", 401),
}
CODE_NAMES = {code: name for code, (name, _) in _CODES.items()}
HTTP_STATUS = {code: status for code, (_, status) in _CODES.items()}

CONNECTION_LIMIT = "too many client connections"
"""How `connection_limit` starts. It is sent before any RPC, so it has no code of its own."""

REASONS = {each.value: each.phrase for each in HTTPStatus} | {499: "Client Closed Request"}


class MalformedMessage(ValueError):
    """The body is not a valid request for this method. The message says why."""


class LeaderNeeded(apply.NoLeader):
    """The client requires a leader (`hasleader`), and this member has none."""


class MessageTooLarge(Exception):
    """The request exceeds the maximum message size."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"grpc: received message larger than max ({size} vs. {limit})")


class NotFound(Exception):
    """No method has the requested path."""


class MethodNotAllowed(Exception):
    """An API method was called with an HTTP method other than POST."""


ERROR_INFO = "type.googleapis.com/google.rpc.ErrorInfo"
DOMAIN = "esker"


class ErrorInfo(NamedTuple):
    """Structured details of an error, sent as a google.rpc.ErrorInfo. etcd clients ignore it.

    >>> ErrorInfo("DATABASE_SPACE_EXCEEDED", {"quota": "100"}).fields()["domain"]
    'esker'
    """

    reason: str
    metadata: Mapping[str, str]

    def fields(self) -> dict[str, object]:
        """Return the JSON representation."""
        return {
            "@type": ERROR_INFO,
            "reason": self.reason,
            "domain": DOMAIN,
            "metadata": self.metadata,
        }


class ErrorStatus(NamedTuple):
    """The status of a failed request: a gRPC code, a message, and optional details."""

    code: int
    text: str
    info: ErrorInfo | None = None

    @property
    def status(self) -> int:
        return HTTP_STATUS[self.code]

    def body(self) -> bytes:
        error: dict[str, object] = {"error": self.text, "message": self.text, "code": self.code}
        if self.info is not None:
            error["details"] = [self.info.fields()]
        return msgspec.json.encode(error)

    def chunk(self) -> bytes:
        """Return the error as the last message of a stream."""
        error = {
            "code": self.code,
            "grpc_code": self.code,
            "http_code": self.status,
            "message": self.text,
            "http_status": REASONS[self.status],
        }
        return msgspec.json.encode({"error": error}) + b"\n"


class RequestFailed(Exception):
    """The transport rejects a request with its own code and message."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.status = ErrorStatus(code, text)


_OWN_TEXT = ""
"""Means that the client gets `str(error)` as the message."""

_TEXTS: dict[int, dict[type[BaseException], str]] = {
    UNKNOWN: {
        # etcd's source lists other codes for the first two errors, but a running etcd sends
        # UNKNOWN, so that is what clients expect.
        apply.NotEnoughStarted: (
            "etcdserver: re-configuration failed due to not enough started members"
        ),
        apply.TooManyRequests: "etcdserver: too many requests",
        apply.NoPasswordUser: (
            "auth: authentication failed, password was given for no password user"
        ),
        apply.VerifyOnly: "auth: token signing attempted with verify-only key",
        apply.TransferTimedOut: "etcdserver: request timed out, leader transfer took too long",
        apply.CopyFailed: _OWN_TEXT,
        apply.AnalysisFailed: _OWN_TEXT,
    },
    INVALID_ARGUMENT: {
        MalformedMessage: _OWN_TEXT,
        apply.RequestError: _OWN_TEXT,
        apply.KeyNotProvided: "etcdserver: key is not provided",
        apply.KeyNotFound: "etcdserver: key not found",
        apply.ValueProvided: "etcdserver: value is provided",
        apply.LeaseProvided: "etcdserver: lease is provided",
        apply.TooManyOps: "etcdserver: too many operations in txn request",
        apply.DuplicateKey: "etcdserver: duplicate key given in txn request",
        apply.InvalidSortOption: "etcdserver: invalid sort option",
        apply.RequestTooLarge: "etcdserver: request is too large",
        apply.MemberUrlsInvalid: "etcdserver: given member URLs are invalid",
        apply.UserEmpty: "etcdserver: user name is empty",
        apply.RoleEmpty: "etcdserver: role name is empty",
        apply.AuthFailed: "etcdserver: authentication failed, invalid user ID or password",
        apply.PermissionMissing: "etcdserver: permission not given",
        apply.InvalidAuthManagement: "etcdserver: invalid auth management",
        apply.AuthOldRevision: "etcdserver: revision of auth store is old",
        apply.DowngradeVersionFormat: "etcdserver: wrong downgrade target version format",
        apply.DowngradeVersionInvalid: "etcdserver: invalid downgrade target version",
    },
    DEADLINE_EXCEEDED: {TimeoutError: "context deadline exceeded"},
    NOT_FOUND: {
        NotFound: "Not Found",
        apply.LeaseNotFound: "etcdserver: requested lease not found",
        apply.MemberNotFound: "etcdserver: member not found",
    },
    PERMISSION_DENIED: {apply.PermissionDenied: "etcdserver: permission denied"},
    RESOURCE_EXHAUSTED: {
        MessageTooLarge: _OWN_TEXT,
        apply.NoSpace: "etcdserver: mvcc: database space exceeded",
        apply.PrefixQuotaExceeded: "etcdserver: mvcc: database space exceeded",
    },
    FAILED_PRECONDITION: {
        apply.LeaseExists: "etcdserver: lease already exists",
        apply.MemberExists: "etcdserver: member ID already exist",
        apply.PeerUrlExists: "etcdserver: Peer URLs already exists",
        apply.NotLearner: "etcdserver: can only promote a learner member",
        apply.LearnerNotReady: (
            "etcdserver: can only promote a learner member which is in sync with leader"
        ),
        apply.TooManyLearners: "etcdserver: too many learner members in cluster",
        apply.UserExists: "etcdserver: user name already exists",
        apply.UserNotFound: "etcdserver: user name not found",
        apply.RoleExists: "etcdserver: role name already exists",
        apply.RoleNotFound: "etcdserver: role name not found",
        apply.RootUserMissing: "etcdserver: root user does not exist",
        apply.RootRoleMissing: "etcdserver: root user does not have root role",
        apply.RoleNotGranted: "etcdserver: role is not granted to the user",
        apply.PermissionNotGranted: "etcdserver: permission is not granted to the role",
        apply.AuthNotEnabled: "etcdserver: authentication is not enabled",
        apply.DowngradeInProgress: "etcdserver: cluster has a downgrade job in progress",
        apply.NoDowngrade: "etcdserver: no inflight downgrade job",
        apply.BadLeaderTransferee: "etcdserver: bad leader transferee",
        apply.NotLeader: "etcdserver: not leader",
        apply.UnsupportedForLearner: "etcdserver: rpc not supported for learner",
    },
    OUT_OF_RANGE: {
        apply.Compacted: "etcdserver: mvcc: required revision has been compacted",
        apply.FutureRevision: "etcdserver: mvcc: required revision is a future revision",
        apply.LeaseTtlTooLarge: "etcdserver: too large lease TTL",
    },
    UNIMPLEMENTED: {MethodNotAllowed: "Method Not Allowed"},
    UNAVAILABLE: {
        apply.Retryable: _OWN_TEXT,
        apply.OutcomeUnknown: _OWN_TEXT,
        apply.Unhealthy: "etcdserver: unhealthy cluster",
        apply.NoLeader: "etcdserver: no leader",
        apply.LeaderChanged: "etcdserver: leader changed",
        apply.Stopped: "etcdserver: server stopped",
        apply.StoppedWaiting: "etcdserver: server stopped",
        apply.RequestTimedOut: "etcdserver: request timed out",
        apply.LeaderFailed: (
            "etcdserver: request timed out, possibly due to previous leader failure"
        ),
    },
    DATA_LOSS: {apply.Corrupt: "etcdserver: corrupt cluster"},
    UNAUTHENTICATED: {apply.InvalidAuthToken: "etcdserver: invalid auth token"},
}
STATUSES = {
    error: ErrorStatus(code, text)
    for code, texts in _TEXTS.items()
    for error, text in texts.items()
}
"""The status of each error. An empty message is replaced by the exception's own."""


def status_of(error: BaseException) -> ErrorStatus:
    """Return the status of a request that failed with `error`.

    An error that is not in the table, even through a base class, is a bug. It is logged, and the
    client gets Internal.
    """
    if isinstance(error, RequestFailed):
        return error.status
    if isinstance(error, apply.PrefixQuotaExceeded):
        return STATUSES[type(error)]._replace(info=_prefix_info(error))
    for cls in type(error).__mro__:
        found = STATUSES.get(cls)
        if found is not None:
            return found if found.text else ErrorStatus(found.code, _text(error))
    log.error("request failed with an unexpected error", exc_info=error)
    return ErrorStatus(INTERNAL, "etcdserver: internal error")


def opaque_status(error: BaseException) -> ErrorStatus:
    """Return the status of a lock or election request that failed with `error`.

    etcd serves these through an internal client, which keeps the message but turns the code into
    Unknown.
    """
    if isinstance(error, apply.ClaimFailed):
        return ErrorStatus(UNKNOWN, str(error))
    found = status_of(error)
    # These keep their code, because etcd detects them before it calls the internal client.
    if isinstance(error, MalformedMessage | MessageTooLarge | LeaderNeeded | RequestFailed):
        return found
    return found._replace(code=UNKNOWN)


def _prefix_info(error: apply.PrefixQuotaExceeded) -> ErrorInfo:
    metadata = {
        "prefix": error.prefix.decode(),
        f"max_{error.unit}": str(error.limit),
        f"used_{error.unit}": str(error.used),
    }
    return ErrorInfo("PREFIX_QUOTA_EXCEEDED", metadata)


def _text(error: BaseException) -> str:
    text = str(error) or type(error).__name__
    if isinstance(error, apply.ApplyError) and not text.startswith("etcdserver: "):
        return "etcdserver: " + text
    return text


def connection_limit(limit: int) -> str:
    """Return the reason that a member gives for refusing a connection."""
    return (
        f"{CONNECTION_LIMIT}: the member's limit on open files allows {limit};"
        " raise `ulimit -Hn` or LimitNOFILE="
    )
