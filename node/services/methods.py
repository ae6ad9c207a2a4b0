"""An RPC with its handler, independent of any transport. The handler depends on the RPC's kind:

    UNARY           handler(request, caller, done) -> cancel or None
    SERVER_STREAM   handler(request, caller) -> async generator of responses
    DUPLEX          handler(sink, credentials) -> session, which authorizes each request

- `caller`: the authenticated user, or None while authentication is disabled.
- `done`: the callback for the response or an error.
- `cancel`: called if the client disconnects first.
- `session`, `sink`: see `node.runtime.sessions`.

A unary handler either raises or calls `done` exactly once. It can also be a coroutine function
`handler(request, caller)`, which `node.member.methods` wraps. Handlers never encode messages: the
connection chooses the codec.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from mypy_extensions import mypyc_attr

from esker.node.runtime.histograms import Series
from esker.protocol.rpcs import Kind, Rpc
from esker.protocol.status import OK, ErrorStatus, status_of
from esker.protocol.value import Value


@mypyc_attr(acyclic=True)
class Credentials(Value):
    """What a client presents with a request.

    `token` comes from Authenticate, and `common_name` from a verified certificate. Either may be
    empty. With `needs_leader`, the client prefers an error to waiting long for a leader.
    """

    def __init__(self, token: str = "", common_name: str = "", needs_leader: bool = False) -> None:
        self.token, self.common_name, self.needs_leader = token, common_name, needs_leader


ANONYMOUS: Final = Credentials()


@mypyc_attr(allow_interpreted_subclasses=True)
class Method:
    """An RPC as one member serves it, with its counters for /metrics.

    - `check(request)`: raises if a field is invalid. As in etcd, that error takes precedence over
      an authentication error. Unary handlers validate the fields again.
    - `status_of(error)`: maps a handler's error to the status that the client gets.
    - `sends`: the type of the handler's responses, if that is not `rpc.response`.
    - `started`, `handled`: the number of calls started, and of those finished, by status code.
    - `seconds`: call latencies, if the member records them.
    """

    def __init__(
        self,
        rpc: Rpc[Any, Any],
        handler: Callable[..., Any],
        *,
        check: Callable[[Any], None] = lambda request: None,
        sends: type | None = None,
    ) -> None:
        self.rpc, self.handler, self.check, self.sends = rpc, handler, check, sends
        self.name, self.access, self.is_unary = rpc.name, rpc.access, rpc.kind is Kind.UNARY
        self.status_of: Callable[[BaseException], ErrorStatus] = status_of
        self.started = 0
        self.handled = {OK: 0}
        self.seconds: Series | None = None

    def count(self, code: int) -> None:
        """Count a call that has ended with `code`."""
        self.handled[code] = self.handled.get(code, 0) + 1
