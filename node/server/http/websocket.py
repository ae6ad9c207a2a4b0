"""Transports streaming calls over WebSockets, because there both sides can send messages at any
time.

A plain HTTP/1.1 request must hold all messages of the client before the answer begins. In a
WebSocket, each message is one text frame. The library `wsproto` reads and writes the frames. This
module only transports the messages. A session executes them: the object that a service creates for
each streaming call (`node.services.methods`).
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Iterable
from math import inf

from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, TextMessage
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import generate_accept_token

from esker.node.api.status import ErrorStatus
from esker.node.server.connections import ClientConnection, LingeringConnection
from esker.node.server.http.http1 import Head, words
from esker.node.server.routes import Route
from esker.node.server.site import Site
from esker.node.server.streams import Stream
from esker.node.services.methods import Credentials

FRAMES_PER_TURN = 200
"""The number of frames that one connection handles in one turn of the event loop. Then other
connections get their turn.
"""


def handshake(head: Head) -> str:
    """Return the headers that accept the client's handshake, or an empty text if RFC 6455 does
    not allow the handshake.
    """
    headers = head.headers
    key = headers.get("sec-websocket-key", "")
    if "upgrade" not in words(headers.get("connection", "")) or (
        headers.get("sec-websocket-version") != "13"
    ):
        return ""
    try:
        if len(b64decode(key, validate=True)) != 16:
            return ""
    except ValueError:
        return ""
    accepted = generate_accept_token(key.encode()).decode()
    answer = f"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: {accepted}\r\n"
    if "bearer" in words(headers.get("sec-websocket-protocol", "")):
        answer += "Sec-WebSocket-Protocol: Bearer\r\n"
    return answer


class WebSocketConnection(ClientConnection):
    """The connection of a client after the handshake. It carries one stream, and both end together.

    - `_frames`: the object of `wsproto` that reads and writes frames.
    - `_message`: the beginning of a message whose other parts have not arrived yet.
    - `_ready`: the session has finished with the last message, so it can take the next one.
    - `_in_turn`: `_read_frames` is running, or will run in the next turn of the event loop.

    The connection does not read from its socket while received frames wait for the session. So a
    client that sends too fast fills no memory.
    """

    __slots__ = ("_credentials", "_frames", "_in_turn", "_message", "_ready", "_site", "_stream")

    def __init__(self, site: Site, route: Route, credentials: Credentials) -> None:
        super().__init__(site.connections)
        self._site = site
        self._credentials = credentials
        self._frames = Connection(ConnectionType.SERVER)
        self._message = bytearray()
        self._ready = False
        self._in_turn = False
        self._stream = _WebSocketStream(site, route, self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.exchange = self._stream
        self._stream.begin(self._credentials)

    def data_received(self, data: bytes) -> None:
        self._frames.receive_data(data)
        if not self._in_turn:
            self._read_frames()

    def go_on(self) -> None:
        """Handle more frames, because the session can take the next message."""
        self._ready = True
        if not self._in_turn:
            self._in_turn = True
            self._site.calls.loop.call_soon(self._read_frames)

    def _read_frames(self) -> None:
        """Handle the frames that have arrived, until the session cannot take another message."""
        self._in_turn = True
        all_read = False
        for _ in range(FRAMES_PER_TURN):
            if self.transport is None:
                return
            if not self._ready:
                break
            event = next(self._frames.events(), None)
            if event is None:
                all_read = True
                break
            self._handle(event)
        self._in_turn = self._ready and not all_read
        if self._in_turn:
            self._site.calls.loop.call_soon(self._read_frames)
        if self.transport is not None:
            self._set_reading(all_read)

    def _handle(self, event: Event) -> None:
        if isinstance(event, TextMessage | BytesMessage):
            data = event.data
            self._message += data.encode() if isinstance(data, str) else data
            if len(self._message) > self._site.heads.body_bytes_max:
                self.end(CloseReason.MESSAGE_TOO_BIG)
            elif event.message_finished:
                message, self._message = bytes(self._message), bytearray()
                self._ready = False
                self._stream.feed(message)
        elif isinstance(event, Ping):
            self._send(event.response())
        elif isinstance(event, CloseConnection):
            # The client has sent a closing frame, or it has broken the protocol and `wsproto`
            # reports that.
            self.end(event.code)

    def write(self, lines: Iterable[bytes]) -> None:
        """Send messages to the client. Each line has the JSON text of one message."""
        messages = [TextMessage(line.decode().removesuffix("\n")) for line in lines]
        self._send(*messages)

    def _send(self, *events: Event) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(b"".join(map(self._frames.send, events)))

    def end(self, code: int) -> None:
        """Send a closing frame with `code`, and end the connection. Later bytes of the client
        are ignored.
        """
        self._send(CloseConnection(code))
        if self.transport is not None:
            self.hand_over(LingeringConnection(self.connections))

    def close(self) -> None:
        """Send a closing frame to the client, because the member stops, and end the connection."""
        self._send(CloseConnection(CloseReason.GOING_AWAY))
        super().close()

    def _deadline(self) -> float:
        return inf


class _WebSocketStream(Stream):
    """The stream of one WebSocket. It writes to the connection."""

    __slots__ = ("_connection",)

    def __init__(self, site: Site, route: Route, connection: WebSocketConnection) -> None:
        super().__init__(site.calls, route, connection)
        self._connection = connection

    def _write(self, lines: list[bytes]) -> None:
        self._connection.write(lines)

    def _write_end(self) -> None:
        """Do nothing, because the end of the connection marks the end of the stream."""

    def _write_error(self, _refusal: ErrorStatus, message: bytes) -> None:
        self._connection.write([message])

    def _read_all(self) -> None:
        self._connection.go_on()

    def _over(self) -> None:
        self._connection.end(CloseReason.NORMAL_CLOSURE)
