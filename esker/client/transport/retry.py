"""The retry policy, which every call, stream and tool follows.

    the attempt ...                            a read             a write
    was rejected                               raises             raises
    did not reach a member, or had no effect   is retried         is retried
    was interrupted, or timed out              is retried         raises OutcomeUnknown
    failed in a way that we do not know        raises             raises OutcomeUnknown

A write that the caller declares `idempotent` is retried like a read. Each retry goes to the
endpoint that failed longest ago. Once all have failed, the client pauses between attempts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from esker.client.errors import (
    Error,
    InvalidToken,
    LoginRequired,
    OutcomeUnknown,
    Unavailable,
    Unreachable,
    UnsupportedForLearner,
)
from esker.client.runtime import seams
from esker.client.runtime.backoff import pauses
from esker.client.settings import Settings
from esker.client.transport.pool import Pool
from esker.protocol.messages import TxnRequest
from esker.protocol.rpcs import Rpc


def is_read(rpc: Rpc[Any, Any], request: object) -> bool:
    """Return whether it does not matter how often a request is executed."""
    if isinstance(request, TxnRequest):
        return all(
            op.request_range or (op.request_txn and is_read(rpc, op.request_txn))
            for op in (*request.success, *request.failure)
        )
    # The first action of every request that has one is GET or VALIDATE.
    return rpc.idempotent or getattr(request, "action", None) == 0


class Retries:
    """Decides what follows each failed attempt of one call.

    - `_errors`: the latest error of each endpoint that has been tried.
    - `_unknown`: the error of an earlier attempt that may have applied the write.
    """

    def __init__(
        self,
        pool: Pool,
        settings: Settings,
        endpoints: Sequence[str],
        started: float,
        *,
        is_write: bool,
        idempotent: bool = False,
    ) -> None:
        self._pool, self._settings, self._endpoints = pool, settings, endpoints
        self._is_write, self._idempotent = is_write, idempotent
        self._started = started
        self._pauses = pauses()
        self._errors: dict[str, Error] = {}
        self._unknown: Error | None = None
        self._has_renewed_token = False

    async def after(self, endpoint: str, error: Error) -> None:
        """Return when the next attempt is due, or raise the error that the call ends with."""
        if error.is_displaced:  # nginx does this after every 1,000 calls.
            self._started = seams.clock.monotonic()
            return
        if self._is_write and error.maybe_applied:
            self._unknown = error
        if self._settings.user and isinstance(error, InvalidToken | LoginRequired):
            self._pool.forget_token(endpoint)
            if not self._has_renewed_token:
                self._has_renewed_token = True
                return
        if not self._is_transient(error):
            raise self._outcome(error)
        self._errors[endpoint] = error
        self._pool.record_failure(endpoint)
        if (self._unknown and not self._idempotent) or not self._may_continue(error):
            raise self._outcome(self._summary(error))
        self._settings.on_retry(error)
        if self._have_all_failed():
            await asyncio.sleep(next(self._pauses))

    def _is_transient(self, error: Error) -> bool:
        if isinstance(error, InvalidToken):
            return bool(self._settings.user)  # Users or roles have changed again since the login.
        if isinstance(error, UnsupportedForLearner):
            # A member that repairs itself is a learner for a moment.
            return len(self._endpoints) > 1 or not self._settings.fail_fast
        return isinstance(error, Unavailable)

    def _have_all_failed(self) -> bool:
        return all(endpoint in self._errors for endpoint in self._endpoints)

    def _may_continue(self, error: Error) -> bool:
        if not self._have_all_failed():
            if isinstance(error, Unreachable) and not error.maybe_applied:
                return True  # However little time there is, the request has not been sent yet.
        elif self._settings.fail_fast and not self._pool.has_connected:
            return False
        limit = self._settings.retry_timeout
        return limit is None or seams.clock.monotonic() - self._started < limit

    def _summary(self, last: Error) -> Error:
        """Return what a member said, if any did, and otherwise the reasons of all endpoints."""
        reasons: dict[str, str] = {}
        for error in self._errors.values():
            if not isinstance(error, Unreachable):
                return error
            reasons |= error.reasons
        summary = Unreachable(reasons)
        summary.maybe_applied = any(each.maybe_applied for each in self._errors.values())
        summary.__cause__ = last.__cause__
        return summary

    def _outcome(self, error: Error) -> Error:
        """Return `error`, unless it would hide that an attempt may have applied the write."""
        if self._unknown is None:
            return error
        unknown = OutcomeUnknown(
            f"the write may or may not have been applied: {self._unknown}", self._unknown.code
        )
        unknown.__cause__ = self._unknown
        return unknown
