"""The page about all errors, docs/errors.md. `python -m esker.node.api.error_page` prints it."""

from __future__ import annotations

from collections.abc import Iterator

from esker.mvcc import errors as mvcc
from esker.node.api import errors as apply
from esker.node.api.status import (
    CODE_NAMES,
    STATUSES,
    MalformedMessage,
    MessageTooLarge,
    MethodNotAllowed,
    NotFound,
)

_PAGE = """\
# Errors

<!-- `python -m esker.node.api.error_page` prints this page. -->

The texts and codes are those of etcd. Clients for gRPC get the code, and clients for HTTP/JSON get
the status. The sections say whether the client may try again.

<!-- cluster: 1 -->

```console
$ eskerctl get color --rev 9
Error: etcdserver: mvcc: required revision is a future revision
$ curl -s http://127.0.0.1:2379/v3/kv/range -w '\\nstatus %{http_code}' \\
    -d '{"key": "Y29sb3I=", "revision": 9}'
{"error":"...","message":"etcdserver: mvcc: required revision is a future revision","code":11}
status 400
```

The number in `code` is that of gRPC: 11 is OutOfRange."""

_OF_THE_TRANSPORT = (MalformedMessage, MessageTooLarge, NotFound, MethodNotAllowed)

_SECTIONS = (
    (
        "The request must change",
        "Nothing has changed. The same request would get the same error.",
        (apply.RequestError, mvcc.MvccError, *_OF_THE_TRANSPORT),
    ),
    (
        "Not now",
        "Nothing has changed. The client may send the same request again later.",
        (apply.Retryable,),
    ),
    (
        "The outcome is unknown",
        "The member has not seen the result in time. The request may still be executed, so read"
        " the key before you repeat a write that must not happen twice.",
        (apply.OutcomeUnknown, TimeoutError),
    ),
)

_LOOK_UP = "Check the name or the id. `list` commands show the present ones."
_ANOTHER = "Choose another name, or change the present one."

ADVICE: dict[type[BaseException], str] = {
    apply.NotEnoughStarted: "Start the other members first: `eskerctl endpoint health --cluster`.",
    apply.TooManyRequests: "Send fewer requests at once. [limits.md](limits.md) has the numbers.",
    apply.NoPasswordUser: "Log in with a certificate, or give the user a password.",
    apply.VerifyOnly: "Log in at another member, or add `priv-key=` to `--auth-token`.",
    apply.TransferTimedOut: "The old leader still leads. Check the new one, and try again.",
    apply.CopyFailed: "Free space on the disk of the member.",
    apply.AnalysisFailed: "The text names the reason. `eskerctl space` can read the data, too.",
    MalformedMessage: "The text names the field. In JSON, keys and values are base64.",
    apply.RequestError: "The text names the reason.",
    apply.KeyNotProvided: "Give a key. To read all keys, use `eskerctl get '' --prefix`.",
    apply.KeyNotFound: "`--ignore-value` and `--ignore-lease` need a key that exists.",
    apply.ValueProvided: "Leave out the value, or `--ignore-value`.",
    apply.LeaseProvided: "Leave out the lease, or `--ignore-lease`.",
    apply.TooManyOps: "Split the transaction, or raise `--max-txn-ops`.",
    apply.DuplicateKey: "Write each key once in a transaction.",
    apply.InvalidSortOption: "Use an order and a target that the API has.",
    apply.RequestTooLarge: "Split the request, or raise `--max-request-bytes`.",
    apply.MemberUrlsInvalid: "Give URLs such as `http://10.0.0.4:2380`.",
    apply.UserEmpty: "Authentication is on: log in, with `eskerctl --user NAME:PASSWORD`.",
    apply.RoleEmpty: "Give the role a name.",
    apply.AuthFailed: "Check the name and the password. The error does not say which is wrong.",
    apply.PermissionMissing: "Name the permission to grant.",
    apply.InvalidAuthManagement: "The user root and the role root must stay while authentication"
    " is on. A permission needs a range that is not empty.",
    apply.AuthOldRevision: "Users or roles have just changed. Send the request again.",
    apply.DowngradeVersionFormat: "Write the version as `3.5.0`.",
    apply.DowngradeVersionInvalid: "Name the minor release before the present one.",
    TimeoutError: "Allow more time, and check the health of the cluster.",
    NotFound: "There is no such path. The API begins with `/v3/`.",
    apply.LeaseNotFound: "The lease has ended. Grant a new one, and write its keys again.",
    apply.MemberNotFound: _LOOK_UP,
    apply.PermissionDenied: "Grant the permission to a role of the user: `eskerctl role"
    " grant-permission`.",
    MessageTooLarge: "Split the request, or raise `--max-request-bytes`.",
    apply.NoSpace: "`eskerctl space recover` makes the cluster writable: [space.md](space.md).",
    apply.LeaseExists: "Choose another id, or let the member choose one.",
    apply.MemberExists: "The member is already in the cluster.",
    apply.PeerUrlExists: "Another member has this URL: `eskerctl member list`.",
    apply.NotLearner: "The member votes already.",
    apply.LearnerNotReady: "Wait until the learner has received the data, and try again.",
    apply.TooManyLearners: "Promote or remove the present learner, or raise `--max-learners`.",
    apply.UserExists: _ANOTHER,
    apply.UserNotFound: _LOOK_UP,
    apply.RoleExists: _ANOTHER,
    apply.RoleNotFound: _LOOK_UP,
    apply.RootUserMissing: "Add the user root first: [users.md](users.md).",
    apply.RootRoleMissing: "Run `eskerctl user grant-role root root`.",
    apply.RoleNotGranted: "The user does not have the role: `eskerctl user get NAME`.",
    apply.PermissionNotGranted: "Name exactly the range that `eskerctl role get NAME` shows.",
    apply.AuthNotEnabled: "Enable authentication first, or send no password.",
    apply.DowngradeInProgress: "Cancel the present downgrade first.",
    apply.NoDowngrade: "There is nothing to cancel.",
    apply.BadLeaderTransferee: "Name a voting member that is connected.",
    apply.NotLeader: "Send the request to the leader: `eskerctl endpoint status --cluster`.",
    apply.UnsupportedForLearner: "Use another member. A learner answers only serializable reads.",
    mvcc.Compacted: "Read the present state, and watch from its revision.",
    mvcc.FutureRevision: "The revision does not exist yet. Did the client talk to another"
    " cluster before?",
    apply.LeaseTtlTooLarge: "Choose at most 9,000,000,000 seconds.",
    MethodNotAllowed: "Send the request with POST.",
    apply.Retryable: "The text names the reason.",
    apply.OutcomeUnknown: "The text names the reason.",
    apply.Unhealthy: "Start the members that are away: `eskerctl endpoint health --cluster`.",
    apply.NoLeader: "Wait for the election. If it takes long, a majority is away.",
    apply.LeaderChanged: "Send the request again.",
    apply.Stopped: "Use another member.",
    apply.StoppedWaiting: "Use another member.",
    apply.RequestTimedOut: "Check the health of the cluster and the speed of its disks.",
    apply.LeaderFailed: "The leader has died. The next one is elected, so go on at once.",
    apply.Corrupt: "`eskerctl alarm list` names the member. Rebuild it: [backups.md](backups.md).",
    apply.InvalidAuthToken: "The token has expired. Log in again.",
}
"""The remedy for each error, for a client or an operator."""

_VARYING: dict[type[BaseException], str] = {
    MalformedMessage: "the name of the field that is wrong",
    MessageTooLarge: "`grpc: received message larger than max (...)`",
    apply.RequestError: "another text",
    apply.CopyFailed: "the reason why a snapshot could not be made",
    apply.AnalysisFailed: "the reason why the database could not be analysed",
    apply.Retryable: "another text",
    apply.OutcomeUnknown: "another text",
}
"""The errors whose text depends on the request."""


def page() -> str:
    """Return the page in Markdown."""
    lines = [_PAGE]
    for title, text, bases in _SECTIONS:
        lines += ["", f"## {title}", "", text, ""]
        lines += ["| error | code | status | remedy |", "| --- | --- | --- | --- |"]
        lines += sorted(_rows(bases))
    return "\n".join(lines)


def _rows(bases: tuple[type[BaseException], ...]) -> Iterator[str]:
    for error, answer in STATUSES.items():
        if issubclass(error, bases):
            text = f"`{answer.text}`" if answer.text else _VARYING[error]
            yield f"| {text} | {CODE_NAMES[answer.code]} | {answer.status} | {ADVICE[error]} |"


if __name__ == "__main__":
    print(page())
