"""What the connections to one kind of URL share, which decides what they may call.

| site | serves |
|---|---|
| the client URLs | gRPC, the JSON API, and all pages |
| the metrics URLs | health checks and /metrics |
| both, while the member waits for its cluster | probes, over HTTP/1.1 only |
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

from esker.node.runtime.scheduler import Scheduler
from esker.node.server.connections import Connections
from esker.node.server.grpc.request import GrpcRules
from esker.node.server.http.api import JsonApi
from esker.node.server.http.request import Request
from esker.node.server.refusals import Refusals
from esker.node.server.routes import VERSIONS
from esker.node.web.origins import OriginPolicy
from esker.node.web.response import Response, text
from esker.raft.net.throttle import ThrottledWarnings

if TYPE_CHECKING:
    from aiohttp.web import Server

_API_PREFIXES = tuple(f"{version}/" for version in VERSIONS)


def import_http1() -> asyncio.Future[Any]:
    """On the event loop, importing aiohttp would hold up heartbeats and gRPC for several ticks."""
    name = "esker.node.server.http.over_http1"
    return asyncio.get_running_loop().run_in_executor(None, import_module, name)


class Site:
    """Everything a connection needs to serve requests.

    - `pages`: the handler for what is not an RPC.
    - `grpc`: the RPCs and settings for HTTP/2 connections. Without it, they are held while
      `holds()` is true, and otherwise turned away.
    - `new_http_protocol`: aiohttp's protocol factory, or None until `load_app` has finished.
    """

    def __init__(
        self,
        connections: Connections,
        scheduler: Scheduler,
        pages: Callable[[Request], Awaitable[Response]],
        *,
        api: JsonApi | None = None,
        grpc: GrpcRules | None = None,
        origins: OriginPolicy | None = None,
        holds: Callable[[], bool] = bool,
    ) -> None:
        self.connections = connections
        self.scheduler = scheduler
        self.refusals = Refusals()
        self.api = api
        self.grpc = grpc
        self.holds = holds
        self._pages = pages
        self._origins = origins
        self.new_http_protocol: Server | None = None
        self._loading: asyncio.Task[None] | None = None
        self._warnings = ThrottledWarnings(logging.getLogger("esker.http"), lambda: connections.now)

    def screen(self, request: Request) -> Response | None:
        """Return the response to a request that must not reach `respond`."""
        if self._origins is not None:
            origin, host = request.headers.get("origin"), request.headers.get("host", "")
            if rejection := self._origins.rejection(origin, host, tls=request.channel.tls):
                return text(f"{rejection[1]}\n", rejection[0])
        return Response(200) if request.method == "OPTIONS" else None

    def respond(self, request: Request) -> Awaitable[Response]:
        if self.api is not None and request.path.startswith(_API_PREFIXES):
            return self.api.respond(request)
        return self._pages(request)

    def headers_of(self, request: Request, response: Response) -> dict[str, str]:
        """Return a response's own headers, and those that every protocol adds."""
        headers = {**response.headers, "Date": _date(int(time.time()))}
        if response.next_chunk is None and response.status != 304:
            headers["Content-Length"] = str(len(response.body))
        if self._origins is not None:
            for name, value in self._origins.cors_headers(request.headers.get("origin")).items():
                headers[name] = f"{headers[name]}, {value}" if name in headers else value
        return headers

    def load_app(self) -> asyncio.Task[None]:
        """Start importing aiohttp, unless that has already begun."""
        if self._loading is None:
            self._loading = asyncio.create_task(self._load_app())
            # Report a failure to the loop's exception handler.
            self._loading.add_done_callback(lambda task: task.cancelled() or task.result())
        return self._loading

    async def _load_app(self) -> None:
        self.new_http_protocol = (await import_http1()).new_server(self)

    async def stop(self, grace: float) -> None:
        """Close all connections, giving requests in progress `grace` seconds to finish."""
        self.refusals.stop()
        await self.connections.stop(grace)
        server, self.new_http_protocol = self.new_http_protocol, None
        if self._loading is not None:
            self._loading.cancel()
        if server is not None:
            server.pre_shutdown()
            await server.shutdown(1.0)

    def warn_about_tls(self, transport: asyncio.BaseTransport) -> None:
        address = transport.get_extra_info("peername") or ("a client",)
        self._warnings.warn(f"{address[0]} attempted a TLS handshake on a plaintext port")


@lru_cache(1)
def _date(second: int) -> str:
    return time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime(second))
