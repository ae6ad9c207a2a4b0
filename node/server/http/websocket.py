"""Carries a bidirectional stream over a WebSocket. Each response is one text frame."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from aiohttp import WSCloseCode, WSMsgType, web

from esker.node.server.connections import LINGER_SECONDS
from esker.node.server.http.connection import HttpConnection
from esker.node.server.http.stream import JsonStream


def accept(request: web.BaseRequest, message_bytes_max: int) -> web.WebSocketResponse[bool] | None:
    """Return the response to a handshake, or None if that is invalid."""
    socket = web.WebSocketResponse(
        protocols=("Bearer",),
        compress=False,
        autoping=False,
        decode_text=False,
        max_msg_size=message_bytes_max,
        timeout=LINGER_SECONDS,
    )
    try:
        return socket if socket.can_prepare(request).ok else None
    except ValueError:  # aiohttp raises this for non-ASCII bytes in a handshake header.
        return None


async def relay(
    socket: web.WebSocketResponse[bool], connection: HttpConnection, stream: JsonStream
) -> None:
    """Pass messages both ways until either side ends the stream."""
    async with asyncio.TaskGroup() as tasks:
        reader = tasks.create_task(_read_frames(socket, connection, stream))
        with suppress(ConnectionError):
            while (message := await stream.next_message()) is not None:
                await socket.send_frame(message.removesuffix(b"\n"), WSMsgType.TEXT)
                del message
        reader.cancel()
    connection.end()
    await socket.close(code=WSCloseCode.OK if stream.complete else WSCloseCode.GOING_AWAY)


async def _read_frames(
    socket: web.WebSocketResponse[bool], connection: HttpConnection, stream: JsonStream
) -> None:
    """Feed the client's messages to the stream, one at a time, until the WebSocket closes."""
    with suppress(ConnectionError):
        await stream.wait_until_ready()
        async for kind, data, _ in socket:
            if kind is WSMsgType.PING:
                await socket.pong(data)
            # Control frames feed an empty message, so that a flood of pings is subject to the
            # scheduler and to backpressure too.
            body = data if kind in (WSMsgType.TEXT, WSMsgType.BINARY) else b""
            size = len(body)
            connection.received_bytes = 0
            stream.feed(body)
            del data, body
            await stream.wait_until_ready()
            connection.received(size)
    stream.abandon()
