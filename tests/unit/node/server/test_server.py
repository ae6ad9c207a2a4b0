"""The HTTP server over real sockets."""

from __future__ import annotations

import asyncio
import hashlib
import http.client
import json
import socket
import ssl
from base64 import b64decode
from contextlib import ExitStack
from itertools import product
from typing import Any

import pytest
import uvloop
from h2.connection import H2Connection

from esker.node.config.settings import NodeConfig
from esker.node.net.tls import Tls, client_listener
from esker.node.net.tls_listener import PENDING_SPARE
from esker.node.runtime.callbacks import wait_for_result
from esker.node.server.refusals import REFUSALS_MAX
from esker.node.services.methods import ANONYMOUS
from esker.protocol.errors import NoLeader, UnsupportedForLearner
from esker.protocol.messages import CompactionRequest, EmptyMessage, Member, PutRequest
from esker.protocol.rpcs import Kind
from esker.protocol.status import connection_limit
from tests.cluster.certificates import Authority
from tests.unit.node.auth_fixture import ENABLE_AUTH
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.unit.node.raw_http import HEADER, get, post, put
from tests.unit.node.server.http_client import Client, read_response, started
from tests.waiting import until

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
    post("/v3/kv/put", {"key": "YQ=="}, "X-Long: " + "a" * 9000),
    post("/v3/kv/put?" + "a" * 9000, {"key": "YQ=="}),
]


async def test_ambiguous_and_oversized_heads_are_rejected(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for raw in SMUGGLED:
        assert (await client.until_closed(raw + put(b"b"))).split()[1] == b"400", raw
    assert client.calls == 0
    assert not caplog.records, "a client can fill the log"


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


async def test_a_preflight_succeeds(client: Client) -> None:
    raw = b"OPTIONS /v3/kv/put HTTP/1.1\r\nHost: x\r\nOrigin: http://browser\r\n\r\n"
    (response,) = await client.ask(raw)
    assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, "*")
    assert "POST" in response.headers["Access-Control-Allow-Methods"]
    assert "authorization" in response.headers["Access-Control-Allow-Headers"]


async def test_host_whitelist() -> None:
    client = await started(host_whitelist=("good.example",))
    assert (await client.get("/version", host="evil.example")).status == 421
    assert (await client.get("/version", host="Good.example:2379")).status == 200
    paths = ("/v3/kv/put", "/v3/watch", "/ui/", "/nothing", "/health", "/metrics")
    for path, method in product(paths, ("POST", "GET", "OPTIONS")):
        assert (await client.get(path, method)).status == 421
    assert client.calls == 0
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


async def test_snapshot_stream(client: Client) -> None:
    data = bytes(range(256)) * 300
    closed = client.member.set_snapshot(data)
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
    assert closed.is_set()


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
    authority = Authority(tmp_path_factory.mktemp("tls"))
    certificate, key = authority.issue("member")
    listener = client_listener(NodeConfig(cert_file=str(certificate), key_file=str(key)))
    assert listener is not None
    return listener, ssl.create_default_context(cafile=str(authority.certificate))


LOOPS = pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])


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
            for how in ({}, {"ssl": tls[1], "server_hostname": "127.0.0.1"}):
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
    return context.wrap_socket(plain, server_hostname="127.0.0.1") if context else plain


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


async def test_silent_connections_do_not_displace_a_login(
    member: LoneMember, tls: tuple[Tls, ssl.SSLContext]
) -> None:
    await member.change(*ENABLE_AUTH)
    port = member.client_port
    port.http.clients.connections.limit = 5
    (address,) = await port.start(["https://127.0.0.1:0"], tls[0])
    how: dict[str, Any] = {"ssl": tls[1], "server_hostname": "127.0.0.1"}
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
        how: dict[str, Any] = {"ssl": tls[1], "server_hostname": "127.0.0.1"}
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


# -- the services behind the paths


async def test_only_a_linearizable_member_list_needs_the_leader(client: Client) -> None:
    member, path = client.member, "/cluster/member/list"
    member.set_members(Member(MEMBER, "one"))
    listed = 200, {"header": HEADER, "members": [{"ID": "5", "name": "one"}]}
    assert await member.ask(path, {"linearizable": True}) == listed
    member.parts.consensus.linearizable = lambda done: done(NoLeader())
    assert (await member.ask(path, {"linearizable": True}))[0] == 503
    assert await member.ask(path) == listed


@pytest.mark.parametrize("physical", [False, True])
async def test_only_a_physical_compaction_waits_for_the_deletes(
    client: Client, physical: bool
) -> None:
    member = client.member
    await member.change(*[PutRequest(b"a")] * 300)  # More than the compactor deletes in one step.
    compact, request = member.methods["KV/Compact"].handler, CompactionRequest(300, physical)
    await wait_for_result(lambda done: compact(request, None, done))
    assert member.parts.replica.compactor.idle == physical


async def test_a_learner_serves_only_its_status_ranges_and_snapshots(member: LoneMember) -> None:
    member.set_members(Member(MEMBER, isLearner=True), Member(6))
    for name, method in member.methods.items():
        if name in (
            *("KV/Range", "Maintenance/Status", "Maintenance/Snapshot", "Maintenance/Space"),
            *("Maintenance/MemberStatus", "Maintenance/Times", "Maintenance/Top"),
        ):
            continue
        arguments = (None, ANONYMOUS) if method.rpc.kind is Kind.DUPLEX else (None, None, print)
        with pytest.raises(UnsupportedForLearner):
            method.handler(*arguments)
    status = member.methods["Maintenance/Status"].handler
    assert (await wait_for_result(lambda done: status(EmptyMessage(), None, done))).isLearner
