"""Site: the methods and pages behind one kind of URL, and all that their connections share."""

from __future__ import annotations

import asyncio
import logging

from esker.node.server.calls import Calls
from esker.node.server.connections import Connections
from esker.node.server.grpc.http2.heads import HeadCache
from esker.node.server.grpc.request import GrpcRules
from esker.node.server.http.answers import Answers
from esker.node.server.http.http1 import Heads
from esker.node.server.http.pages import Pages
from esker.node.server.http.request import RequestRules
from esker.node.server.unread_answers import UnreadAnswers
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.http")


class Site:
    """Everything that an HTTP connection needs to serve requests.

    There is a site for the client URLs, and another one for `--listen-metrics-urls`, which has no
    methods.

    - `grpc`: the methods for gRPC clients, if there are any.
    - `unread`: the answers that wait for gRPC clients.
    """

    def __init__(
        self,
        connections: Connections,
        calls: Calls,
        rules: RequestRules,
        pages: Pages,
        grpc: GrpcRules | None = None,
    ) -> None:
        self.connections = connections
        self.calls = calls
        self.answers = Answers(rules.origins)
        self.grpc = grpc
        self.grpc_heads = HeadCache()
        self.unread = UnreadAnswers()
        self.pages = pages
        # The limit on a message is measured in protobuf. Its JSON is a third longer because of
        # base64, and blanks and escapes make it even longer.
        self.heads = Heads(rules.parse, 2 * calls.message_bytes_max + (1 << 16))
        self._tls_warnings = ThrottledWarnings(log, lambda: self.connections.now)

    def log_tls(self, transport: asyncio.BaseTransport) -> None:
        """Warn that a client attempted TLS on a plaintext port."""
        address = transport.get_extra_info("peername") or ("a client",)
        self._tls_warnings.warn(f"{address[0]} speaks TLS to a port without it")
