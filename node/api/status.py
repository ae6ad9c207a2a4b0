"""The table of errors. For each error of a request, it holds the gRPC code and the text that the
client gets. The HTTP status follows from the code.

Clients compare the text, the code or the status, so all three are exactly those of etcd. If
releases of etcd differ, this table has the values of the newer releases. The JSON body of an error
has the fields of the old and of the new releases, for clients of both.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from esker.mvcc import errors as mvcc
from esker.node.api import errors as apply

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

REASONS = {
    200: "OK",
    301: "Moved Permanently",
    302: "Found",
    304: "Not Modified",
    400: "Bad Request",
    401: "Unauthorized",
    403: "Forbidden",
    404: "Not Found",
    405: "Method Not Allowed",
    421: "Misdirected Request",
    429: "Too Many Requests",
    499: "Client Closed Request",
    500: "Internal Server Error",
    501: "Not Implemented",
    503: "Service Unavailable",
    504: "Gateway Timeout",
}


class MalformedMessage(ValueError):
    """Raised when a body is not a valid message of the type that the method takes. The text
    names the reason.
    """


class LeaderNeeded(apply.NoLeader):
    """Raised when this member knows no leader, and the client has asked for an error in this
    case.
    """


class MessageTooLarge(Exception):
    """Raised when a request is larger than one message of the API may be."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"grpc: received message larger than max ({size} vs. {limit})")


class NotFound(Exception):
    """Raised when no method has the path of the request."""


class MethodNotAllowed(Exception):
    """Raised when a method of the API is not called with POST."""


ERROR_INFO = "type.googleapis.com/google.rpc.ErrorInfo"
DOMAIN = "esker"


class ErrorInfo(NamedTuple):
    """Facts about an error, for programs and people that need more than its text. They are sent as
    the standard message google.rpc.ErrorInfo. Clients of etcd ignore it.

    >>> ErrorInfo("DATABASE_SPACE_EXCEEDED", {"quota": "100"}).fields()["domain"]
    'esker'
    """

    reason: str
    metadata: Mapping[str, str]

    def fields(self) -> dict[str, object]:
        """Return the message as it is written in JSON."""
        return {
            "@type": ERROR_INFO,
            "reason": self.reason,
            "domain": DOMAIN,
            "metadata": self.metadata,
        }


class ErrorStatus(NamedTuple):
    """The answer to a request that has failed: a gRPC code and a text, and for some errors more
    facts.
    """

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
    """The transport refuses a request with a code and a text of its own."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.refusal = ErrorStatus(code, text)


_OWN_TEXT = ""
"""Stands for the text of the exception, `str(error)`. The client gets that text."""

_TEXTS: dict[int, dict[type[BaseException], str]] = {
    UNKNOWN: {
        # The source of etcd names other codes for the first two errors. But a running etcd sends
        # UNKNOWN, and clients know what they receive.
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
        mvcc.Compacted: "etcdserver: mvcc: required revision has been compacted",
        mvcc.FutureRevision: "etcdserver: mvcc: required revision is a future revision",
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
"""The answer to each error. If its text is empty, the client gets the text of the error."""


def refusal(error: BaseException) -> ErrorStatus:
    """Return the answer to a request that has ended with `error`.

    If neither the error nor a base class of it is in the table, this program has a bug. The error
    is then logged, and the client gets the code Internal.
    """
    if isinstance(error, RequestFailed):
        return error.refusal
    for cls in type(error).__mro__:
        found = STATUSES.get(cls)
        if found is not None:
            return found if found.text else ErrorStatus(found.code, _text(error))
    log.error("a request met an unexpected error", exc_info=error)
    return ErrorStatus(INTERNAL, "etcdserver: internal error")


def opaque_status(error: BaseException) -> ErrorStatus:
    """Return the answer to a request about locks or elections that has ended with `error`.

    etcd serves these requests through a client of its own. This client keeps the text of each error
    but turns its code into Unknown. So this function does the same.
    """
    if isinstance(error, apply.ClaimFailed):
        return ErrorStatus(UNKNOWN, str(error))
    found = refusal(error)
    # In etcd, the JSON gateway finds these errors itself, before it forwards the request over gRPC.
    # So they keep their code.
    if isinstance(error, MalformedMessage | MessageTooLarge | LeaderNeeded | RequestFailed):
        return found
    return found._replace(code=UNKNOWN)


def _text(error: BaseException) -> str:
    text = str(error) or type(error).__name__
    if isinstance(error, apply.ApplyError) and not text.startswith("etcdserver: "):
        return "etcdserver: " + text
    return text
