"""The three kinds of API methods, independent of any transport.

    Unary           one request, one response              handler(request, caller, done)
    ServerStream    one request, a stream of responses     handler(request, caller) -> async iter
    Duplex          a stream of requests and responses     handler(sink, credentials) -> session

- `caller`: the authenticated user, or None while authentication is disabled.
- `done`: the callback for the response or an error.
- `session`: receives the requests of one stream.
- `sink`: sends a session's responses to the client.

A method names its message types but never encodes them: the connection chooses the codec.
`node.services.table` lists all methods.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

from esker.node.api.status import OK, ErrorStatus, status_of
from esker.node.runtime.histograms import Histogram

if TYPE_CHECKING:
    from esker.mvcc.kv import Notice
    from esker.node.apply.requests import Caller
    from esker.node.runtime.callbacks import Cancel, Done


class Access(Enum):
    """Who may call a method while authentication is enabled."""

    PUBLIC = auto()
    """Anyone, even with an invalid token. Clients need these methods to log in."""
    USER = auto()
    """Any authenticated user. Key permissions are checked where the keys are used."""
    ROOT = auto()
    """Users with the root role."""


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
    """One method, with its counters for /metrics.

    - `request`, `response`: its message types.
    - `on_learner`: a learner serves it too.
    - `check(request)`: raises if a field is invalid. As in etcd, that error takes precedence over
      an authentication error. Unary handlers validate the fields again.
    - `status_of(error)`: maps a handler's error to the status that the client gets.
    - `kind`: the `grpc_type` label.
    - `started`, `handled`: the number of calls started, and of those finished, by status code.
    - `seconds`: call latencies, if the member records them.
    """

    kind: ClassVar[str]
    name: str
    access: Access
    request: type
    response: type
    handler: Callable[..., Any]
    on_learner: bool = False
    check: Callable[[Any], None] = lambda request: None
    status_of: Callable[[BaseException], ErrorStatus] = status_of
    started: int = 0
    handled: dict[int, int] = field(default_factory=lambda: {OK: 0})
    seconds: Histogram | None = None

    def count(self, code: int) -> None:
        """Count a call that has ended with `code`."""
        self.handled[code] = self.handled.get(code, 0) + 1


class Unary(Method):
    """A method with one request and one response.

    The handler either raises or calls `done` exactly once. It may return a function that cancels
    the call, which is called if the client disconnects first.

    A service can also provide a coroutine function `method(request, caller)`, which
    `node.services.table` wraps.
    """

    __slots__ = ()
    kind = "unary"
    handler: Callable[[Any, Caller, Done], Cancel | None]


class ServerStream(Method):
    """A method with one request, whose handler yields the responses."""

    __slots__ = ()
    kind = "server_stream"
    handler: Callable[[Any, Caller], AsyncGenerator[Any, None]]


class Duplex(Method):
    """A bidirectional stream. The handler returns a session, which authorizes each request."""

    __slots__ = ()
    kind = "bidi_stream"
    handler: Callable[[Sink, Credentials], Session]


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
