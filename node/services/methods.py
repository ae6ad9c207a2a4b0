"""An RPC with its handler, independent of any transport. The handler depends on the RPC's kind:

    UNARY           handler(request, caller, done) -> cancel or None
    SERVER_STREAM   handler(request, caller) -> async generator of responses
    DUPLEX          handler(sink, credentials) -> session, which authorizes each request

- `caller`: the authenticated user, or None while authentication is disabled.
- `done`: the callback for the response or an error.
- `cancel`: called if the client disconnects first.
- `session`: receives the requests of one stream.
- `sink`: sends a session's responses to the client.

A unary handler either raises or calls `done` exactly once. It can also be a coroutine function
`handler(request, caller)`, which `node.services.table` wraps. Handlers never encode messages: the
connection chooses the codec.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from esker.node.runtime.histograms import Histogram
from esker.protocol.rpcs import Rpc
from esker.protocol.status import OK, ErrorStatus, status_of

if TYPE_CHECKING:
    from esker.mvcc.kv import Notice


class Credentials(NamedTuple):
    """What a client presents with a request.

    `token` comes from Authenticate, and `common_name` from a verified certificate. Either may be
    empty. With `needs_leader`, the client prefers an error to waiting long for a leader.
    """

    token: str = ""
    common_name: str = ""
    needs_leader: bool = False


ANONYMOUS = Credentials()


@dataclass(slots=True, eq=False, repr=False)
class Method:
    """An RPC as one member serves it, with its counters for /metrics.

    - `check(request)`: raises if a field is invalid. As in etcd, that error takes precedence over
      an authentication error. Unary handlers validate the fields again.
    - `status_of(error)`: maps a handler's error to the status that the client gets.
    - `sends`: the type of the handler's responses, if that is not `rpc.response`.
    - `started`, `handled`: the number of calls started, and of those finished, by status code.
    - `seconds`: call latencies, if the member records them.
    """

    rpc: Rpc[Any, Any]
    handler: Callable[..., Any]
    check: Callable[[Any], None] = lambda request: None
    status_of: Callable[[BaseException], ErrorStatus] = status_of
    sends: type | None = None
    started: int = 0
    handled: dict[int, int] = field(default_factory=lambda: {OK: 0})
    seconds: Histogram | None = None

    def count(self, code: int) -> None:
        """Count a call that has ended with `code`."""
        self.handled[code] = self.handled.get(code, 0) + 1


class Sink(Protocol):
    """Sends a session's responses. Does nothing after `finish` or a disconnect."""

    @property
    def full(self) -> bool:
        """Whether the client is falling behind. Responses sent anyway pile up in memory, so a
        session should wait for `Session.resume` if it can.
        """

    def send(self, responses: Sequence[Any]) -> None:
        """Send each response as its own message, all in one write."""

    def encode_ahead(self, notice: Notice) -> bool:
        """Encode a slice of a notice's events ahead of `send`. Return True once all are encoded."""

    def finish(self, error: Exception | None = None) -> None:
        """End the stream, with `error` as its last message."""


class Session(Protocol):
    """Serves one stream of requests."""

    def receive(self, message: Any) -> None:
        """Handle the next request. An exception ends the stream."""

    def end_of_input(self) -> None:
        """The client will send no more requests, but is still reading."""

    def resume(self) -> None:
        """The sink is no longer full."""

    def close(self) -> None:
        """Release everything. Called exactly once, even after `Sink.finish`."""
