"""Sends hand-built HTTP/2 frames to a member without a network, and shows the frames it writes."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

import hpack
from google.protobuf.json_format import MessageToDict

from esker.node.server.grpc.request import literal
from esker.node.server.sniffer import Sniffer
from esker.protocol import messages as m
from esker.protocol.codec import protobuf
from esker.protocol.http2.frames import (
    PREFACE,
    ErrorCode,
    Kind,
    Setting,
    frame,
)
from tests.grpc_client import split_frames
from tests.protobuf_messages import google
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.connection_fixture import FakeTransport
from tests.waiting import turns

ACK = END_STREAM = 1
END_HEADERS = 4
ITERATIONS = 30
"""Enough loop iterations for a member to respond to any request in these tests."""


class Frame(NamedTuple):
    """A frame from the member. `value` depends on its kind: the headers as a dictionary, data as
    bytes, settings by name, the code of a reset, or the code and the text of a GOAWAY.
    """

    kind: str
    stream: int
    value: Any
    flags: int = 0


def block(headers: dict[str, str | bytes]) -> bytes:
    """Return headers as a header block, without Huffman codes and without a table."""
    encoded = {name: v if isinstance(v, bytes) else v.encode() for name, v in headers.items()}
    return b"".join(literal(name.encode(), value) for name, value in encoded.items())


def head(path: str, **more: str | bytes) -> dict[str, str | bytes]:
    """Return the headers of a call. An underscore in a name stands for a hyphen, and an empty value
    removes the header.
    """
    headers: dict[str, str | bytes] = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/" + path,
        "content-type": "application/grpc",
        "te": "trailers",
    }
    headers |= {name.replace("_", "-"): value for name, value in more.items()}
    return {name: value for name, value in headers.items() if value != ""}


def begin(stream: int, path: str, flags: int = 0, **more: str | bytes) -> bytes:
    return frame(Kind.HEADERS, END_HEADERS | flags, stream, block(head(path, **more)))


def prefixed(message: Any) -> bytes:
    """Return a message of `protocol.messages`, or bytes, as gRPC sends it."""
    body = message if isinstance(message, bytes) else protobuf.writer(type(message))(message)
    return b"\0" + len(body).to_bytes(4) + body


def data(stream: int, message: Any, flags: int = 0) -> bytes:
    return frame(Kind.DATA, flags, stream, prefixed(message))


def call(stream: int, path: str, message: Any, **more: str | bytes) -> bytes:
    """Return a whole unary call."""
    return begin(stream, path, **more) + data(stream, message, END_STREAM)


def settings(**values: int) -> bytes:
    pairs = {Setting[name]: value for name, value in values.items()}
    payload = b"".join([name.to_bytes(2) + value.to_bytes(4) for name, value in pairs.items()])
    return frame(Kind.SETTINGS, 0, 0, payload)


def window(stream: int, size: int) -> bytes:
    return frame(Kind.WINDOW_UPDATE, 0, stream, size.to_bytes(4))


def decoded(message: bytes, response: type) -> dict[str, Any]:
    """Return a response as a dictionary. Of its header only the revision is kept, as `at`."""
    found = MessageToDict(google(response).FromString(message), preserving_proto_field_name=True)
    if "header" in found:
        found["at"] = int(found.pop("header").get("revision", 0))
    return dict(found)


class Wire:
    """One connection. `greeting` is sent first, and the reply to it is consumed."""

    def __init__(self, member: LoneMember, greeting: bytes = PREFACE + settings()) -> None:
        self.site = member.client_port.http.clients
        self.transport = FakeTransport()
        self.decoder = hpack.Decoder()
        self._connection = Sniffer(self.site)
        self._connection.connection_made(self.transport)  # type: ignore[arg-type]
        self._read = 0
        self._unread: dict[int, bytes] = {}
        if greeting:
            self.send(greeting)
            self.frames()

    @property
    def protocol(self) -> Any:
        return self.transport.protocol or self._connection

    def send(self, *pieces: bytes) -> None:
        for piece in pieces:
            self.protocol.data_received(piece)

    def sweep(self, seconds: float) -> None:
        """Do the work that a member does once a second, `seconds` from now."""
        now = asyncio.get_running_loop().time() + seconds
        self.site.connections.sweep(now)

    def frames(self) -> list[Frame]:
        """Return the frames that the member has written since the last call."""
        found = []
        written = self.transport.written
        received, rest = split_frames(bytes(written[self._read :]))
        self._read = len(written) - len(rest)
        for kind, flags, stream, payload in received:
            found.append(Frame(Kind(kind).name, stream, self._value(Kind(kind), payload), flags))
            if kind == Kind.DATA:
                self._unread[stream] = self._unread.get(stream, b"") + payload
        return found

    def _value(self, kind: Kind, payload: bytes) -> Any:
        match kind:
            case Kind.HEADERS:
                return dict(self.decoder.decode(payload))
            case Kind.SETTINGS:
                parts = [payload[at : at + 6] for at in range(0, len(payload), 6)]
                return {
                    Setting(int.from_bytes(part[:2])).name: int.from_bytes(part[2:])
                    for part in parts
                }
            case Kind.RST_STREAM:
                return ErrorCode(int.from_bytes(payload)).name
            case Kind.GOAWAY:
                code = ErrorCode(int.from_bytes(payload[4:8])).name
                return int.from_bytes(payload[:4]), code, payload[8:].decode()
            case Kind.WINDOW_UPDATE:
                return int.from_bytes(payload)
        return payload

    async def read(self) -> list[Frame]:
        """Let the member work, and return the frames that it has written."""
        await turns(ITERATIONS)
        return self.frames()

    async def headers(self) -> list[dict[str, str]]:
        return [each.value for each in await self.read() if each.kind == "HEADERS"]

    async def status(self) -> tuple[int, str]:
        """Return the status code and message of the only call."""
        (trailers,) = [each for each in await self.headers() if "grpc-status" in each]
        return int(trailers["grpc-status"]), trailers.get("grpc-message", "")

    async def responses(self, response: type, stream: int = 1) -> list[dict[str, Any]]:
        """Return the messages of one stream since the last call."""
        await self.read()
        text = self._unread.get(stream, b"")
        found = []
        while len(text) >= 5 and len(text) >= (end := 5 + int.from_bytes(text[1:5])):
            found.append(decoded(text[5:end], response))
            text = text[end:]
        self._unread[stream] = text
        return found


PUT = m.PutRequest(b"a", b"1")
PUT_PATH = "etcdserverpb.KV/Put"
RANGE_PATH = "etcdserverpb.KV/Range"
WATCH_PATH = "etcdserverpb.Watch/Watch"
MIB = 1 << 20
CLOSED_WINDOWS = PREFACE + settings(INITIAL_WINDOW_SIZE=0)


def watch(key: bytes, **options: Any) -> m.WatchRequest:
    return m.WatchRequest(create_request=m.WatchCreateRequest(key, **options))
