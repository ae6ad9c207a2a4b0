"""The HTTP server over real sockets."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import http.client
import json
import os
import re
import socket
import ssl
import tracemalloc
from base64 import b64decode
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import pairwise, product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock
from unittest.mock import call as called

import pytest
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from h2.connection import H2Connection
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from esker.mvcc.errors import Compacted
from esker.node.api.errors import NotLeader, RequestTimedOut
from esker.node.api.log_messages import UserAddRequest
from esker.node.api.messages import (
    AuthEnableRequest,
    AuthUserGrantRoleRequest,
    Member,
    WatchCreateRequest,
    WatchRequest,
)
from esker.node.api.status import connection_limit
from esker.node.apply.responses import MembersResponse
from esker.node.codec import protobuf
from esker.node.config.settings import NodeConfig
from esker.node.net.tls import Tls, client_listener
from esker.node.net.tls_listener import PENDING_SPARE
from esker.node.server.refusals import REFUSALS_MAX
from tests.examples import examples
from tests.grpc_client import GrpcClient
from tests.unit.node.histograms import observations
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.unit.node.raw_http import HEADER, b64, get, post, put
from tests.unit.node.server.http_client import Client, read_response, started, until

CALLS: list[tuple[str, Any]] = [
    ("/v3/kv/put", {"key": "YQ==", "value": "Yg==", "prev_kv": True}),
    ("/v3beta/kv/put", {"key": "YQ==", "prevKv": True}),
    ("/v3/kv/range", {"key": "YQ=="}),
    ("/v3/kv/range", {"key": ""}),
    ("/v3/kv/range", b""),
    ("/v3/kv/range", b"[]"),
    ("/v3/kv/range", {"key": "YQ==", "sort_order": 9}),
    ("/v3/kv/txn", {"success": [{"request_put": {"key": "YQ=="}}, {"request_txn": {}}]}),
    ("/v3/kv/txn", {"success": [{}]}),
    ("/v3/kv/deleterange", {"key": "YQ==", "prev_kv": True}),
    ("/v3/kv/compaction", {"revision": "2", "physical": True}),
    ("/v3/kv/compaction", {"revision": 99}),
    ("/v3/lease/grant", {"TTL": 60, "ID": 7}),
    ("/v3/lease/grant", {"TTL": 60, "ID": 7}),
    ("/v3/lease/grant", {"TTL": 9000000001, "ID": 8}),
    ("/v3/lease/timetolive", {"ID": 7, "keys": True}),
    ("/v3/kv/lease/timetolive", {"ID": 9}),
    ("/v3/lease/leases", b""),
    ("/v3/kv/lease/revoke", {"ID": 7}),
    ("/v3/cluster/member/list", {}),
    ("/v3/maintenance/status", {}),
    ("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 5}),
    ("/v3/maintenance/alarm", {}),
    ("/v3/maintenance/alarm", {"action": 7}),
]


def plain(path: str, body: Any) -> bytes:
    return post(path, body)


def from_a_page(path: str, body: Any) -> bytes:
    return post(path, body, "Origin: http://browser")


def expecting_continue(path: str, body: Any) -> bytes:
    return post(path, body, "Expect: 100-continue")


def in_chunks(path: str, body: Any) -> bytes:
    head, _, whole = post(path, body).partition(b"\r\n\r\n")
    pieces = [whole[:3], whole[3:]] if len(whole) > 3 else [whole] if whole else []
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(piece), piece) for piece in pieces)
    chunked = re.sub(rb"Content-Length: \d+", b"Transfer-Encoding: chunked", head)
    return chunked + b"\r\n\r\n" + chunks + b"0\r\n\r\n"


def last(path: str, body: Any) -> bytes:
    return post(path, body, "Connection: close")


def old(path: str, body: Any) -> bytes:
    return post(path, body).replace(b"HTTP/1.1", b"HTTP/1.0")


WAYS = [plain, from_a_page, expecting_continue, in_chunks, last, old]


async def test_the_response_does_not_depend_on_how_the_request_is_framed() -> None:
    clients = [await started() for _ in WAYS]
    for call in CALLS:
        responses = []
        for way, client in zip(WAYS, clients, strict=True):
            *interim, response = await client.ask(
                way(*call), count=2 if way is expecting_continue else 1
            )
            assert [each.status for each in interim] == [100] * (way is expecting_continue)
            for name in ("Date", "Connection"):
                response.headers.pop(name, None)
            responses.append((response.status, response.headers, response.body))
        assert responses == [responses[0]] * len(WAYS), call
    counted = [
        {
            method.rpc.name: (method.started, method.handled)
            for method in client.port.counters.methods
        }
        for client in clients
    ]
    assert counted == [counted[0]] * len(WAYS)
    for client in clients:
        await client.stop()


SMUGGLED = [
    post("/v3/kv/put", {"key": "YQ=="}, "Content-Length: 3"),
    post("/v3/kv/put", {"key": "YQ=="}, "Content-Length: 15"),
    post("/v3/kv/put", b"0\r\n\r\n", "Transfer-Encoding: chunked"),
    post("/v3/kv/put", {"key": "YQ=="}, "Transfer-Encoding : chunked"),
    post("/v3/kv/put", {"key": "YQ=="}, "X-Feed: a\nTransfer-Encoding: chunked"),
    post("/v3/kv/put", {"key": "YQ=="}, "X-Null: a\0b"),
    post("/v3/kv/put", {"key": "YQ=="}).replace(b"Length: ", b"Length: +"),
    post("/v3/kv/put", {"key": "YQ=="}).replace(b"Length: 15", b"Length: 1_5"),
    post("/v3/kv/put", {"key": "YQ=="}).replace(b"\r\n", b"\n"),
    b"\0\1\2\3 nonsense\r\n\r\n",
]


@pytest.mark.parametrize("raw", SMUGGLED, ids=[repr(raw[60:110]) for raw in SMUGGLED])
async def test_ambiguous_requests_are_rejected(
    client: Client, raw: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    assert (await client.until_closed(raw + put(b"b"))).split()[1] == b"400"
    assert client.calls == 0
    assert not caplog.records, "a client can fill the log"


@settings(max_examples=examples(15), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    calls=st.lists(
        st.tuples(st.sampled_from(CALLS), st.sampled_from([plain, from_a_page, in_chunks])),
        min_size=1,
        max_size=6,
    ),
    cuts=st.lists(st.integers(0, 2000), max_size=5),
)
def test_a_pipeline_split_anywhere_matches_separate_requests(
    calls: list[tuple[tuple[str, Any], Any]], cuts: list[int]
) -> None:
    async def run() -> None:
        piped, single = await started(), await started()
        raws = [way(*call) for call, way in calls]
        stream = b"".join(raws)
        edges = sorted({0, len(stream), *(cut % len(stream) for cut in cuts)})
        pieces = [stream[a:b] for a, b in pairwise(edges)]
        got = await piped.ask(*pieces, count=len(raws))
        expected = [(await single.ask(raw))[0] for raw in raws]
        assert [(a.status, a.body) for a in got] == [(a.status, a.body) for a in expected]
        await piped.stop()
        await single.stop()

    asyncio.run(run())


@pytest.mark.parametrize(
    "path", ["/v3/nothing", "/v3/kv/range/", "/v3/", "/v3/lock/", "/v3/election/lead"]
)
async def test_unknown_calls(client: Client, path: str) -> None:
    (response,) = await client.ask(post(path, {}))
    assert (response.status, response.json()["code"], response.json()["message"]) == (
        404,
        5,
        "Not Found",
    )


async def test_endpoints_outside_the_api(client: Client) -> None:
    moved = await client.get("/v3")
    assert (moved.status, moved.headers["Location"]) == (301, "/v3/")
    assert (await client.get("/")).status == 404
    assert (await client.get("/v2/keys")).status == 404
    assert (await client.get("/v3alpha/kv/range", "POST")).status == 404
    version = (await client.get("/version")).json()
    assert version["etcdserver"].startswith("3.7.")
    assert version["etcdserver"].replace(".", "").isdigit()
    assert version == version | {"etcdcluster": "3.7.0", "storage": "3.7.0"}
    assert version["esker"].startswith("0."), "and our own, beside what clients look for"
    rejected = await client.get("/version", "POST")
    assert (rejected.status, rejected.headers["Allow"]) == (405, "GET")
    assert (await client.get("/debug/vars")).json()["mvcc.revision"] == 1


@pytest.mark.parametrize("path", ["/health", "/version", "/debug/vars", "/livez"])
async def test_pages_reject_head_requests(client: Client, path: str) -> None:
    assert (await client.get(path)).status == 200
    response = await client.until_closed(
        f"HEAD {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode()
    )
    assert response.startswith(b"HTTP/1.1 405")
    assert b"Allow: GET\r\n" in response


async def test_content_encoding_is_ignored(client: Client) -> None:
    (response,) = await client.ask(post("/v3/kv/range", {"key": "YQ=="}, "Content-Encoding: gzip"))
    assert response.status == 200


@pytest.mark.parametrize("body", [b"{", b"[]", b"1"])
async def test_a_server_stream_rejects_a_malformed_request(client: Client, body: bytes) -> None:
    (response,) = await client.ask(post("/v3/maintenance/snapshot", body))
    assert (response.status, response.json()["code"]) == (400, 3)


async def test_the_query_is_ignored(client: Client) -> None:
    (response,) = await client.ask(post("/v3/kv/range?pretty=true", {"key": "YQ=="}))
    assert response.status == 200


async def test_host_whitelist() -> None:
    client = await started(host_whitelist=("good.example",))
    assert (await client.get("/version", host="evil.example")).status == 421
    assert (await client.get("/version", host="Good.example:2379")).status == 200
    (response,) = await client.ask(get(b"a"))
    assert response.status == 421
    (response,) = await client.ask(get(b"a").replace(b"here", b"good.example"))
    assert response.status == 200
    for broken in (b"[", b"good.example]", b"[::1", "\u2100".encode()):
        (response,) = await client.ask(get(b"a").replace(b"here", broken))
        assert response.status == 421, broken
    await client.stop()


async def test_bodies_beyond_the_limit(client: Client) -> None:
    announced = put(b"a").replace(b"Content-Length: ", b"Content-Length: 9999999")
    (response,) = await client.ask(announced)
    assert (response.status, response.json()["code"]) == (429, 8)
    assert response.json()["message"].startswith("grpc: received message larger than max (9999999")
    chunk = b"186a0\r\n" + b" " * 100_000 + b"\r\n"
    head = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    (response,) = await client.ask(head, *[chunk] * 45)
    assert response.status == 429


async def test_large_ranges_either_way(client: Client) -> None:
    await client.add_keys(2500, b"v" * 600)
    request = {"key": b64(b"k"), "range_end": b64(b"l")}
    (fast,) = await client.ask(post("/v3/kv/range", request))
    (slow,) = await client.ask(post("/v3/kv/range", request, "Origin: http://browser"))
    assert fast.body == slow.body
    assert len(fast.json()["kvs"]) == 2500


async def test_maintenance_calls(client: Client) -> None:
    path, parts = "/v3/maintenance/", client.member.parts
    parts.database.defragment = AsyncMock()
    parts.database.hash = AsyncMock(return_value=2**32 - 1)
    parts.database.hash_kv = AsyncMock(side_effect=lambda revision: (99, revision, 3, 8))
    client.member.set_members(Member(MEMBER))
    hashed = {"hash": 99, "compact_revision": "3", "hash_revision": "5"}
    for call, request, expected in (
        ("defragment", {}, {}),
        ("hash", {}, {"header": HEADER | {"revision": "1"}, "hash": 2**32 - 1}),
        ("hashkv", {"revision": 5}, {"header": HEADER | {"revision": "8"}, **hashed}),
        ("transfer-leadership", {"targetID": str(MEMBER)}, {}),
    ):
        (response,) = await client.ask(post(path + call, request))
        assert (response.status, response.json()) == (200, expected)
    histograms = parts.histograms
    assert (observations(histograms.defragment), observations(histograms.hash_rev)) == (1, 1)


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [(NotLeader(), 400, 9), (Compacted(1, 2), 400, 11), (RequestTimedOut(), 503, 14)],
)
async def test_maintenance_errors(client: Client, error: Exception, status: int, code: int) -> None:
    parts, fail = client.member.parts, Mock(side_effect=error)
    parts.database.defragment = parts.database.hash = parts.database.hash_kv = fail
    parts.database.open_snapshot = parts.consensus.transfer_leadership = fail
    for call in ("defragment", "hash", "hashkv", "transfer-leadership"):
        (response,) = await client.ask(post("/v3/maintenance/" + call, {}))
        assert (response.status, response.json()["code"]) == (status, code)
    (response,) = await client.ask(post("/v3/maintenance/snapshot", {}))
    assert (response.status, response.json()["error"]["grpc_code"]) == (status, code)


@pytest.mark.parametrize(
    ("name", "body", "expected"),
    [
        (
            "add",
            {"peerURLs": ["c"], "is_learner": False, "isLearner": True},
            called(["c"], None, is_learner=True),
        ),
        ("remove", {"ID": str(2**64 - 1)}, called(2**64 - 1, None)),
        ("promote", {"ID": str(2**64 - 1)}, called(2**64 - 1, None)),
        ("update", {"ID": 7, "peerURLs": ["d"]}, called(7, ["d"], None)),
    ],
)
async def test_membership(client: Client, name: str, body: dict[str, Any], expected: Any) -> None:
    change = AsyncMock(return_value=MembersResponse([Member(7)], Member(9, isLearner=True)))
    setattr(client.member.parts.member_changes, name, change)
    (response,) = await client.ask(post("/v3/cluster/member/" + name, body))
    assert change.await_args_list == [expected]
    added = {"member": {"ID": "9", "isLearner": True}} if name == "add" else {}
    assert response.json() == {"header": HEADER, "members": [{"ID": "7"}], **added}


async def test_snapshot_stream(client: Client, tmp_path: Path) -> None:
    data = bytes(range(256)) * 300
    file = client.member.set_snapshot(tmp_path, data)
    (response,) = await client.ask(post("/v3/maintenance/snapshot", {}))
    assert response.status == 200
    assert response.body.endswith(b"\n")
    messages = [json.loads(line)["result"] for line in response.body.splitlines()]
    blobs = [b64decode(message["blob"]) for message in messages]
    assert b"".join(blobs[:-1]) == data
    assert blobs[-1] == hashlib.sha256(data).digest()
    assert max(map(len, blobs)) == 32 << 10
    left = len(data)
    for message, blob in zip(messages[:-1], blobs[:-1], strict=True):
        left -= len(blob)
        assert int(message.get("remaining_bytes", 0)) == left
    assert left == 0
    assert file.closed


async def test_stop_waits_for_requests_in_progress(client: Client) -> None:
    client.member.driver.applies = False
    pending = asyncio.create_task(client.ask(put(b"a")))
    await until(lambda: client.member.driver.commit_index == 1)
    stopping = asyncio.create_task(client.port.stop(5))
    await asyncio.sleep(0)
    client.member.driver.resume()
    assert (await pending)[0].status == 200
    await stopping
    with pytest.raises(OSError):
        await client.ask(put(b"a"))


async def test_stop_does_not_wait_forever(client: Client) -> None:
    client.member.driver.applies = False
    requests = [put(b"a"), post("/v3/kv/put", {"key": "YQ=="}, "Origin: http://browser")]
    pending = [asyncio.create_task(client.until_closed(raw)) for raw in requests]
    await until(lambda: client.member.driver.commit_index == 2)
    await client.port.stop(0.05)
    assert (await asyncio.gather(*pending, return_exceptions=True))[0] == b""


async def test_connections_are_bounded(client: Client) -> None:
    connections = client.port.http.clients.connections
    connections.limit = 2
    opened = [await asyncio.open_connection(*client.address) for _ in range(2)]
    opened[0][1].write(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await read_response(opened[0][0])).status == 200
    (refusal,) = await client.ask(get(b"a"))
    assert (refusal.status, refusal.json()["message"]) == (503, f"esker: {connection_limit(2)}")
    http2 = H2Connection()
    http2.initiate_connection()
    (goaway,) = http2.receive_data(await client.until_closed(http2.data_to_send()))
    assert (goaway.last_stream_id, goaway.additional_data.decode()) == (0, connection_limit(2))
    silent = [await asyncio.open_connection(*client.address) for _ in range(REFUSALS_MAX + 1)]
    assert await silent[0][0].read() == b"" and not silent[1][0].at_eof()
    for _, writer in silent:
        writer.close()
    opened[0][1].close()
    opened[1][1].close()
    await until(lambda: not connections.open)
    assert (await client.ask(get(b"a")))[0].status == 200


async def test_metrics_only_listener(client: Client) -> None:
    (client.address,) = await client.port.start(["http://127.0.0.1:0"], metrics_only=True)
    assert (await client.get("/health")).json() == {"health": "true", "reason": ""}
    assert b"etcd_server_has_leader 1\n" in (await client.get("/metrics")).body
    assert (await client.get("/version")).status == 404
    assert (await client.get("/ui/")).status == 404
    (response,) = await client.ask(get(b"a"))
    assert response.status == 404


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> tuple[Tls, ssl.SSLContext]:
    """A listener's TLS configuration and a client context that trusts its certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "here")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(hours=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("here")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    path = tmp_path_factory.mktemp("tls") / "both.pem"
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    path.write_bytes(private + certificate.public_bytes(serialization.Encoding.PEM))
    listener = client_listener(NodeConfig(cert_file=str(path), key_file=str(path)))
    assert listener is not None
    return listener, ssl.create_default_context(cafile=str(path))


LOOPS = pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
@LOOPS
def test_every_kind_of_transport(loop: Any, secure: bool, tls: tuple[Tls, ssl.SSLContext]) -> None:
    """Large requests and responses, a malformed request, and an idle connection at shutdown."""

    async def run() -> None:
        port = LoneMember().client_port
        url = "https://127.0.0.1:0" if secure else "http://127.0.0.1:0"
        (address,) = await port.start([url], tls[0])
        how: dict[str, Any] = {"ssl": tls[1], "server_hostname": "here"} if secure else {}
        reader, writer = await asyncio.open_connection(*address, **how)
        writer.write(put(b"a", b"x" * 300_000) + get(b"a"))
        for _ in range(2):
            response = await asyncio.wait_for(read_response(reader), 5)
            assert response.status == 200
        assert len(response.json()["kvs"][0]["value"]) == 400_000
        writer.write(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await asyncio.wait_for(read_response(reader), 5)).status == 200
        rejected, rejected_writer = await asyncio.open_connection(*address, **how)
        rejected_writer.write(b"GET / HTTP/x\r\n\r\n")
        assert b"400 Bad Request" in await asyncio.wait_for(rejected.read(), 5)
        await asyncio.wait_for(port.stop(3600.0), 5)
        assert await asyncio.wait_for(reader.read(), 5) == b""
        writer.close()
        rejected_writer.close()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())


@pytest.mark.parametrize("schemes", [("http", "https"), ("https", "http")])
@LOOPS
def test_plaintext_and_tls_share_a_port(
    loop: Any, schemes: tuple[str, str], tls: tuple[Tls, ssl.SSLContext]
) -> None:
    async def run() -> None:
        port = LoneMember().client_port
        with socket.create_server(("127.0.0.1", 0)) as probe:
            number = probe.getsockname()[1]
        (address,) = await port.start([f"{each}://127.0.0.1:{number}" for each in schemes], tls[0])
        try:
            for how in ({}, {"ssl": tls[1], "server_hostname": "here"}):
                reader, writer = await asyncio.open_connection(*address, **how)
                writer.write(get(b"a"))
                assert (await read_response(reader)).status == 200
                writer.close()
        finally:
            await port.stop(0.1)

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())


def connect(address: tuple[str, int], context: ssl.SSLContext | None) -> socket.socket:
    """Return a blocking socket. With a `context`, it uses TLS with the fixture `tls`."""
    plain = socket.create_connection(address, timeout=10)
    return context.wrap_socket(plain, server_hostname="here") if context else plain


@pytest.mark.parametrize("scheme", ["http", "https"])
@LOOPS
def test_stop_does_not_wait_for_idle_connections_of_monitors(
    loop: Any, scheme: str, tls: tuple[Tls, ssl.SSLContext]
) -> None:
    """The clients read nothing while the member stops, so they do not confirm the end of TLS."""

    def after_page(address: tuple[str, int], path: str) -> socket.socket:
        idle = stack.enter_context(connect(address, tls[1] if scheme == "https" else None))
        idle.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        with http.client.HTTPResponse(idle) as response:
            response.begin()
            assert response.status == 200 and response.read() and not response.will_close
        return idle

    async def run() -> list[socket.socket]:
        port = LoneMember().client_port
        urls = [f"{scheme}://127.0.0.1:0"]
        (clients,) = await port.start(urls, tls[0])
        (metrics,) = await port.start(urls, tls[0], metrics_only=True)
        pages = [(clients, "/version"), *product((clients, metrics), ("/health", "/metrics"))]
        try:
            idle = [await asyncio.to_thread(after_page, *page) for page in pages]
            await asyncio.wait_for(port.stop(grace=3600), 10)
        finally:
            await port.stop(grace=0)  # uvloop does not close while a connection is open.
        return idle

    with ExitStack() as stack, asyncio.Runner(loop_factory=loop) as runner:
        assert [each.recv(1) for each in runner.run(run())] == [b""] * 5


@pytest.mark.parametrize(("scheme", "kib_max"), [("http", 12), ("https", 256 + 24)])
def test_an_idle_grpc_connection_with_a_watch_needs_little_memory(
    scheme: str, kib_max: int, tls: tuple[Tls, ssl.SSLContext]
) -> None:
    """`tracemalloc` sees the memory of Python, but not that of OpenSSL. With TLS it also counts
    uvloop's read buffer of 256 KiB, whose pages take memory only after data has arrived in them.
    """
    count = 100

    def watch(address: tuple[str, int], key: bytes) -> int:
        """Return only the descriptor, so that the objects of the client are not measured."""
        client = GrpcClient()
        request = protobuf.writer(WatchRequest)(WatchRequest(WatchCreateRequest(key)))
        client.send(client.begin("etcdserverpb.Watch/Watch"), request)
        with connect(address, tls[1] if scheme == "https" else None) as connection:
            connection.sendall(client.take())
            while not list(client.receive(data := connection.recv(4096))):
                assert data, "the member has closed the connection"
            connection.sendall(client.take())
            return connection.detach()

    async def run() -> int:
        member = LoneMember()
        (address,) = await member.client_port.start([f"{scheme}://127.0.0.1:0"], tls[0])
        await member.client_port.http.clients.load_app()
        descriptors = []
        try:
            # The first call makes objects that all connections share.
            descriptors.append(await asyncio.to_thread(watch, address, b"first"))
            tracemalloc.start()
            for number in range(count):
                descriptors.append(await asyncio.to_thread(watch, address, b"key/%d" % number))
            gc.collect()
            assert member.parts.watches.store.status().watchers == count + 1
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
            for descriptor in descriptors:
                os.close(descriptor)
            await member.stop()

    assert uvloop.run(run()) / count < kib_max * 1024


async def test_silent_connections_do_not_displace_a_login(tls: tuple[Tls, ssl.SSLContext]) -> None:
    member = LoneMember()
    root_role = AuthUserGrantRoleRequest("root", "root")
    await member.change(UserAddRequest("root", b"hash"), root_role, AuthEnableRequest())
    port = member.client_port
    port.http.clients.connections.limit = 5
    (address,) = await port.start(["https://127.0.0.1:0"], tls[0])
    how: dict[str, Any] = {"ssl": tls[1], "server_hostname": "here"}
    reader, writer = await asyncio.open_connection(*address, **how)
    silent = [socket.create_connection(address) for _ in range(30)]
    _, last = await asyncio.open_connection(*address, **how)
    writer.write(get(b"a"))
    assert (await read_response(reader)).status == 400  # It has not logged in yet.
    for connection in (writer, last, *silent):
        connection.close()
    await port.stop(0.1)


@LOOPS
def test_pending_handshakes_count_toward_the_limit(
    loop: Any, tls: tuple[Tls, ssl.SSLContext]
) -> None:
    """Silent connections are dropped when other clients need their slots."""

    async def run() -> None:
        port = LoneMember().client_port
        connections = port.http.clients.connections
        connections.limit = 3
        (address,) = await port.start(["https://127.0.0.1:0"], tls[0])
        how: dict[str, Any] = {"ssl": tls[1], "server_hostname": "here"}
        # They wait in the backlog until the next loop iteration.
        silent = [socket.create_connection(address) for _ in range(30)]
        active = []
        for _ in range(3):
            reader, writer = await asyncio.open_connection(*address, **how)
            writer.write(get(b"a"))
            assert (await read_response(reader)).status == 200
            assert len(connections.open) + connections.listeners[0].pending <= 3 + PENDING_SPARE
            active.append(writer)
        reader, refused = await asyncio.open_connection(*address, **how)
        refused.write(get(b"a"))
        assert connection_limit(3).encode() in (await read_response(reader)).body
        for writer in (*active, refused):
            writer.close()
        for connection in silent:
            connection.close()
        await port.stop(0.1)

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())
