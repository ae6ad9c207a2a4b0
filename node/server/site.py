"""The state shared by all connections to one kind of URL: client URLs or metrics URLs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, NamedTuple

from esker.node.server.calls import Calls
from esker.node.server.connections import Connections
from esker.node.server.grpc.request import GrpcRules
from esker.node.server.health import Health
from esker.node.server.refusals import Refusals
from esker.node.server.routes import Route
from esker.node.web.origins import OriginPolicy
from esker.raft.net.throttle import ThrottledWarnings

if TYPE_CHECKING:
    from aiohttp.web import AppRunner


class Monitoring(NamedTuple):
    """The sources of the health checks, /metrics, /debug/vars and /debug/history."""

    health: Health
    metrics: Callable[[], bytes]
    variables: Callable[[], Mapping[str, object]]
    history: Callable[[], Mapping[str, object]]


class Site:
    """Everything a connection needs to serve requests.

    The site for `--listen-metrics-urls` has no RPCs and no `origins`.

    - `routes`: the RPCs of the JSON API, by path.
    - `grpc`: the RPCs and settings for gRPC clients.
    - `new_http_protocol`: aiohttp's protocol factory, or None until `load_app` has finished.
    """

    def __init__(
        self,
        connections: Connections,
        calls: Calls,
        monitoring: Monitoring,
        *,
        routes: Mapping[str, Route] | None = None,
        origins: OriginPolicy | None = None,
        grpc: GrpcRules | None = None,
    ) -> None:
        self.connections = connections
        self.refusals = Refusals()
        self.calls = calls
        self.monitoring = monitoring
        self.routes = routes or {}
        self.origins = origins
        self.grpc = grpc or GrpcRules([])
        # The message limit applies to protobuf. Base64 makes the JSON a third larger, and
        # whitespace and escapes add more.
        self.body_bytes_max = 2 * calls.message_bytes_max + (1 << 16)
        self.new_http_protocol: Callable[[], asyncio.Protocol] | None = None
        self._loading: asyncio.Task[None] | None = None
        self._runner: AppRunner | None = None
        self._warnings = ThrottledWarnings(logging.getLogger("esker.http"), lambda: connections.now)

    def load_app(self) -> asyncio.Task[None]:
        """Start loading the aiohttp application, unless that has already begun."""
        if self._loading is None:
            self._loading = asyncio.create_task(self._load_app())
            # Report a failure to the loop's exception handler.
            self._loading.add_done_callback(lambda task: task.cancelled() or task.result())
        return self._loading

    async def _load_app(self) -> None:
        # On the event loop, the import would hold up heartbeats and gRPC for several ticks.
        app = await asyncio.to_thread(import_module, "esker.node.server.http.app")
        self._runner = runner = await app.start_app(self)
        self.new_http_protocol = runner.server

    async def stop(self, grace: float) -> None:
        """Close all connections, giving requests in progress `grace` seconds to finish."""
        self.refusals.stop()
        await self.connections.stop(grace)
        self.new_http_protocol = None
        if self._loading is not None:
            self._loading.cancel()
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    def warn_about_tls(self, transport: asyncio.BaseTransport) -> None:
        address = transport.get_extra_info("peername") or ("a client",)
        self._warnings.warn(f"{address[0]} attempted a TLS handshake on a plaintext port")
