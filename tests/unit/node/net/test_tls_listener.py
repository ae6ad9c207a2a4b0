"""The TLS port, on both event loops: the certificate comes first, the protocol after it. Most tests
use the transport between members as that protocol.
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import uvloop

from esker.node.config.load import load
from esker.node.config.settings import NodeConfig
from esker.node.net.peer_address import AddressCheck
from esker.node.net.peer_sockets import TlsSockets, peer_sockets, source_address
from esker.node.net.tls import client_listener, peer_dialer, peer_listener
from esker.node.net.tls_listener import listen_tls
from esker.raft.net.sockets import PeerUrl, Sockets
from tests.cluster.certificates import Authority
from tests.unit.raft.transport_fixture import (
    Member,
    Source,
    ends,
    message,
    open_raw,
    snapshot_message,
)
from tests.waiting import eventually

LOOPS = [asyncio.new_event_loop, uvloop.new_event_loop]

Run = Callable[..., None]


@pytest.fixture(params=LOOPS, ids=lambda loop: loop.__module__)
def run(request: pytest.FixtureRequest) -> Run:
    def run(scenario: Callable[..., Any], *arguments: object) -> None:
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(asyncio.wait_for(scenario(*arguments), 20))

    return run


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"))


def config_of(authority: Authority, **more: Any) -> NodeConfig:
    """Peers that have a certificate of `authority`, and trust it."""
    certificate, key = authority.issue("member")
    return NodeConfig(
        peer_cert_file=str(certificate),
        peer_key_file=str(key),
        peer_trusted_ca_file=str(authority.certificate),
        **more,
    )


async def started(number: int, sockets: Sockets | None, scheme: str = "https") -> Member:
    member = Member(number, scheme=scheme, sockets=sockets)
    await member.transport.start(member.recorder)
    return member


async def stopped(*members: Member) -> None:
    for member in members:
        await member.transport.stop()
        assert member.recorder.errors == []


# -- two members


async def exchange(sockets: Sockets) -> None:
    """Messages, a call and a snapshot from one member to another."""
    one, two = await started(1, sockets), await started(2, sockets)
    await one.connected(two)
    big = bytes(100_000)
    for index in range(30):
        one.transport.send([message(2, index=index, data=big), message(2, index=index)])
    await two.recorder.until(lambda: len(two.recorder.messages) == 60)
    assert [m.index for m in two.recorder.messages] == [i for i in range(30) for _ in range(2)]
    assert await one.transport.call(2, 1, b"hello") == b"1:hello"
    source = Source(big * 20)
    one.transport.send_snapshot(snapshot_message(), source)
    await one.recorder.until(lambda: one.recorder.results)
    assert one.recorder.results == [(2, True)]
    assert two.recorder.sinks[0].data == source._data
    await stopped(one, two)


def test_exchange_over_tls(run: Run, ours: Authority) -> None:
    run(exchange, peer_sockets(config_of(ours)))


async def no_connection(one: Sockets, two: Sockets) -> None:
    """Member 1 wants TLS and cannot connect to member 2."""
    dialing, listening = await started(1, one), await started(2, two)
    dialing.dial(2, listening.url)
    await eventually(lambda: dialing.transport.counters[2].connect_failures)
    dialing.transport.send([message(2)])
    await dialing.recorder.until(lambda: dialing.recorder.lost)
    assert dialing.transport.active_since(2) is None
    await eventually(lambda: not listening.transport.acceptor._handshakes)
    assert listening.recorder.messages == []
    await stopped(dialing, listening)


def test_a_certificate_with_a_disallowed_name(
    run: Run, ours: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    usual, strict = config_of(ours), config_of(ours, peer_cert_allowed_cn=("somebody",))
    for listener, dialer in ((strict, usual), (usual, strict)):
        side, other = peer_listener(listener), peer_dialer(dialer)
        assert side is not None and other is not None
        caplog.clear()
        run(no_connection, TlsSockets(side, other), TlsSockets(side, other))
        assert re.search("common name.*'member'.*'somebody'", caplog.text)


def dialing_as(authority: Authority, *, address: str, host: str = "", **more: Any) -> NodeConfig:
    certificate, key = authority.issue("dialer", address=address, host=host)
    files = {"peer_client_cert_file": str(certificate), "peer_client_key_file": str(key)}
    return config_of(authority, **files, **more)


def test_a_certificate_for_another_address(
    run: Run, ours: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """As in etcd, an allowed name does not make up for that."""
    config = dialing_as(ours, address="127.0.0.99", peer_cert_allowed_cn=("dialer", "member"))
    run(no_connection, peer_sockets(config), peer_sockets(config))
    assert re.search(r"rejected 127\.0\.0\.1: .*127\.0\.0\.99", caplog.text)
    run(exchange, peer_sockets(replace(config, peer_skip_client_san_verification=True)))


def test_a_peer_that_waits_for_a_lookup_loses_no_data(run: Run, ours: Authority) -> None:
    def addresses_of(name: str) -> list[str]:
        time.sleep(0.05)  # The dialer sends its hello meanwhile.
        return {"n1.example": ["127.0.0.1"]}[name]

    config = dialing_as(ours, address="127.0.0.99", host="n1.example")
    listener, dialer = peer_listener(config), peer_dialer(config)
    assert listener is not None and dialer is not None
    run(exchange, TlsSockets(listener, dialer, AddressCheck(addresses_of, lambda _: [])))


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_peer_that_leaves_during_the_lookup_is_forgotten(
    run: Run, ours: Authority, is_reset: bool
) -> None:
    asked, left, connections = threading.Event(), threading.Event(), set()

    def addresses_of(_: str) -> list[str]:
        asked.set()
        left.wait(20)
        return ["127.0.0.1"]

    class Counted(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            connections.add(self)

        def connection_lost(self, exc: Exception | None) -> None:
            connections.remove(self)

    async def scenario() -> None:
        config = dialing_as(ours, address="127.0.0.99", host="n1.example")
        tls, check = peer_listener(config), AddressCheck(addresses_of, lambda _: [])
        assert tls is not None
        listener = await listen_tls(tls, Counted, "127.0.0.1", 0, check=check)
        url = PeerUrl.parse(f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}")
        transport = await peer_sockets(config).connect(url, asyncio.Protocol)
        await eventually(asked.is_set)
        transport.abort() if is_reset else transport.close()
        await asyncio.sleep(0.02)
        left.set()
        await eventually(lambda: not listener.pending and not connections)
        listener.close()

    run(scenario)


def test_a_member_can_dial_from_the_address_in_its_certificate(run: Run, ours: Authority) -> None:
    config = dialing_as(ours, address="127.0.0.99")
    listener, dialer = peer_listener(config), peer_dialer(config)
    assert listener is not None and dialer is not None
    run(exchange, TlsSockets(listener, dialer, AddressCheck(), source="127.0.0.99"))


@pytest.mark.parametrize(("is_enabled", "source"), [(True, "10.0.0.1"), (False, "")])
def test_the_source_is_the_first_routable_address(is_enabled: bool, source: str) -> None:
    urls = "https://a.example:2380,https://127.0.0.1:2380,https://10.0.0.1:2380"
    gate = f"--feature-gates=SetMemberLocalAddr={str(is_enabled).lower()}"
    config = replace(load([gate], {}), initial_advertise_peer_urls=tuple(urls.split(",")))
    assert source_address(config) == source


async def canceled_dial(sockets: TlsSockets) -> None:
    """The reply arrives before the task resumes, as it does if the process is preempted."""
    server, client = (role.context() for role in sockets.roles)
    wrap_bio = client.wrap_bio

    def cancel_and_reply(incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> Any:
        dial.cancel()
        session = wrap_bio(incoming, outgoing, **options)
        peer = ssl.SSLContext.wrap_bio(server, outgoing, incoming, server_side=True)
        for side in (session, peer):
            with pytest.raises(ssl.SSLWantReadError):
                side.do_handshake()
        return session

    client.wrap_bio = cancel_and_reply
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
        url = PeerUrl(host=host, port=port, tls=True)
        dial = asyncio.create_task(sockets.connect(url, asyncio.Protocol))
        with pytest.raises(asyncio.CancelledError):
            await dial


def test_a_dial_that_is_canceled_during_the_handshake_logs_nothing(
    run: Run, ours: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    run(canceled_dial, peer_sockets(config_of(ours)))
    assert caplog.text == ""


async def close_at_every_step(config: NodeConfig) -> None:
    async def connect(port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"\x16")
        with closing(writer):
            await reader.read()

    listeners = []  # The garbage collector would close what they have forgotten.
    for steps in range(12):
        listener = await listen_tls(peer_listener(config), asyncio.Protocol, "127.0.0.1", 0)
        listeners.append(listener)
        await asyncio.sleep(0)
        client = asyncio.create_task(connect(listener.sockets[0].getsockname()[1]))
        for _ in range(steps):
            await asyncio.sleep(0)
        listener.close()
        with suppress(ConnectionError):
            await client


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # A canceled `sock_accept` drops its result.
def test_closing_leaves_no_client_waiting(ours: Authority) -> None:
    """A starting member replaces its listener while its peers dial."""
    uvloop.run(asyncio.wait_for(close_at_every_step(config_of(ours)), 20))


async def without_certificates() -> None:
    with pytest.raises(ValueError, match="without a certificate"):
        await started(1, None)
    plain = await started(1, None, "http")
    plain.dial(2, "https://127.0.0.1:1")
    await eventually(lambda: plain.transport.counters[2].connect_failures)
    await stopped(plain)


def test_https_needs_certificates(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    run(without_certificates)
    assert re.search("TLS.*no certificate", caplog.text)


async def plain_connection(sockets: Sockets) -> None:
    one, two = await started(1, None, "http"), await started(2, sockets)
    one.dial(2, two.url.replace("https:", "http:"))
    await eventually(lambda: one.transport.counters[2].connect_failures)
    await stopped(one, two)


def test_both_sides_log_why_a_plaintext_connection_is_rejected(
    run: Run, ours: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    run(plain_connection, peer_sockets(config_of(ours)))
    assert re.search("HTTP.*TLS", caplog.text)
    assert re.search(r"127\.0\.0\.1 .*plaintext", caplog.text)


# -- connections that do not finish their handshake


async def connect_concurrently(config: NodeConfig) -> None:
    tls = peer_listener(config)
    assert tls is not None
    listener = await listen_tls(tls, asyncio.Protocol, "127.0.0.1", 0)
    crowd = [socket.create_connection(listener.sockets[0].getsockname()) for _ in range(30)]
    for connection in crowd[:-3]:
        connection.setblocking(False)
        assert await asyncio.get_running_loop().sock_recv(connection, 1) == b""
        assert listener.pending <= 3
    listener.close()
    for connection in crowd:
        connection.close()


def test_the_bound_holds_when_many_connections_wait_to_be_accepted(
    run: Run, ours: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.node.net.tls_listener.PENDING_MAX", 3)
    run(connect_concurrently, config_of(ours))


async def unfinished(sockets: Sockets) -> None:
    two = await started(2, sockets)
    silent, half = await open_raw(two), await open_raw(two)
    half[1].write(b"\x16\x03\x01\x02\x00")
    for reader, writer in (silent, half):
        assert await ends(reader) == b""
        writer.close()
    await stopped(two)


def test_handshake_has_a_time_limit(
    run: Run, ours: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.node.net.tls_listener.HANDSHAKE_SECONDS", 0.05)
    run(unfinished, peer_sockets(config_of(ours)))


# -- alerts


def call(port: int, context: ssl.SSLContext) -> str:
    """Handshake, send a request and read; return the error that the client sees."""
    try:
        with (
            socket.create_connection(("127.0.0.1", port), 10) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
        ):
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n" * 1000)
            return f"no error, but {connection.recv(100)!r}"
    except ssl.SSLError as error:
        return error.reason


async def assert_rejected(config: NodeConfig, context: ssl.SSLContext, alert: str) -> None:
    tls = client_listener(config)
    assert tls is not None
    listener = await listen_tls(tls, asyncio.Protocol, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    assert await asyncio.to_thread(call, port, context) == alert
    await eventually(lambda: not listener.pending)
    listener.close()


ALERTS = [
    (ssl.TLSVersion.TLSv1_2, "none", "SSLV3_ALERT_HANDSHAKE_FAILURE"),
    (ssl.TLSVersion.TLSv1_3, "none", "TLSV13_ALERT_CERTIFICATE_REQUIRED"),
    (ssl.TLSVersion.TLSv1_2, "another authority's", "TLSV1_ALERT_UNKNOWN_CA"),
    (ssl.TLSVersion.TLSv1_3, "expired", "SSLV3_ALERT_CERTIFICATE_EXPIRED"),
]
"""The client's TLS version, the certificate that it shows, and the alert that it receives."""


@pytest.mark.parametrize("case", ALERTS, ids=lambda case: f"{case[0].name}, {case[1]}")
def test_client_without_the_required_certificate_receives_an_alert(
    run: Run, ours: Authority, tmp_path: Path, case: tuple[ssl.TLSVersion, str, str]
) -> None:
    version, shown, alert = case
    certificate, key = ours.issue("server")
    config = NodeConfig(
        cert_file=str(certificate),
        key_file=str(key),
        trusted_ca_file=str(ours.certificate),
        client_cert_auth=True,
    )
    context = ssl.create_default_context(cafile=str(ours.certificate))
    context.minimum_version = context.maximum_version = version
    if shown != "none":
        expired = shown == "expired"
        issuer = ours if expired else Authority(tmp_path, "other")
        context.load_cert_chain(*issuer.issue("client", expired=expired))
    run(assert_rejected, config, context, alert)
