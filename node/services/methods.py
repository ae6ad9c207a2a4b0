"""The three kinds of methods that the API consists of, without any transport.

    Unary           one request, one response              handler(request, caller, done)
    ServerStream    one request, a stream of responses     handler(request, caller) -> async iter
    Duplex          a stream of requests and responses     handler(sink, credentials) -> session

- `caller`: the user that a request comes from, or None while authentication is off.
- `done`: a function that the handler calls with the response or an error.
- `session`: the object that receives the requests of one stream.
- `sink`: the object that sends the responses of a session to the client.

A method names the types of its messages but never encodes them. The connection of the client
chooses the codec, so a method works with every protocol. `node.services.table` lists all methods.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

from esker.node.api.status import OK, ErrorStatus, refusal
from esker.node.runtime.histograms import Histogram

if TYPE_CHECKING:
    from esker.mvcc.kv import Notice
    from esker.node.apply.requests import Caller
    from esker.node.runtime.callbacks import Cancel, Done


class Access(Enum):
    """The clients that may call a method while authentication is on. Each method states it."""

    PUBLIC = auto()
    """Every client may call the method, even with an invalid token. A client needs such methods
    to get a token.
    """
    USER = auto()
    """Users with valid credentials may call the method. The rights to single keys are checked
    where the keys are used.
    """
    ROOT = auto()
    """Only users with the role root may call the method."""


class Credentials(NamedTuple):
    """The proofs of identity that a client has sent.

    `token` is a token that the Authenticate method has returned. `common_name` is the name in a
    verified certificate. Each of them is empty if the client has not sent it. With `needs_leader`,
    the client wants an error if this member has no leader, and does not find one soon.
    """

    token: str = ""
    common_name: str = ""
    needs_leader: bool = False


ANONYMOUS = Credentials()


@dataclass(slots=True, eq=False, repr=False)
class Method:
    """The description of one method, and its counters for /metrics.

    - `request`, `response`: the types of its messages.
    - `on_learner`: the method also works on a learner, which is a member without a vote.
    - `check(request)`: raises an error if a field has an invalid value. A client with invalid
      credentials gets this error instead of the one about its credentials, as in etcd. Handlers
      check the fields again.
    - `refusal(error)`: returns the code and the text that the client gets for an error of the
      handler.
    - `kind`: the name that gRPC's metrics use for this kind of method.
    - `started`: the number of calls that have begun.
    - `handled`: the number of calls that have ended, by the code of their result.
    - `seconds`: the durations of the calls. None unless the member measures them.
    """

    kind: ClassVar[str]
    name: str
    access: Access
    request: type
    response: type
    handler: Callable[..., Any]
    on_learner: bool = False
    check: Callable[[Any], None] = lambda request: None
    refusal: Callable[[BaseException], ErrorStatus] = refusal
    started: int = 0
    handled: dict[int, int] = field(default_factory=lambda: {OK: 0})
    seconds: Histogram | None = None

    def count(self, code: int) -> None:
        """Count a call that has ended with `code`."""
        self.handled[code] = self.handled.get(code, 0) + 1


class Unary(Method):
    """A method with one request and one response.

    `handler(request, caller, done)` either raises an error or calls `done` exactly once, with the
    response or with an error. It may return a function that gives up the call. The connection calls
    this function if the client disconnects before it has its answer.

    A service may also provide a coroutine function `method(request, caller)`. `node.services.table`
    then makes a handler from it.
    """

    __slots__ = ()
    kind = "unary"
    handler: Callable[[Any, Caller, Done], Cancel | None]


class ServerStream(Method):
    """A method with one request and a stream of responses. `handler(request, caller)` yields the
    responses.
    """

    __slots__ = ()
    kind = "server_stream"
    handler: Callable[[Any, Caller], AsyncGenerator[Any, None]]


class Duplex(Method):
    """A method with a stream of requests and a stream of responses. `handler(sink, credentials)`
    returns the session of a new stream.

    The session checks for each request whether the client may make it.
    """

    __slots__ = ()
    kind = "bidi_stream"
    handler: Callable[[Sink, Credentials], Session]


class Sink(Protocol):
    """Sends the responses of one session to the client. The connection implements it.

    All calls happen on the thread of the event loop. After `finish`, and after the client has
    disconnected, they do nothing.
    """

    @property
    def full(self) -> bool:
        """True while the client reads slower than the session sends.

        When the client has read enough, `Session.resume` is called. Responses that are sent before
        that stay in memory, so a session should wait if it can.
        """

    def send(self, responses: Sequence[Any]) -> None:
        """Send all responses in one write, each as a message of its own."""

    def encode_ahead(self, notice: Notice) -> bool:
        """Encode a slice of the events in a notice, so that `send` takes less time later. Return
        True when all its events are encoded.
        """

    def finish(self, error: Exception | None = None) -> None:
        """End the stream. If there is an error, it is the last message."""


class Session(Protocol):
    """Serves one stream of requests. All calls happen on the thread of the event loop."""

    def receive(self, message: Any) -> None:
        """Take the next request of the client. An error raised here ends the stream."""

    def end_of_input(self) -> None:
        """Handle the end of the requests. The client will send no more, but it still reads
        responses.
        """

    def resume(self) -> None:
        """Send more responses, because the client has read enough of the earlier ones."""

    def close(self) -> None:
        """Free everything, because the client has disconnected, the stream has ended, or the
        member stops. This is called exactly once, even after `Sink.finish`.
        """
