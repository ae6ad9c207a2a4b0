"""The watch service: a session receives the requests of one client's stream, and sends events.

A watcher asks for all changes of a range of keys. A stream can have several watchers. The session
sends its responses to a sink, which is the connection of the client. `node.kv.watches` collects the
events, and calls `flush` when there are responses to send.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from esker.mvcc.kv import WatchOptions
from esker.node.api.errors import ApplyError, InvalidAuthToken
from esker.node.api.messages import FilterType, WatchCreateRequest, WatchRequest
from esker.node.api.status import CODE_NAMES, refusal
from esker.node.apply.requests import Caller, Identity
from esker.node.auth.access import AccessControl
from esker.node.kv.watches import Watches
from esker.node.services.methods import Credentials, Sink

ENCODED_BYTES = 1 << 20
"""The size that counts for a slice of events that was encoded in advance."""

CHECKS_PER_TURN = 200
CHECKED_BYTES = 1 << 20
"""When users or roles change, one turn of the event loop checks the permissions of so many watchers
of a stream again. This takes up to 10 ms, and counts as so many bytes. The first turn also joins
the permissions of the user, which takes up to 20 ms.
"""


class WatchSession:
    """The session of one stream of watchers.

    The session checks the client's permissions for each new watcher. When users or roles change, it
    checks them again for all watchers of the stream.

    - `_caller`: the user who began the newest watcher; None while authentication was off.
    - `_rights`: the auth revision at which the permissions were last checked; -1 while
      authentication is off. This revision grows with each change of users, roles or permissions.
    - `_unchecked`: the watchers whose permissions must still be checked for `_rights`, or None. No
      event is sent before that.
    """

    def __init__(
        self, access: AccessControl, watches: Watches, sink: Sink, credentials: Credentials
    ) -> None:
        self._access = access
        self._sink = sink
        self._credentials = credentials
        self._caller: Caller = None
        self._rights = self._present_rights()
        self._unchecked: Iterator[int] | None = None
        self._subscription = watches.subscribe(self)
        self._stream = self._subscription.stream

    # Requests

    def receive(self, message: WatchRequest) -> None:
        if message.create_request is not None:
            self._create(message.create_request)
        elif message.cancel_request is not None:
            self._stream.cancel(message.cancel_request.watch_id)
        elif message.progress_request is not None:
            self._stream.request_progress()

    def end_of_input(self) -> None:
        """Do nothing: the watchers stay, and their events are still sent."""

    def resume(self) -> None:
        self._subscription.resume()

    def close(self) -> None:
        self._subscription.close()

    def _create(self, request: WatchCreateRequest) -> None:
        key = request.key or b"\x00"
        reason = self._denial(self._identify, key, request.range_end)
        if reason:
            self._stream.refuse(reason)
            return
        self._stream.watch(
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

    # Responses

    @property
    def full(self) -> bool:
        return self._sink.full

    def flush(self) -> int:
        """Send the next responses, and return the approximate size of their events in bytes.

        If a transaction has very many events, they are first encoded in slices. Each call then
        encodes one slice, and the responses stay in the queue until the last one.
        """
        if self._rights != self._present_rights():
            self._rights = self._present_rights()
            self._unchecked = iter(self._stream.watch_ids())
        if self._unchecked is not None and not self._check_again(self._unchecked):
            self._subscription.flush_again()
            return CHECKED_BYTES
        if not all(map(self._sink.encode_ahead, self._stream.large_notices())):
            return ENCODED_BYTES
        responses = self._stream.take()
        if responses:
            self._sink.send(responses)
        return sum([each.notice.size for each in responses if each.notice is not None])

    # Permissions

    def _present_rights(self) -> int:
        return self._access.revision if self._access.enabled else -1

    def _check_again(self, unchecked: Iterator[int]) -> bool:
        """Check the permissions for the next watchers, and end the watchers that the client may not
        have any more. Their events that are still in the queue are not sent. Return True when all
        watchers are checked.
        """
        watch_ids = list(islice(unchecked, CHECKS_PER_TURN))
        reasons = {
            watch_id: reason
            for watch_id, key, range_end in self._stream.watched(watch_ids)
            if (reason := self._denial(self._identify_again, key, range_end))
        }
        if reasons:
            self._stream.revoke(reasons)
        if len(watch_ids) == CHECKS_PER_TURN:
            return False
        self._unchecked = None
        return True

    def _identify(self) -> Identity:
        """Return the user who begins a watcher, and remember this user for later checks."""
        self._caller = self._access.identify(*self._credentials[:2])
        return self._caller

    def _identify_again(self) -> Identity:
        """Return the user of the existing watchers.

        A watcher may go on after its token has expired. But it must end when the user is deleted or
        gets another password.
        """
        if self._caller is None:
            return self._identify()
        if not self._access.store.is_login_valid(*self._caller):
            raise InvalidAuthToken
        return self._caller._replace(revision=self._rights)

    def _denial(self, identify: Callable[[], Identity], key: bytes, range_end: bytes) -> str:
        """Return the reason why the user may not watch this range, or an empty text if the user
        may.
        """
        if self._access.enabled:
            try:
                self._access.check_range(identify(), key, range_end)
            except ApplyError as error:
                refused = refusal(error)
                return f"rpc error: code = {CODE_NAMES[refused.code]} desc = {refused.text}"
        return ""
