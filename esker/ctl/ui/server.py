"""The HTTP server of `eskerctl ui`.

Every request runs with the user's credentials, and loopback is open to every local user and to
every page in their browsers. So all paths start with a random token:

    /TOKEN/ui/...      the console's files, which use only relative URLs
    /TOKEN/v3/...      the RPCs that the source offers, and a watch over a WebSocket

A cookie would not do: browsers send it to every port of 127.0.0.1, including another user's, and
attach it to requests that other pages forge. As a second line of defense, `Host` must be a loopback
name, which defeats DNS rebinding, and `Origin` must be the console's own.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TypeVar

from aiohttp import web
from aiohttp.typedefs import Handler

from esker.client import Call, Error, Rejected, Unimplemented, rpcs
from esker.ctl.ui.source import Source, in_thread
from esker.node.codec.json_codec import JsonCodec, decoder
from esker.node.web.console import CONTENT_TYPES, HEADERS, file
from esker.node.web.origins import OriginPolicy
from esker.objects.describe import describe
from esker.protocol.console_messages import DescribeRequest, DescribeResponse
from esker.protocol.messages import Response, ResponseHeader, WatchRequest, WatchResponse
from esker.protocol.status import HTTP_STATUS, INVALID_ARGUMENT, MalformedMessage

Request = TypeVar("Request")

BODY_BYTES_MAX = 32 << 20
"""Room for two revisions of a 10 MB value in base64."""

_POLICY = OriginPolicy((), ("127.0.0.1", "localhost", "::1"))
"""Any port is accepted, because `ssh -L` may change it."""


@asynccontextmanager
async def serving(source: Source, listener: socket.socket) -> AsyncIterator[str]:
    """Serve the console on `listener` for the duration of the block, and yield its secret URL."""
    token = secrets.token_urlsafe(24)
    server = _Server(source, token)
    app = web.Application(middlewares=[server.admit], client_max_size=BODY_BYTES_MAX)
    app.router.add_get("/{token}/ui/lib/source.js", server.about)
    app.router.add_get("/{token}/ui/{file:.*}", _file)
    app.router.add_get("/{token}/v3/watch", server.watch)
    app.router.add_post("/{token}/v3/{rpc:.*}", server.call)
    runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        host, port = listener.getsockname()
        yield f"http://{host}:{port}/{token}/ui/"
    finally:
        await runner.cleanup()


class _Server:
    def __init__(self, source: Source, token: str) -> None:
        self._source = source
        self._token = token
        self._handlers = {**source.handlers, rpcs.DESCRIBE: _describe}

    @web.middleware
    async def admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.match_info.get("token", "")
        if not (given.isascii() and secrets.compare_digest(given, self._token)):
            raise web.HTTPForbidden(text="Open the URL that `eskerctl ui` printed.\n")
        headers = request.headers
        if _POLICY.rejection(headers.get("Origin"), headers.get("Host", ""), tls=False):
            raise web.HTTPForbidden(text="Only a console at 127.0.0.1 or localhost is served.\n")
        return await handler(request)

    async def about(self, _request: web.Request) -> web.Response:
        """Replace the module that tells the console what it is showing."""
        script = f"export const source = {json.dumps(self._source.about._asdict())};\n"
        headers = HEADERS | {"Content-Type": CONTENT_TYPES[".js"]}
        return web.Response(body=script.encode(), headers=headers)

    async def call(self, request: web.Request) -> web.Response:
        path = "/" + request.match_info["rpc"]
        try:
            if path == "/debug/history":
                return web.json_response(body=await in_thread(self._source.history))
            rpc = next((each for each in self._handlers if each.path == path), None)
            if rpc is None:
                raise Unimplemented(f"this console cannot call {path}")
            response = await self._handlers[rpc](_decode(rpc.request, await request.read()))
            return web.json_response(body=_encode(response))
        except Error as error:
            return web.json_response(_error(error), status=HTTP_STATUS.get(error.code, 500))

    async def watch(self, request: web.Request) -> web.WebSocketResponse:
        """Relay the watch that the first message creates, until either side ends it."""
        browser = web.WebSocketResponse()
        await browser.prepare(request)
        first = await browser.receive()
        if first.type is not web.WSMsgType.TEXT:
            return browser
        with suppress(ConnectionError):  # The tab was closed.
            try:
                create = _decode(WatchRequest, first.data.encode())
                with await self._source.watch(create) as stream:
                    await _relay(stream, browser)
            except Error as error:
                if error.cancellation is not None:
                    await _send_result(browser, error.cancellation)
                else:
                    await browser.send_json({"error": _error(error)})
        return browser


async def _file(request: web.Request) -> web.Response:
    found = file(request.match_info["file"], request.headers)
    return web.Response(status=found.status, headers=found.headers, body=found.body)


async def _relay(stream: Call[WatchRequest, WatchResponse], browser: web.WebSocketResponse) -> None:
    """Read a response only once the previous one is sent, so a slow tab cannot fill the memory."""
    closed = asyncio.ensure_future(browser.receive())
    closed.add_done_callback(lambda _: stream.close())
    try:
        async for response in stream:
            await _send_result(browser, response)
    finally:
        closed.cancel()


async def _send_result(browser: web.WebSocketResponse, response: WatchResponse) -> None:
    await browser.send_str(f'{{"result":{_encode(response).decode()}}}')


async def _describe(request: DescribeRequest) -> DescribeResponse:
    description = await in_thread(describe, request.values, request.reveal)
    return DescribeResponse(json.dumps(description).encode())


def _decode(request_type: type[Request], body: bytes) -> Request:
    """Decode a request as a member does."""
    try:
        request: Request = decoder(request_type)(body)
    except MalformedMessage as error:
        raise Rejected(str(error), INVALID_ARGUMENT) from error
    return request


def _encode(response: object) -> bytes:
    """Encode a response as the member that it came from does."""
    header = response.header if isinstance(response, Response) else ResponseHeader()
    codec = JsonCodec(header.cluster_id, header.member_id, lambda: header.raft_term)
    return codec.encoder(type(response))(response)


def _error(error: Error) -> dict[str, object]:
    return {"code": error.code, "message": error.message}
