"""The Watch service. `node.kv.watches` collects the events, and calls `flush` to send them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from esker.mvcc.kv import WatchOptions
from esker.node.apply.requests import Caller, Identity
from esker.node.auth.access import AccessControl
from esker.node.kv.watches import Receiver, Watches
from esker.node.runtime.sessions import Sink
from esker.node.services.methods import Credentials
from esker.protocol.errors import ApplyError, InvalidAuthToken
from esker.protocol.messages import FilterType, WatchCreateRequest, WatchRequest
from esker.protocol.status import CODE_NAMES, status_of

_AUTH_DISABLED: Final = -1


class WatchSession(Receiver):
    """One watch stream. Permissions are checked when a watcher is created, and again for all
    watchers whenever users or roles change. The watchers outlast the end of the client's input.

    - `_caller`: the user who created the latest watcher.
    - `_auth_revision`: the auth revision of the last check.
    - `_unchecked`: the watchers that are still to be checked at that revision, or None. No event is
      sent until they are.
    """

    def __init__(
        self, access: AccessControl, watches: Watches, sink: Sink, credentials: Credentials
    ) -> None:
        self._access = access
        self._scheduler = watches.scheduler
        self._sink = sink
        self._credentials = credentials
        self._caller: Caller = None
        self._auth_revision = self._current_auth_revision()
        self._unchecked: Iterator[int] | None = None
        self._subscription = watches.subscribe(self)
        self.stream = self._subscription.stream

    # -- requests

    def receive(self, message: WatchRequest) -> None:
        if message.create_request is not None:
            self._create(message.create_request)
        elif message.cancel_request is not None:
            self.stream.cancel(message.cancel_request.watch_id)
        elif message.progress_request is not None:
            self.stream.request_progress()

    def resume(self) -> None:
        self._subscription.resume()

    def close(self) -> None:
        self._subscription.close()

    def _create(self, request: WatchCreateRequest) -> None:
        key = request.key or b"\x00"
        reason = self._denial(self._identify, key, request.range_end)
        if reason:
            self.stream.reject(reason)
            return
        self.stream.watch(
            WatchOptions(
                key=key,
                range_end=request.range_end,
                start_rev=request.start_revision,
                watch_id=request.watch_id,
                no_put=FilterType.NOPUT in request.filters,
                no_delete=FilterType.NODELETE in request.filters,
                prev_kv=request.prev_kv,
                progress_notify=request.progress_notify,
                fragment=request.fragment,
            )
        )

    # -- responses

    @property
    def full(self) -> bool:
        return self._sink.full

    def flush(self, is_last: bool) -> None:
        """Send the next responses. The events of a very large transaction are encoded first, one
        slice per call, and stay in the queue until the last slice.
        """
        if (revision := self._current_auth_revision()) != self._auth_revision:
            self._auth_revision = revision
            self._unchecked = iter(self.stream.watch_ids())
        if self._unchecked is not None and not self._recheck(self._unchecked):
            self._subscription.mark()
        elif all(self._sink.encode_ahead(each) for each in self.stream.large_notices()):
            responses = self.stream.take()
            if responses:
                self._sink.send(responses, is_last)

    # -- permissions

    def _current_auth_revision(self) -> int:
        return self._access.revision if self._access.enabled else _AUTH_DISABLED

    def _recheck(self, unchecked: Iterator[int]) -> bool:
        """Check watchers until time is up, and cancel those that are no longer permitted, dropping
        their queued events. Return True when all are checked.
        """
        reasons = {}
        for watch_id in unchecked:
            for _, key, range_end in self.stream.watched([watch_id]):
                if reason := self._denial(self._identify_again, key, range_end):
                    reasons[watch_id] = reason
            if self._scheduler.should_yield():
                break
        else:
            self._unchecked = None
        if reasons:
            self.stream.revoke(reasons)
        return self._unchecked is None

    def _identify(self) -> Identity:
        self._caller = self._access.identify(self._credentials.token, self._credentials.common_name)
        return self._caller

    def _identify_again(self) -> Identity:
        """Return the user of the existing watchers. They outlive the token's expiry, but not the
        user's deletion or a password change.
        """
        if self._caller is None:
            return self._identify()
        if not self._access.store.is_login_valid(*self._caller):
            raise InvalidAuthToken
        return self._caller._replace(revision=self._auth_revision)

    def _denial(self, identify: Callable[[], Identity], key: bytes, range_end: bytes) -> str:
        """Return why the user may not watch this range, or an empty string."""
        if self._access.enabled:
            try:
                self._access.check_range(identify(), key, range_end)
            except ApplyError as error:
                status = status_of(error)
                return f"rpc error: code = {CODE_NAMES[status.code]} desc = {status.text}"
        return ""
