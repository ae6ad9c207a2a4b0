"""What proxies and servers say in HTTP/2 rather than in gRPC, and the forms of an endpoint."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from unittest.mock import Mock

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import PingReceived, StreamEnded
from hpack import Encoder

from esker import client
from esker.client import Settings, connect
from esker.client.transport.connection import Connection
from esker.client.transport.tls import describe_failure
from esker.protocol.http2.frames import ErrorCode, go_away


@asynccontextmanager
async def serving(react: Callable[[H2Connection, object], None]) -> AsyncIterator[str]:
    """Serve HTTP/2, and call `react` with each event. Close a connection after its GOAWAY."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        try:
            while connection.state_machine.state.name != "CLOSED":
                if not (data := await reader.read(65536)):
                    break
                for event in connection.receive_data(data):
                    react(connection, event)
                writer.write(connection.data_to_send())
        except ConnectionError:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


GRPC_7 = [("content-type", "application/grpc"), ("grpc-status", "7"), ("grpc-message", "policy")]


@pytest.mark.parametrize(
    ("status", "headers", "code", "read", "write"),
    [
        (400, [], 13, client.Rejected, client.Rejected),
        (401, [], 16, client.Rejected, client.Rejected),
        (403, [], 7, client.PermissionDenied, client.PermissionDenied),
        (503, GRPC_7, 7, client.PermissionDenied, client.PermissionDenied),
        (404, [], 12, client.Unimplemented, client.Unimplemented),
        (413, [], 8, client.RequestTooLarge, client.RequestTooLarge),
        (429, [], 14, client.TooManyRequests, client.TooManyRequests),
        (502, [], 14, client.Unavailable, client.OutcomeUnknown),
        (500, [], 2, client.Error, client.OutcomeUnknown),
        (200, [("content-type", "text/html")], 2, client.Error, client.OutcomeUnknown),
    ],
)
async def test_an_http_status_follows_grpcs_mapping(status, headers, code, read, write) -> None:
    def react(connection: H2Connection, event: object) -> None:
        if isinstance(event, StreamEnded):
            connection.send_headers(event.stream_id, [(":status", str(status)), *headers], True)

    async with serving(react) as endpoint, connect(endpoint, retry_timeout=0) as kv:
        for request, expected in ((kv.get("a"), read), (kv.put("a", "b"), write)):
            with pytest.raises(client.Error) as raised:
                await request
            assert (type(raised.value), raised.value.code) == (expected, code)
            assert ("policy" if headers is GRPC_7 else f"HTTP status {status}") in str(raised.value)


async def test_an_empty_response_is_an_outage() -> None:
    """With TLS, etcd answers like this while it shuts down."""

    def react(connection: H2Connection, event: object) -> None:
        if isinstance(event, StreamEnded):
            connection.send_headers(event.stream_id, [(":status", "200")], True)

    async with serving(react) as endpoint, connect(endpoint, retry_timeout=0) as kv:
        with pytest.raises(client.Unavailable):
            await kv.get("a")
        with pytest.raises(client.OutcomeUnknown):
            await kv.put("a", "b")


async def test_a_server_may_keep_compressing_its_headers() -> None:
    """The second response refers to the table with the same bytes as the fourth."""
    texts = iter(["one", "one", "two", "two"])
    encoder = Encoder()

    def react(connection: H2Connection, event: object) -> None:
        if isinstance(event, StreamEnded):
            connection.encoder = encoder
            headers = [(":status", "200"), *GRPC_7[:2], ("grpc-message", next(texts))]
            connection.send_headers(event.stream_id, headers, True)

    async with serving(react) as endpoint, connect(endpoint) as kv:
        for text in ("one", "one", "two", "two"):
            with pytest.raises(client.PermissionDenied, match=text):
                await kv.get("a")


@pytest.mark.parametrize(
    ("code", "expected"),
    [(ErrorCodes.REFUSED_STREAM, client.Unreachable), (ErrorCodes.CANCEL, client.OutcomeUnknown)],
)
async def test_only_a_refused_stream_is_known_to_have_had_no_effect(code, expected) -> None:
    def react(connection: H2Connection, event: object) -> None:
        if isinstance(event, StreamEnded):
            connection.reset_stream(event.stream_id, code)

    async with serving(react) as endpoint, connect(endpoint, retry_timeout=0) as kv:
        with pytest.raises(expected, match="reset the stream"):
            await kv.put("a", "b")


async def test_a_proxy_may_end_each_connection_after_a_few_calls() -> None:
    """The calls that it has not begun move to the next connection, which is not a retry."""

    def react(connection: H2Connection, event: object) -> None:
        if isinstance(event, StreamEnded) and event.stream_id == 5:
            for stream_id in (1, 3, 5):
                connection.send_headers(stream_id, [(":status", "200"), *GRPC_7], True)
        elif isinstance(event, StreamEnded) and event.stream_id == 11:
            connection.close_connection(last_stream_id=5)

    async with serving(react) as endpoint, connect(endpoint, retry_timeout=0) as kv:
        errors = await asyncio.gather(*(kv.put("a", "b") for _ in range(6)), return_exceptions=True)
    assert all(isinstance(each, client.PermissionDenied) for each in errors)


async def test_a_refusal_in_place_of_settings_gives_its_reason() -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(go_away(0, ErrorCode.NO_ERROR, "too many client connections"))
        with closing(writer), suppress(ConnectionError):
            await reader.read()

    server = await asyncio.start_server(refuse, "127.0.0.1", 0)
    async with server, connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as kv:
        with pytest.raises(client.Unreachable, match="too many client connections"):
            await kv.put("a", "b")


async def test_too_many_pings_is_named_and_doubles_the_interval(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def react(connection: H2Connection, event: object) -> None:
        if isinstance(event, PingReceived):
            connection.close_connection(ErrorCodes.ENHANCE_YOUR_CALM, b"too_many_pings")

    monkeypatch.setattr("esker.client.transport.connection.PING_SECONDS_MIN", 0)
    options = {"keepalive_time": 0.01, "timeout": None, "retry_timeout": 0}
    async with serving(react) as endpoint, connect(endpoint, **options) as kv:
        for seconds in ("0.02", "0.04", "0.08"):
            with pytest.raises(client.Unreachable, match=f"too_many_pings.* every {seconds} s"):
                await kv.get("a")


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        ("unix:///run/esker.sock", ("localhost", 2379, False, "/run/esker.sock")),
        ("unixs://n1:7", ("n1", 7, True, "n1:7")),
        ("http://[10.0.0.1]:7", ("10.0.0.1", 7, False, "")),
        ("HTTPS://[::]:7", ("::", 7, True, "")),
    ],
)
def test_every_url_that_a_member_listens_on_is_an_endpoint(endpoint: str, address: tuple) -> None:
    assert Settings().address_of(endpoint) == address


def test_windows_errors_keep_their_meaning() -> None:
    """Its proactor reports them with the number of EINVAL."""
    refused = ConnectionRefusedError(22, "The remote computer refused the network connection")
    unreachable = OSError(22, "The network location cannot be reached")
    refused.winerror, unreachable.winerror = 1225, 1231
    assert describe_failure(refused) == "Connection refused"
    assert describe_failure(unreachable) == "The network location cannot be reached"


async def test_other_threads_connect_during_a_dial() -> None:
    """The profiler's hook stands for a switch of threads at each of the dial's first calls."""
    others: list[Connection] = []

    def connect_another(*_: object) -> None:
        if len(others) < 50:
            others.append(Connection(endpoint, Settings().address_of(endpoint), Settings(), 10))
            others[-1].connection_made(Mock())

    async with serving(lambda *_: None) as endpoint:
        sys.setprofile(connect_another)
        try:
            dialed = await Connection.dial(endpoint, Settings(), 10)
        finally:
            sys.setprofile(None)
        assert not dialed.failure
        for each in (dialed, *others):
            each.close("done")
