"""Streams over real sockets: in an HTTP response, and over WebSockets."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from esker.node.services.methods import Credentials
from esker.protocol.errors import NoLeader
from esker.protocol.messages import PutRequest
from esker.protocol.status import CANCELED, OK, UNAVAILABLE
from tests.unit.node.auth_fixture import ENABLE_AUTH
from tests.unit.node.duplex_fixture import EchoMethod
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.raw_http import get, post
from tests.unit.node.server.http_client import PATH, UPGRADE, Client, read_response
from tests.waiting import soon, until

WRITTEN_BYTES = 1 << 16


class Streams:
    """A server with an echo on one path. `close` ends the connections of the test."""

    def __init__(self, client: Client) -> None:
        self.member, self.port, self.address = client.member, client.port, client.address
        self.echo = EchoMethod()
        self.port.api.routes[PATH] = self.echo.route()
        self.client = aiohttp.ClientSession("http://{}:{}".format(*self.address))
        self.writers: list[asyncio.StreamWriter] = []

    async def send(self, raw: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(*self.address)
        writer.write(raw)
        self.writers.append(writer)
        return reader

    async def opened(self, count: int = 1) -> Any:
        """Wait for `count` sessions, and return the latest."""
        await until(lambda: len(self.echo.sessions) >= count)
        return self.echo.sessions[-1]

    def sweep(self, seconds: float) -> None:
        connections = self.port.http.clients.connections
        connections.sweep(connections.now + seconds)

    async def close(self) -> None:
        for writer in self.writers:
            writer.close()
        await self.client.close()


@pytest.fixture
async def streams(client: Client) -> AsyncIterator[Streams]:
    streams = Streams(client)
    yield streams
    await streams.close()


def chunked(*pieces: bytes, version: str = "1.1") -> bytes:
    body = b"".join(b"%x\r\n%b\r\n" % (len(piece), piece) for piece in pieces)
    head = f"POST {PATH} HTTP/{version}\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    return head.encode() + body + b"0\r\n\r\n"


ODD = [
    chunked(b'{"n":1}{', b'"n":2}'),
    post(PATH, b'{"n":1}\n{"n":2}\n', "Expect: 100-continue"),
]
PLAIN = post(PATH, b'{"n":1}{"n":2}')


@pytest.mark.parametrize("raw", [PLAIN, *ODD])
async def test_each_response_is_one_chunk(streams: Streams, raw: bytes) -> None:
    reader = await streams.send(raw)
    head = await soon(reader.readuntil(b"\r\n\r\n"))
    if b"100 Continue" in head:
        head = await soon(reader.readuntil(b"\r\n\r\n"))
    assert head.startswith(b"HTTP/1.1 200 OK\r\n")
    for line in (
        b"Content-Type: application/json",
        b"Grpc-Metadata-Content-Type: application/grpc",
        b"Access-Control-Allow-Origin: *",
        b"Transfer-Encoding: chunked",
    ):
        assert line in head
    for n in (1, 2):
        message = b'{"result":{"n": %d}}\n' % n
        assert await soon(reader.readexactly(6 + len(message))) == b"14\r\n%b\r\n" % message
    session = await streams.opened()
    session.sink.send([1, 2])
    expected = b'd\r\n{"result":1}\n\r\nd\r\n{"result":2}\n\r\n'
    assert await soon(reader.readexactly(len(expected))) == expected
    session.sink.finish()
    assert await soon(reader.readexactly(5)) == b"0\r\n\r\n"
    await until(lambda: session.happened == [{"n": 1}, {"n": 2}, "end", "close"])
    assert streams.echo.handled == {OK: 1}


@pytest.mark.parametrize("garbage", [b"[]", b"{", b'{"n":"\xff"}'])
async def test_a_malformed_later_message_ends_the_input(streams: Streams, garbage: bytes) -> None:
    await streams.send(post(PATH, b'{"n":1}%b{"n":2}' % garbage, "Authorization: Bearer token"))
    session = await streams.opened()
    await until(lambda: "end" in session.happened)
    assert session.happened == [{"n": 1}, "end"]
    assert session.credentials == Credentials("token")


@pytest.mark.parametrize(("fault", "status"), [("rejected", 503), ("too large", 429), ("bug", 500)])
async def test_an_error_before_the_first_response_sets_the_status(
    streams: Streams, fault: str, status: int
) -> None:
    route, body = streams.port.api.routes[PATH], b'{"n":1}'
    if fault == "rejected":
        streams.echo.open_error = NoLeader()
    elif fault == "too large":
        route.decode, body = partial(PutRequest, b"a"), b'{"n":"%b"}' % (b"x" * (2 << 20))
    else:
        route.decode = lambda _: 1 // 0
    reader = await streams.send(post(PATH, body) + get(b"a"))
    failed, served = [await soon(read_response(reader)) for _ in range(2)]
    assert (failed.status, failed.json()["error"]["http_code"]) == (status, status)
    assert served.status == 200


async def test_requests_in_the_body_wait_for_a_slow_reader(streams: Streams) -> None:
    count, message = 5000, b'{"n":1}'
    streams.port.api.routes[PATH].frame = lambda _: b"x" * 10_000
    reader = await streams.send(post(PATH, message * count))
    session = await streams.opened()
    (connection,) = streams.port.http.clients.connections.open
    await until(lambda: connection.full)
    assert session.sink.full and len(session.happened) < count
    # Neither an idle watch nor a slow one has a deadline.
    streams.sweep(1e6)
    while "end" not in session.happened[-2:]:
        assert await soon(reader.read(1 << 20))
    assert session.happened.count({"n": 1}) == count


async def test_a_pipeline_behind_a_watch_is_bounded(streams: Streams) -> None:
    await streams.send(PLAIN + get(b"a") * 100)
    session = await streams.opened()
    streams.sweep(1)
    await until(lambda: session.happened[-1] == "close")
    assert streams.member.methods["KV/Range"].started == 0


async def test_errors_of_a_session(streams: Streams) -> None:
    streams.echo.raises = NoLeader()
    reader = await streams.send(chunked(b'{"n":"raise"}'))
    assert (await soon(reader.readuntil(b"\r\n\r\n"))).startswith(b"HTTP/1.1 503")
    assert b'"grpc_code":14' in await soon(reader.readuntil(b"}}\n"))
    reader = await streams.send(chunked(b'{"n":1}{"n":"raise"}'))
    assert (await soon(reader.readuntil(b"\r\n\r\n"))).startswith(b"HTTP/1.1 200")
    assert b'"grpc_code":14' in await soon(reader.readuntil(b"\r\n0\r\n\r\n"))
    assert streams.echo.handled == {OK: 0, UNAVAILABLE: 2}


async def test_a_disconnect_closes_the_session(streams: Streams) -> None:
    await streams.send(PLAIN)
    session = await streams.opened()
    await until(lambda: "end" in session.happened)
    streams.writers[0].close()
    await until(lambda: session.happened[-1] == "close")
    assert session.happened.count("close") == 1
    assert streams.echo.handled == {OK: 0, CANCELED: 1}


async def test_stopping_does_not_wait_for_a_slow_reader(streams: Streams) -> None:
    await streams.send(PLAIN)
    streams.writers[0].transport.pause_reading()
    session = await streams.opened()
    while not session.sink.full:
        session.sink.send(["x" * WRITTEN_BYTES])
        await asyncio.sleep(0)
    await soon(streams.port.stop(3600.0))
    assert session.happened[-1] == "close"


async def test_the_end_of_a_websocket(streams: Streams) -> None:
    streams.echo.raises = NoLeader()
    async with streams.client.ws_connect(PATH) as socket:
        await socket.send_str('{"n":"raise"}')
        assert (await soon(socket.receive_json()))["error"]["grpc_code"] == UNAVAILABLE
        assert (await soon(socket.receive())).type == aiohttp.WSMsgType.CLOSE
    async with streams.client.ws_connect(PATH) as socket:
        await socket.send_str('{"n":"finish"}')
        assert (await soon(socket.receive())).type == aiohttp.WSMsgType.CLOSE
    assert streams.echo.handled == {OK: 1, UNAVAILABLE: 1}


async def test_malformed_frames(streams: Streams) -> None:
    async with streams.client.ws_connect(PATH) as socket:
        await socket.send_str("nonsense")
        assert (await soon(socket.receive_json()))["code"] == 3
        assert (await soon(socket.receive())).type == aiohttp.WSMsgType.CLOSE
    async with streams.client.ws_connect(PATH) as socket:
        await socket.send_str('{"n":1}')
        await soon(socket.receive_json())
        await socket.send_str("nonsense")
        await socket.send_str('{"n":2}')
        session = await streams.opened(2)
        session.sink.send([{"late": 1}])
        assert await soon(socket.receive_json()) == {"result": {"late": 1}}
        assert session.happened == [{"n": 1}]


@pytest.mark.parametrize(
    ("headers", "protocols", "token", "selected"),
    [
        ({"Authorization": "Bearer one"}, (), "one", None),
        ({}, ("Bearer", "two"), "two", "Bearer"),
        ({"Authorization": "three"}, ("Bearer", "two"), "three", "Bearer"),
        ({}, ("other", "two"), "", None),
        ({}, ("Bearer",), "", "Bearer"),
    ],
)
async def test_the_token_of_a_websocket(
    streams: Streams,
    headers: dict[str, str],
    protocols: tuple[str, ...],
    token: str,
    selected: str | None,
) -> None:
    async with streams.client.ws_connect(PATH, headers=headers, protocols=protocols) as socket:
        session = await streams.opened()
        assert session.credentials.token == token
        assert socket.protocol == selected


async def test_a_frame_beyond_the_limit(streams: Streams) -> None:
    async with streams.client.ws_connect(PATH) as socket:
        session = await streams.opened()
        with contextlib.suppress(ConnectionError):
            await socket.send_str(" " * (streams.port.api.body_bytes_max + 1))
    await until(lambda: session.happened == ["close"])


async def test_stopping_ends_websockets(streams: Streams) -> None:
    async with streams.client.ws_connect(PATH) as socket:
        session = await streams.opened()
        await soon(streams.port.stop(3600.0))
        ended = await soon(socket.receive())
        assert (ended.type, ended.data) == (aiohttp.WSMsgType.CLOSE, 1001)
    assert session.happened == ["close"]


async def test_an_anonymous_snapshot_ends_if_authentication_arrives_first(streams: Streams) -> None:
    """A lagging member may install its cluster's state while it prepares the copy."""

    async def blocks(_request: Any, _caller: Any) -> AsyncIterator[Any]:
        await streams.member.change(*ENABLE_AUTH)
        yield SimpleNamespace(blob=b"secret")

    streams.port.api.routes["/v3/maintenance/snapshot"].method.handler = blocks
    async with streams.client.post("/v3/maintenance/snapshot", data="{}") as response:
        assert "user name is empty" in await response.text()


async def test_a_disconnect_cancels_a_silent_server_stream(streams: Streams) -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    async def silence(_request: Any, _caller: Any) -> AsyncIterator[Any]:
        begun.set()
        try:
            await asyncio.Event().wait()
            yield
        finally:
            ended.set()

    snapshot = streams.port.api.routes["/v3/maintenance/snapshot"]
    snapshot.method.handler = silence
    async with streams.client.ws_connect("/v3/maintenance/snapshot") as socket:
        await socket.send_str("{}")
        await soon(begun.wait())
    await soon(ended.wait())
    await until(lambda: snapshot.method.handled == {OK: 0, CANCELED: 1})


async def test_only_streams_take_websockets(streams: Streams) -> None:
    for path, status in ((b"kv/range", b"501"), (b"nothing", b"404")):
        reader = await streams.send(UPGRADE.replace(b"echo", path))
        assert (await soon(reader.readline())).split()[1] == status


async def test_a_ping_gets_a_pong(streams: Streams) -> None:
    reader = await streams.send(UPGRADE + b"\x89\x82\0\0\0\0hi")
    await soon(reader.readuntil(b"\r\n\r\n"))
    assert await soon(reader.readexactly(4)) == b"\x8a\x02hi"


@pytest.mark.parametrize("frame", [b"\x81\x80\0\0\0\0", b"\x8a\x80\0\0\0\0"], ids=["text", "pong"])
async def test_a_flood_of_frames_yields_to_the_event_loop(
    frame: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Empty frames cost the client almost nothing, so they must go through the scheduler."""
    monkeypatch.setattr("esker.node.runtime.scheduler.ITERATION_SECONDS", 0.0)
    async with LoneMember() as member:
        reader, writer = await asyncio.open_connection(*member.address)
        writer.write(UPGRADE.replace(b"echo", b"lease/keepalive"))
        await soon(reader.readuntil(b"\r\n\r\n"))
        writer.write(frame * 1000 + b"\x81\x82\0\0\0\0{}")
        iterations = 0
        while not member.counters.received_bytes:
            iterations += 1
            await asyncio.sleep(0)
        assert iterations > 100
        writer.close()


async def test_a_websocket_is_not_read_while_its_client_does_not_read(streams: Streams) -> None:
    """Otherwise the responses would pile up in memory."""
    request = json.dumps({"text": "x" * 60_000}).encode()
    frame = b"\x81\xfe" + len(request).to_bytes(2, "big") + bytes(4) + request
    reader = await streams.send(UPGRADE)
    session = await streams.opened()
    writer = streams.writers[0]
    writer.transport.pause_reading()
    async with asyncio.timeout(10):
        while not session.sink.full:
            writer.write(frame)
            await asyncio.sleep(0.001)
    received = len(session.happened)
    for _ in range(200):
        writer.write(frame)
        await asyncio.sleep(0)
    await asyncio.sleep(0.05)  # A member that kept reading would do so now.
    assert len(session.happened) <= received + 1
    writer.transport.resume_reading()
    async with asyncio.timeout(10):
        while len(session.happened) <= received + 100:
            await reader.read(1 << 20)


async def test_a_silent_websocket_has_no_deadline(streams: Streams) -> None:
    async with streams.client.ws_connect(PATH) as socket:
        await streams.opened()
        streams.sweep(1e6)
        await socket.send_str("{}")
        assert await soon(socket.receive_json()) == {"result": {}}
