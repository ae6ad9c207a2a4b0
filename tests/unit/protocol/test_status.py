"""The errors that clients get, with etcd's code, HTTP status and message."""

from __future__ import annotations

import inspect
import json
import logging
from pathlib import Path

import pytest

from esker.mvcc.errors import Compacted
from esker.protocol import errors as apply_errors
from esker.protocol import status as errors
from esker.protocol.status import STATUSES, ErrorStatus, opaque_status, status_of
from tests.docs.error_page import ADVICE, page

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


DOCS = Path(__file__).parents[3] / "docs"


def test_each_error_has_advice() -> None:
    assert ADVICE.keys() == STATUSES.keys()
    assert sum(row.startswith(("| `", "| a")) for row in page().splitlines()) == len(STATUSES)


def test_the_page_is_up_to_date() -> None:
    """The page pins each message, code and HTTP status. They are etcd's, and clients match on them.

    To regenerate it: `python -m tests.docs.error_page > docs/errors.md`.
    """
    assert (DOCS / "errors.md").read_text() == page() + "\n"
