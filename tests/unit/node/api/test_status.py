"""The errors that clients get, with etcd's code, HTTP status and message."""

from __future__ import annotations

import inspect
import json
import logging

import pytest

from esker.mvcc import errors as mvcc_errors
from esker.mvcc.errors import Compacted, FutureRevision
from esker.node.api import errors as apply_errors
from esker.node.api import status as errors
from esker.node.api.status import ErrorStatus, opaque_status, status_of

ETCD = [
    (apply_errors.KeyNotProvided(), 3, 400, "etcdserver: key is not provided"),
    (apply_errors.KeyNotFound(), 3, 400, "etcdserver: key not found"),
    (apply_errors.ValueProvided(), 3, 400, "etcdserver: value is provided"),
    (apply_errors.LeaseProvided(), 3, 400, "etcdserver: lease is provided"),
    (apply_errors.TooManyOps(), 3, 400, "etcdserver: too many operations in txn request"),
    (apply_errors.DuplicateKey(), 3, 400, "etcdserver: duplicate key given in txn request"),
    (apply_errors.InvalidSortOption(), 3, 400, "etcdserver: invalid sort option"),
    (apply_errors.RequestTooLarge(), 3, 400, "etcdserver: request is too large"),
    (apply_errors.LeaseNotFound(), 5, 404, "etcdserver: requested lease not found"),
    (apply_errors.LeaseExists(), 9, 400, "etcdserver: lease already exists"),
    (apply_errors.LeaseTtlTooLarge(), 11, 400, "etcdserver: too large lease TTL"),
    (apply_errors.MemberNotFound(), 5, 404, "etcdserver: member not found"),
    (apply_errors.PeerUrlExists(), 9, 400, "etcdserver: Peer URLs already exists"),
    (apply_errors.MemberUrlsInvalid(), 3, 400, "etcdserver: given member URLs are invalid"),
    (apply_errors.NotLearner(), 9, 400, "etcdserver: can only promote a learner member"),
    (
        apply_errors.LearnerNotReady(),
        9,
        400,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
    (
        apply_errors.TooManyLearners(),
        9,
        400,
        "etcdserver: too many learner members in cluster",
    ),
    (
        apply_errors.NotEnoughStarted(),
        2,
        500,
        "etcdserver: re-configuration failed due to not enough started members",
    ),
    (apply_errors.Unhealthy(), 14, 503, "etcdserver: unhealthy cluster"),
    (apply_errors.BadLeaderTransferee(), 9, 400, "etcdserver: bad leader transferee"),
    (apply_errors.NotLeader(), 9, 400, "etcdserver: not leader"),
    (apply_errors.UnsupportedForLearner(), 9, 400, "etcdserver: rpc not supported for learner"),
    (apply_errors.NoSpace(), 8, 429, "etcdserver: mvcc: database space exceeded"),
    (apply_errors.Corrupt(), 15, 500, "etcdserver: corrupt cluster"),
    (apply_errors.NoLeader(), 14, 503, "etcdserver: no leader"),
    (apply_errors.LeaderChanged(), 14, 503, "etcdserver: leader changed"),
    (apply_errors.TooManyRequests(), 2, 500, "etcdserver: too many requests"),
    (apply_errors.Stopped(), 14, 503, "etcdserver: server stopped"),
    (apply_errors.StoppedWaiting(), 14, 503, "etcdserver: server stopped"),
    (apply_errors.RequestTimedOut(), 14, 503, "etcdserver: request timed out"),
    (
        apply_errors.LeaderFailed(),
        14,
        503,
        "etcdserver: request timed out, possibly due to previous leader failure",
    ),
    (apply_errors.MemberExists(), 9, 400, "etcdserver: member ID already exist"),
    (apply_errors.UserEmpty(), 3, 400, "etcdserver: user name is empty"),
    (apply_errors.UserExists(), 9, 400, "etcdserver: user name already exists"),
    (apply_errors.UserNotFound(), 9, 400, "etcdserver: user name not found"),
    (apply_errors.RoleEmpty(), 3, 400, "etcdserver: role name is empty"),
    (apply_errors.RoleExists(), 9, 400, "etcdserver: role name already exists"),
    (apply_errors.RoleNotFound(), 9, 400, "etcdserver: role name not found"),
    (apply_errors.RootUserMissing(), 9, 400, "etcdserver: root user does not exist"),
    (apply_errors.RootRoleMissing(), 9, 400, "etcdserver: root user does not have root role"),
    (
        apply_errors.AuthFailed(),
        3,
        400,
        "etcdserver: authentication failed, invalid user ID or password",
    ),
    (
        apply_errors.NoPasswordUser(),
        2,
        500,
        "auth: authentication failed, password was given for no password user",
    ),
    (apply_errors.PermissionMissing(), 3, 400, "etcdserver: permission not given"),
    (apply_errors.PermissionDenied(), 7, 403, "etcdserver: permission denied"),
    (apply_errors.RoleNotGranted(), 9, 400, "etcdserver: role is not granted to the user"),
    (
        apply_errors.PermissionNotGranted(),
        9,
        400,
        "etcdserver: permission is not granted to the role",
    ),
    (apply_errors.AuthNotEnabled(), 9, 400, "etcdserver: authentication is not enabled"),
    (apply_errors.InvalidAuthToken(), 16, 401, "etcdserver: invalid auth token"),
    (apply_errors.InvalidAuthManagement(), 3, 400, "etcdserver: invalid auth management"),
    (apply_errors.AuthOldRevision(), 3, 400, "etcdserver: revision of auth store is old"),
    (
        apply_errors.TransferTimedOut(),
        2,
        500,
        "etcdserver: request timed out, leader transfer took too long",
    ),
    (apply_errors.VerifyOnly(), 2, 500, "auth: token signing attempted with verify-only key"),
    (
        apply_errors.DowngradeVersionFormat(),
        3,
        400,
        "etcdserver: wrong downgrade target version format",
    ),
    (
        apply_errors.DowngradeVersionInvalid(),
        3,
        400,
        "etcdserver: invalid downgrade target version",
    ),
    (
        apply_errors.DowngradeInProgress(),
        9,
        400,
        "etcdserver: cluster has a downgrade job in progress",
    ),
    (apply_errors.NoDowngrade(), 9, 400, "etcdserver: no inflight downgrade job"),
    (Compacted(1, 2), 11, 400, "etcdserver: mvcc: required revision has been compacted"),
    (FutureRevision(3, 2), 11, 400, "etcdserver: mvcc: required revision is a future revision"),
    (
        errors.MessageTooLarge(2097160, 2097152),
        8,
        429,
        "grpc: received message larger than max (2097160 vs. 2097152)",
    ),
    (errors.MalformedMessage("expected an object"), 3, 400, "expected an object"),
    (errors.NotFound(), 5, 404, "Not Found"),
    (errors.MethodNotAllowed(), 12, 501, "Method Not Allowed"),
    (TimeoutError(), 4, 504, "context deadline exceeded"),
]


@pytest.mark.parametrize(
    ("error", "code", "status", "text"), ETCD, ids=[type(row[0]).__name__ for row in ETCD]
)
def test_status_matches_etcd(error: Exception, code: int, status: int, text: str) -> None:
    actual = status_of(error)
    assert (actual.code, actual.status, actual.text) == (code, status, text)
    assert json.loads(actual.body()) == {"error": text, "message": text, "code": code}


def test_every_error_is_in_the_table_above() -> None:
    classes = {
        cls
        for cls in [*vars(apply_errors).values(), *vars(mvcc_errors).values()]
        if inspect.isclass(cls) and issubclass(cls, apply_errors.ApplyError | mvcc_errors.MvccError)
    }
    missing = {cls.__name__ for cls in classes - {type(row[0]) for row in ETCD}}
    bases = {"ApplyError", "RequestError", "Retryable", "OutcomeUnknown", "MvccError"}
    with_own_text = {
        "InvalidArgument",
        "ClaimFailed",
        "PrefixQuotaExceeded",
        "MemberUnreachable",
        "CopyFailed",
        "AnalysisFailed",
    }
    end_the_member = {"CorruptionError", "NewerFormat", "BackendFailed", "SnapshotExpired"}
    assert missing == bases | with_own_text | end_the_member


PREFIX_FULL = apply_errors.PrefixQuotaExceeded(b"/a/", "keys", 10, 9)


def test_a_full_prefix_looks_like_a_full_database_except_for_the_details() -> None:
    status = status_of(PREFIX_FULL)
    assert status._replace(info=None) == status_of(apply_errors.NoSpace())
    metadata = {"prefix": "/a/", "max_keys": "10", "used_keys": "9"}
    assert status.info == ("PREFIX_QUOTA_EXCEEDED", metadata)


def test_every_request_error_has_a_status(caplog: pytest.LogCaptureFixture) -> None:
    kinds = (apply_errors.RequestError, apply_errors.Retryable, apply_errors.OutcomeUnknown)
    for cls in vars(apply_errors).values():
        if inspect.isclass(cls) and issubclass(cls, kinds):
            actual = status_of(PREFIX_FULL if cls is type(PREFIX_FULL) else cls("why"))
            assert actual.code != errors.INTERNAL
            assert json.loads(actual.chunk())["error"]["http_status"]
    assert not caplog.records


def test_an_error_with_its_own_message() -> None:
    assert status_of(apply_errors.InvalidArgument("unknown alarm action 9")) == ErrorStatus(
        3,
        "etcdserver: unknown alarm action 9",
    )


def test_an_error_missing_from_the_table_has_the_code_of_its_base_class() -> None:
    class Sleepy(apply_errors.Retryable):
        pass

    assert status_of(Sleepy("asleep")) == ErrorStatus(14, "etcdserver: asleep")


def test_an_unexpected_error_is_internal_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR, "esker.api"):
        actual = status_of(KeyError("secret"))
    assert (actual.code, actual.status) == (13, 500)
    assert "secret" not in actual.text
    assert caplog.records[0].exc_info is not None


def test_the_last_message_of_a_stream_has_the_fields_of_old_and_new_releases() -> None:
    chunk = status_of(Compacted(1, 2)).chunk()
    assert chunk.endswith(b"}}\n")
    error = json.loads(chunk)["error"]
    assert (error["code"], error["grpc_code"], error["http_code"]) == (11, 11, 400)
    assert error["http_status"] == "Bad Request"
    assert error["message"] == "etcdserver: mvcc: required revision has been compacted"


def test_locks_and_elections_keep_the_message_and_lose_the_code() -> None:
    text = "etcdserver: requested lease not found"
    assert opaque_status(apply_errors.LeaseNotFound()) == ErrorStatus(2, text)
    assert opaque_status(apply_errors.ClaimFailed("session is expired")) == ErrorStatus(
        2, "session is expired"
    )
    assert opaque_status(errors.MalformedMessage("no object")) == ErrorStatus(3, "no object")
