"""Generates docs/errors.md: `python -m tests.docs.error_page`."""

from __future__ import annotations

from collections.abc import Iterator

from esker.protocol import errors as apply
from esker.protocol.status import (
    CODE_NAMES,
    STATUSES,
    MalformedMessage,
    MessageTooLarge,
    MethodNotAllowed,
    NotFound,
)

_PAGE = """\
# Errors

<!-- `python -m tests.docs.error_page` prints this page. -->

Error messages and codes are the same as etcd's. gRPC clients get the code, and HTTP/JSON clients
also get the HTTP status. The errors are grouped by whether it is safe to retry.

<!-- cluster: 1 -->

```console
$ eskerctl get color --rev 9
Error: etcdserver: mvcc: required revision is a future revision
$ curl -s http://127.0.0.1:2379/v3/kv/range -w '\\nstatus %{http_code}' \\
    -d '{"key": "Y29sb3I=", "revision": 9}'
{"error":"...","message":"etcdserver: mvcc: required revision is a future revision","code":11}
status 400
```

`code` is the gRPC status code; 11 is OutOfRange."""

_TRANSPORT_ERRORS = (MalformedMessage, MessageTooLarge, NotFound, MethodNotAllowed)

_SECTIONS = (
    (
        "Fix the request",
        "Nothing changed, and retrying the same request will fail again.",
        (apply.RequestError, apply.Compacted, apply.FutureRevision, *_TRANSPORT_ERRORS),
    ),
    (
        "Retry later",
        "Nothing changed, so it is safe to retry.",
        (apply.Retryable,),
    ),
    (
        "The outcome is unknown",
        "The member did not see the result in time, and the request may still be applied. Read the"
        " key before you retry a write that is not idempotent.",
        (apply.OutcomeUnknown, TimeoutError),
    ),
)

_LOOK_UP = "Check the name or ID with the matching `list` command."
_NAME_TAKEN = "Choose another name, or modify the existing entry."

ADVICE: dict[type[BaseException], str] = {
    apply.NotEnoughStarted: "Start the other members first: `eskerctl endpoint health --cluster`.",
    apply.TooManyRequests: "Back off, and send fewer concurrent requests: [limits](limits.md).",
    apply.NoPasswordUser: "Log in with a certificate, or give the user a password.",
    apply.VerifyOnly: "Log in on another member, or add `priv-key=` to `--auth-token`.",
    apply.TransferTimedOut: "The leader is unchanged. Check the target member, then retry.",
    apply.CopyFailed: "Free up disk space on the member, or download over a faster link.",
    apply.AnalysisFailed: "See the message. `eskerctl space` can also analyze a snapshot.",
    MalformedMessage: "The message names the field. In JSON, keys and values are base64.",
    apply.RequestError: "See the message.",
    apply.KeyNotProvided: "Specify a key. To read all keys, use `eskerctl get '' --prefix`.",
    apply.KeyNotFound: "`--ignore-value` and `--ignore-lease` require an existing key.",
    apply.ValueProvided: "Pass either a value or `--ignore-value`, not both.",
    apply.LeaseProvided: "Pass either a lease or `--ignore-lease`, not both.",
    apply.TooManyOps: "Split the transaction, or raise `--max-txn-ops`.",
    apply.DuplicateKey: "Write each key at most once per transaction.",
    apply.InvalidSortOption: "Use a valid sort order and sort target.",
    apply.RequestTooLarge: "Split the request, or raise `--max-request-bytes`.",
    apply.MemberUrlsInvalid: "Use URLs such as `http://10.0.0.4:2380`.",
    apply.UserEmpty: "Authentication is on. Log in with `eskerctl --user NAME:PASSWORD`.",
    apply.RoleEmpty: "Specify a role name.",
    apply.AuthFailed: "Check both the user name and the password.",
    apply.PermissionMissing: "Specify the permission to grant.",
    apply.InvalidAuthManagement: "The root user and role cannot be removed while authentication"
    " is on. A permission needs a non-empty key range.",
    apply.AuthOldRevision: "Users or roles just changed. Retry; with a JWT, log in again first.",
    apply.DowngradeVersionFormat: "Write the version as `3.5.0`.",
    apply.DowngradeVersionInvalid: "Specify the previous minor release.",
    TimeoutError: "Raise the timeout, and check the cluster's health.",
    NotFound: "Check the path. API paths start with `/v3/`.",
    apply.LeaseNotFound: "The lease expired or was revoked. Grant a new one and rewrite its keys.",
    apply.MemberNotFound: _LOOK_UP,
    apply.PermissionDenied: "Grant the permission to one of the user's roles: `eskerctl role"
    " grant-permission`.",
    MessageTooLarge: "Split the request, or raise `--max-request-bytes`.",
    apply.NoSpace: "`eskerctl space recover` makes the cluster writable: [space](space.md).",
    apply.LeaseExists: "Choose another ID, or let the member choose one.",
    apply.MemberExists: "The member is already in the cluster.",
    apply.PeerUrlExists: "Another member has this URL: `eskerctl member list`.",
    apply.NotLearner: "The member is already a voter.",
    apply.LearnerNotReady: "Wait for the learner to catch up, then retry.",
    apply.TooManyLearners: "Promote or remove the existing learner, or raise `--max-learners`.",
    apply.UserExists: _NAME_TAKEN,
    apply.UserNotFound: _LOOK_UP,
    apply.RoleExists: _NAME_TAKEN,
    apply.RoleNotFound: _LOOK_UP,
    apply.RootUserMissing: "Add the root user first: [users](tls.md#users-and-roles).",
    apply.RootRoleMissing: "Run `eskerctl user grant-role root root`.",
    apply.RoleNotGranted: "The user does not have the role: `eskerctl user get NAME`.",
    apply.PermissionNotGranted: "Specify the exact range that `eskerctl role get NAME` shows.",
    apply.AuthNotEnabled: "Enable authentication first, or send no password.",
    apply.DowngradeInProgress: "Cancel the running downgrade first.",
    apply.NoDowngrade: "There is nothing to cancel.",
    apply.BadLeaderTransferee: "Choose a connected voting member.",
    apply.NotLeader: "Send the request to the leader: `eskerctl endpoint status --cluster`.",
    apply.UnsupportedForLearner: "Use another member. A learner serves only serializable reads.",
    apply.Compacted: "Read the current state, then watch from its revision.",
    apply.FutureRevision: "The revision does not exist yet. Check whether it came from"
    " another cluster.",
    apply.LeaseTtlTooLarge: "Use a TTL of at most 9,000,000,000 seconds.",
    MethodNotAllowed: "Use POST.",
    apply.Retryable: "See the message.",
    apply.OutcomeUnknown: "See the message.",
    apply.Unhealthy: "Start the members that are down: `eskerctl endpoint health --cluster`.",
    apply.NoLeader: "Wait for the election. If this persists, the cluster has lost quorum.",
    apply.LeaderChanged: "Retry.",
    apply.Stopped: "Use another member.",
    apply.StoppedWaiting: "Use another member.",
    apply.RequestTimedOut: "Check the cluster's health and its disk latency.",
    apply.LeaderFailed: "A new leader has been elected, so there is no need to wait.",
    apply.PrefixQuotaExceeded: (
        "If the details name a prefix, only [that is full](space.md#quotas-for-prefixes)."
    ),
    apply.Corrupt: (
        "`eskerctl alarm list` names the member. [Replace it](members.md#replace-a-members-data)."
    ),
    apply.InvalidAuthToken: "The token has expired. Log in again.",
}
"""What a client or an operator can do about each error."""

_VARYING: dict[type[BaseException], str] = {
    MalformedMessage: "a description of the malformed input",
    MessageTooLarge: "`grpc: received message larger than max (...)`",
    apply.RequestError: "any other message",
    apply.CopyFailed: "a description of why the snapshot failed",
    apply.AnalysisFailed: "a description of why the analysis failed",
    apply.Retryable: "any other message",
    apply.OutcomeUnknown: "any other message",
}
"""Descriptions of the errors whose message depends on the request."""


def page() -> str:
    """Return the page in Markdown."""
    lines = [_PAGE]
    for title, text, bases in _SECTIONS:
        lines += ["", f"## {title}", "", text, ""]
        lines += ["| error | gRPC code | HTTP status | what to do |", "| --- | --- | --- | --- |"]
        lines += sorted(_rows(bases))
    return "\n".join(lines)


def _rows(bases: tuple[type[BaseException], ...]) -> Iterator[str]:
    for error, status in STATUSES.items():
        if issubclass(error, bases):
            text = f"`{status.text}`" if status.text else _VARYING[error]
            yield f"| {text} | {CODE_NAMES[status.code]} | {status.status} | {ADVICE[error]} |"


if __name__ == "__main__":
    print(page())
