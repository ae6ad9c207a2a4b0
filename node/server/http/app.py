"""Builds the aiohttp application of a site.

POST /v3/...   an RPC; a streaming RPC carries all of its requests in the body
GET  /v3/...   with `Upgrade: websocket`, a bidirectional stream
GET  /...      health, metrics, version and the web console
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError, RawRequestMessage
from aiohttp.typedefs import Handler

from esker.node.server.connections import LINGER_SECONDS
from esker.node.server.http.api import JsonApi
from esker.node.server.http.connection import PageRequest
from esker.node.server.http.pages import Pages, redirect
from esker.node.server.http.request import connection_of
from esker.node.server.routes import VERSIONS
from esker.node.web.console import Console, not_found

if TYPE_CHECKING:
    from esker.node.server.site import Site

READ_BUFFER_BYTES = 1 << 16
"""aiohttp stops reading when an unread body reaches twice this size, or when 32 requests are
queued. Pipelined bodies therefore hold at most 4 MiB, about as much as one maximum-size request.
"""

_CLIENT_ERRORS = (HttpProcessingError, web.RequestPayloadError, ConnectionError)


def _is_server_error(record: logging.LogRecord) -> bool:
    """Drop aiohttp's tracebacks for malformed requests, which would let anyone fill the log."""
    return not (record.exc_info and isinstance(record.exc_info[1], _CLIENT_ERRORS))


log = logging.getLogger("esker.http.aiohttp")
log.addFilter(_is_server_error)
# This logger warns about every handshake that offers an unknown subprotocol.
logging.getLogger("aiohttp.websocket").setLevel(logging.ERROR)


async def start_app(site: Site) -> web.AppRunner:
    """Return a runner whose `server` creates the protocol for each connection. It opens no port."""
    runner = web.AppRunner(
        _build_app(site),
        logger=log,
        access_log=None,
        handler_cancellation=True,
        auto_decompress=False,  # Like etcd, ignore Content-Encoding: no decompression bombs.
        read_bufsize=READ_BUFFER_BYTES,
        lingering_time=LINGER_SECONDS,
        tcp_keepalive=False,  # Inherited from the listening socket.
        shutdown_timeout=1.0,
    )
    await runner.setup()
    assert runner.server is not None
    runner.server.request_factory = partial(_ignoring_authority, runner.server.request_factory)
    return runner


def _ignoring_authority(
    new_request: Callable[..., web.BaseRequest], message: RawRequestMessage, *rest: object
) -> web.BaseRequest:
    """Build a request from only the path and query of its target.

    aiohttp decodes the host in `GET http://xn--/` outside its error handling, so an invalid name
    would kill the connection's task and log a traceback.
    """
    if message.url.absolute:
        message = message._replace(url=message.url.relative())
    return new_request(message, *rest)


def _build_app(site: Site) -> web.Application:
    gateway, pages = _Gateway(site), Pages(site)
    routes: dict[str, Handler] = {
        "/health": pages.health,
        "/metrics": pages.metrics,
        "/{page:livez|readyz}": pages.checks,
        "/{page:livez|readyz}/{check:.*}": pages.checks,
    }
    if site.routes:
        api, console = JsonApi(site), Console()
        routes |= {f"{version}/{{rpc:.*}}": api.handle for version in VERSIONS}
        routes |= {
            "/v3": redirect("/v3/"),
            "/version": pages.version,
            "/debug/vars": pages.variables,
            "/debug/history": pages.history,
            "/": console.root,
            "/ui": redirect("/ui/"),
            "/ui/{file:.*}": console.file,
        }
    routes["/{unknown:(?s:.*)}"] = not_found
    app = web.Application(middlewares=[gateway.admit])
    app.on_response_prepare.append(gateway.add_headers)
    for path, handler in routes.items():
        # The handlers check the method themselves, because etcd's errors differ by path.
        app.router.add_route("*", path, handler, expect_handler=gateway.expect)
    return app


class _Gateway:
    """The steps that every request goes through before and after its handler."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def expect(self, request: web.Request) -> None:
        """Send `100 Continue`, unless the body is going to be rejected for its size."""
        wanted = request.headers["Expect"].lower() == "100-continue"
        fits = (request.content_length or 0) <= self._site.body_bytes_max
        if wanted and fits and request.version == HttpVersion11:
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0  # The response proper has not started.

    @web.middleware
    async def admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Enforce the origin policy, and release the connection after the handler."""
        site, connection = self._site, connection_of(request)
        try:
            response = self._screen(request, tls=connection.tls)
            if response is None and request.method == "POST" and request.path in site.routes:
                response = await handler(request)
            else:
                connection.received(0)  # aiohttp discards the body, if there is one.
                connection.begin(PageRequest())
                # RPCs yield through the scheduler. Since Python 3.12 aiohttp starts handlers
                # eagerly, so a pipeline of other requests would never yield to the event loop.
                await asyncio.sleep(0)
                if response is None:
                    response = await handler(request)
        finally:
            connection.end()
        if site.connections.stopping:
            response.force_close()
        return response

    def _screen(self, request: web.Request, *, tls: bool) -> web.StreamResponse | None:
        """Return the response to a request that must not reach its handler."""
        policy, headers = self._site.origins, request.headers
        if policy and (
            rejection := policy.rejection(headers.get("Origin"), headers.get("Host", ""), tls=tls)
        ):
            return web.Response(status=rejection[0], text=f"{rejection[1]}\n")
        return web.Response() if request.method == "OPTIONS" else None

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        del response.headers["Server"]
        if self._site.origins:
            response.headers.extend(self._site.origins.cors_headers(request.headers.get("Origin")))
