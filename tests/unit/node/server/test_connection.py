"""An HTTP connection over a real socket: errors, timeouts, backpressure and shutdown."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from importlib import import_module
from typing import Any
from unittest.mock import Mock

import pytest

from esker.node.server.connections import READ_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS
from esker.protocol.status import CANCELED, OK
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.raw_http import b64, get, post, put
from tests.unit.node.server.grpc_wire import PUT, PUT_PATH, Wire, call
from tests.unit.node.server.http_client import UPGRADE, Client, Response, read_response, started
from tests.waiting import soon, until

CHUNKED = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
LARGE_RANGE = post("/v3/kv/range", {"key": b64(b"k"), "range_end": b64(b"l")})


class Link:
    """Both ends of one connection to a member."""

    def __init__(
        self, client: Client, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.client, self.port, self.member = client, client.port, client.member
        self.driver, self.parts = client.member.driver, client.member.parts
        self.reader, self.writer = reader, writer
        self.connections = client.port.http.clients.connections
        self._start = self.connections.now

    @property
    def connection(self) -> Any:
        (connection,) = self.connections.open
        return connection

    async def ask(self, raw: bytes, count: int = 1) -> list[Response]:
        self.writer.write(raw)
        return [await soon(read_response(self.reader)) for _ in range(count)]

    async def send_partial(self, raw: bytes) -> None:
        """Send part of a request, and wait until the member has received it."""
        expected = self.connection.received_bytes + len(raw)
        self.writer.write(raw)
        await until(lambda: self.connection.received_bytes == expected)

    def survives(self, seconds: float) -> bool:
        """Run the timeouts as if `seconds` had passed since the start of the test."""
        self.connections.sweep(self._start + seconds)
        self.connections.check_invariants()
        return not self.connection.transport.is_closing()

    async def stall(self, raw: bytes) -> None:
        """Send writes, and wait until the first is proposed. `driver.resume` applies it."""
        self.driver.applies = False
        self.writer.write(raw)
        await until(lambda: self.driver.commit_index)

    def handled(self, path: str) -> dict[int, int]:
        return self.port.api.routes[path].method.handled


@pytest.fixture
async def link(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Link]:
    monkeypatch.setattr("esker.node.server.server.SWEEP_SECONDS", 3600.0)
    client = await started()
    link = Link(client, *await asyncio.open_connection(*client.address))
    await link.ask(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
    yield link
    link.writer.close()
    await client.stop()


# -- start-up


def test_importing_the_member_does_not_import_aiohttp() -> None:
    code = "import sys, esker.node.member.build; sys.exit('aiohttp' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


async def test_grpc_is_served_while_http_waits_for_the_import(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gate = threading.Event()
    monkeypatch.setattr(
        "esker.node.server.site.import_module", lambda name: gate.wait(10) and import_module(name)
    )
    async with LoneMember() as member:
        over_http = asyncio.create_task(member.ask("/kv/range", {"key": "YQ=="}))
        await until(lambda: member.client_port.http.clients.connections.open)
        wire = Wire(member)
        wire.send(call(1, PUT_PATH, PUT))
        assert (await wire.headers())[-1]["grpc-status"] == "0"
        connections = member.client_port.http.clients.connections
        connections.sweep(
            connections.now + 2 * READ_TIMEOUT_SECONDS
        )  # The delay is not the client's.
        assert not over_http.done()
        gate.set()
        assert (await over_http)[0] == 200


# -- requests and responses


@pytest.mark.parametrize(
    ("raw", "status", "code"),
    [
        (post("/v3/kv/range", b"{"), 400, 3),
        (post("/v3/kv/compaction", {"revision": 99, "physical": True}), 400, 11),
        (post("/v3/nothing", {}), 404, 5),
        (b"DELETE /v3/kv/range HTTP/1.1\r\nHost: x\r\n\r\n", 501, 12),
    ],
)
async def test_the_connection_survives_an_error(
    link: Link, raw: bytes, status: int, code: int
) -> None:
    first, second = await link.ask(raw + get(b"a"), 2)
    assert (first.status, first.json()["code"], second.status) == (status, code, 200)


async def test_errors_are_counted_by_code(link: Link) -> None:
    link.parts.consensus.stop()
    await link.ask(put(b"a") + get(b"") + get(b"a"), 3)
    assert link.handled("/v3/kv/put") == {0: 0, 14: 1}
    assert link.handled("/v3/kv/range") == {0: 0, 3: 1, 14: 1}
    assert link.port.api.routes["/v3/kv/range"].method.started == 2


async def test_a_disconnect_cancels_the_call_and_the_pipeline(link: Link) -> None:
    await link.stall(put(b"a") + put(b"b"))
    link.writer.close()
    await until(lambda: link.handled("/v3/kv/put") == {OK: 0, CANCELED: 1})
    link.driver.resume()  # This runs inside apply, so it must not raise.
    assert link.driver.commit_index == 1
    assert not link.connections.open


@pytest.mark.usefixtures("no_time")
async def test_input_that_waits_to_be_parsed_is_dropped_with_its_connection(link: Link) -> None:
    connection = link.connection
    connection.data_received(put(b"a", b"x" * 100_000))
    connection.transport.abort()
    connection._aiohttp = parser = Mock(wraps=connection._aiohttp)
    connection.data_received(b"late")  # The TLS layer can still deliver buffered input.
    await until(lambda: not link.connections.open)
    assert not parser.data_received.called


async def test_a_bug_in_a_handler_is_logged_and_returns_500(
    link: Link, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(link.parts.consensus, "propose", lambda *_: 1 // 0)
    first, second = await link.ask(put(b"a") + get(b"a"), 2)
    assert (first.status, first.json()["code"], second.status) == (500, 13, 200)
    assert caplog.records[0].levelname == "ERROR"


async def test_a_response_that_cannot_be_encoded_returns_500(link: Link) -> None:
    link.parts.consensus.propose = lambda _request, done, _caller: done(object())
    assert (await link.ask(put(b"a")))[0].status == 500


async def test_the_limit_applies_to_the_message_and_not_to_its_json(link: Link) -> None:
    padded = post("/v3/kv/range", b'{"key":"YQ=="}' + b" " * (3 << 20))
    large, small = await link.ask(put(b"a", b"x" * (2 << 20)) + padded, 2)
    assert (large.status, large.json()["code"], small.status) == (429, 8, 200)
    sizes = f"{3 + 5 + (2 << 20)} vs. {2 << 20}"
    assert large.json()["message"] == f"grpc: received message larger than max ({sizes})"


async def test_an_oversized_body_is_not_invited(link: Link) -> None:
    raw = post("/v3/kv/put", b"", "Expect: 100-continue").replace(b": 0", b": 99999999")
    assert (await link.ask(raw))[0].status == 429


async def test_a_probe_that_half_closes_gets_its_response(link: Link) -> None:
    link.writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
    link.writer.write_eof()
    assert (await soon(link.reader.read())).startswith(b"HTTP/1.1 200")


# -- bad clients


BAD_REQUESTS = [
    b"nonsense\r\n\r\n",
    CHUNKED + b"zz\r\n",
    CHUNKED + b"1\r\nxyz",
    b"GET http://[ HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET http://x:y/ HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET http://x:99999/ HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET http://xn--/ HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET //[ HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET /%ff%00%0a?%ff=%00 HTTP/1.1\r\nHost: \xff\r\nOrigin: \xff\r\nExpect: \xff\r\n\r\n",
    b"GET * HTTP/1.1\r\nHost: x\r\nExpect: \xff\r\n\r\n",
    b"CONNECT x:y HTTP/1.1\r\nHost: x\r\n\r\n",
    b"CONNECT x:1 HTTP/1.1\r\nHost: x\r\n\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    UPGRADE.replace(b"echo", b"watch").replace(b"dGhl", b"\xff\xff"),
]


async def test_bad_requests_are_rejected_without_logging(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for raw in BAD_REQUESTS:
        reader, writer = await asyncio.open_connection(*client.address)
        writer.write(get(b"a"))  # Otherwise `PRI` would begin an HTTP/2 connection.
        await soon(read_response(reader))
        writer.write(raw)
        assert (await soon(reader.readline())).split()[1] in (b"400", b"404", b"417"), raw
        writer.close()
    await client.port.stop(0.1)
    assert [each for each in caplog.records if each.levelno > logging.INFO] == []


async def test_tls_on_a_plaintext_port_is_logged_once(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        assert await client.until_closed(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03") == b""
    assert caplog.text.count("plaintext") == 1


# -- timeouts


@pytest.mark.parametrize("cut", [40, -10], ids=["headers", "body"])
async def test_a_half_sent_request_times_out(link: Link, cut: int) -> None:
    raw = put(b"a", b"x" * 100)
    assert link.survives(100)
    await link.send_partial(raw[:20])
    assert link.survives(105)
    await link.send_partial(raw[20:cut])
    assert link.survives(109)
    assert not link.survives(111)


async def test_a_large_body_gets_more_time(link: Link) -> None:
    await link.send_partial(put(b"a", b"x" * 1_500_000)[:1000])
    await until(lambda: link.connection.announced_bytes)
    assert link.survives(30)
    assert not link.survives(42)


async def test_chunks_do_not_extend_the_deadline(link: Link) -> None:
    await link.send_partial(CHUNKED)
    for second in range(10):
        assert link.survives(second)
        await link.send_partial(b"1\r\n \r\n")
    assert not link.survives(11)


async def test_a_body_that_turns_into_garbage_times_out(link: Link) -> None:
    await link.send_partial(CHUNKED)
    await until(lambda: link.connection.announced_bytes)
    await link.send_partial(b"zz\r\n" + put(b"a"))
    assert not link.survives(11)
    assert link.client.calls == 0


async def test_a_call_in_progress_has_no_deadline(link: Link) -> None:
    await link.stall(put(b"a"))
    assert link.survives(1e6)


@pytest.mark.parametrize("raw", [get(b"a"), post("/v3/nothing", {})])
async def test_an_idle_connection_is_closed_after_an_hour(link: Link, raw: bytes) -> None:
    await link.ask(raw)
    assert link.survives(3600)
    assert not link.survives(3700)


# -- backpressure


async def test_a_pipeline_stalls_while_its_client_does_not_read(link: Link) -> None:
    await link.client.add_keys(1, b"x" * 500_000)
    link.writer.write(get(b"k00000") * 60)
    await until(lambda: link.connection.full)
    assert link.client.calls < 60
    assert {response.status for response in await link.ask(b"", 60)} == {200}


async def test_a_long_pipeline_is_not_read_ahead(link: Link) -> None:
    await link.stall(put(b"a") * 100)
    await until(lambda: not link.connection.transport.is_reading())
    link.driver.resume()
    assert (await link.ask(b"", 100))[-1].json()["header"]["revision"] == "101"


@pytest.mark.usefixtures("no_collector")
async def test_a_client_that_stops_reading_times_out(link: Link) -> None:
    await link.client.add_keys(20, b"x" * 1_000_000)
    link.writer.write(LARGE_RANGE)
    await until(lambda: link.connection.full)
    assert link.survives(WRITE_TIMEOUT_SECONDS - 1)
    assert not link.survives(WRITE_TIMEOUT_SECONDS + 1)
    await until(lambda: link.handled("/v3/kv/range") == {OK: 0, CANCELED: 1})
    assert link.parts.budget.data == 0


# -- shutdown


@pytest.mark.parametrize("partial", [b"", put(b"a")[:50], put(b"a")[:-5]])
async def test_stop_closes_a_connection_without_a_call(link: Link, partial: bytes) -> None:
    await link.send_partial(partial)
    await soon(link.port.stop(3600))
    assert await soon(link.reader.read()) == b""


async def test_stop_finishes_the_call_in_progress_and_closes(link: Link) -> None:
    await link.stall(put(b"a") + put(b"b"))
    stopping = asyncio.create_task(link.port.stop(3600))
    await until(lambda: link.connections.stopping)
    link.driver.resume()
    (response,) = await link.ask(b"")
    assert (response.status, response.headers["Connection"]) == (200, "close")
    assert await soon(link.reader.read()) == b""
    await soon(stopping)
    assert link.client.calls == 1


async def test_a_large_range_over_http_1_0_ends_with_the_connection(link: Link) -> None:
    await link.client.add_keys(3500, b"v")
    link.writer.write(LARGE_RANGE.replace(b"HTTP/1.1", b"HTTP/1.0\r\nConnection: keep-alive"))
    head, _, body = (await soon(link.reader.read())).partition(b"\r\n\r\n")
    assert b"chunked" not in head and b"Content-Length" not in head
    assert body.count(b'"key"') == 3500 and body.endswith(b"}")
