"""Real transports on the loopback: connections, messages, calls, snapshots and rejections."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import socket
import struct

import pytest
import uvloop

from esker.raft.codec import encode_message
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.types import Entry, Snapshot
from esker.raft.net.accepting import HANDSHAKES_MAX, IncomingHandshake
from esker.raft.net.discovery import Discovery
from esker.raft.net.framing import FrameType, pack_frame
from esker.raft.net.handshake import (
    OLD_RESPONSE,
    VERSION,
    Confirmation,
    Hello,
    HelloReply,
    StreamKind,
    Verdict,
    read_hello_reply,
)
from esker.raft.net.outgoing_stream import CALL_BYTES_MAX
from esker.raft.net.snapshot_stream import CHUNK_BYTES, stream_snapshot
from esker.raft.net.sockets import NewProtocol, PeerUrl, PlainSockets
from esker.raft.net.transport import CallFailed, PeerUnavailable
from tests.unit.node.server.connection_fixture import FakeTransport
from tests.unit.raft.transport_fixture import (
    CHALLENGE,
    CLUSTER,
    Member,
    Source,
    StartMember,
    ends,
    greeted,
    hello,
    message,
    open_raw,
    read_whole_reply,
    snapshot_message,
)
from tests.waiting import eventually, turns

# -- messages


async def test_messages_arrive_in_order_and_are_counted(start_member: StartMember) -> None:
    one, two, three = await start_member(1), await start_member(2), await start_member(3)
    await one.connected(two)
    await one.connected(three)
    await one.recorder.until(lambda: {m for m, _ in one.recorder.round_trips} == {2, 3})
    big = bytes(100_000)
    for index in range(50):
        one.transport.send([message(2, index=index, data=big), message(3), message(2, index=index)])
    await two.recorder.until(lambda: len(two.recorder.messages) == 100)
    await three.recorder.until(lambda: len(three.recorder.messages) == 50)
    assert [m.index for m in two.recorder.messages] == [i for i in range(50) for _ in range(2)]
    assert two.recorder.messages[0].entries == [Entry(1, 1, 0, big)]
    counters = one.transport.counters[2]
    assert counters.dropped_messages == 0
    received = two.transport.counters[1]
    ping, descriptions = 5 + 8, 2 * 5
    assert received.received_bytes - counters.sent_bytes in (ping, ping + 5, ping + descriptions)


async def test_messages_without_a_connection_are_dropped_and_reported_once(
    one: Member, two: Member
) -> None:
    url = two.url
    await two.transport.stop()
    one.dial(2, url)
    one.transport.send([message(2)])
    one.transport.send([message(2), message(2), message(99)])
    await one.recorder.until(lambda: one.recorder.lost)
    assert one.recorder.lost == [2]
    assert one.transport.counters[2].dropped_messages == 3


async def test_messages_to_a_peer_that_does_not_read_are_dropped_and_reported(
    start_member: StartMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.peer.BUFFER_BYTES_MAX", 1_000_000)
    one = await start_member(1)
    accepted: list[asyncio.StreamWriter] = []

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        accepted.append(writer)
        writer.write(await reply_to(reader))
        writer.transport.pause_reading()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    one.dial(2, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    await eventually(lambda: one.transport.active_since(2))
    big = message(2, data=bytes(500_000))
    for _ in range(100):
        one.transport.send([big])
    await one.recorder.until(lambda: one.recorder.lost)
    counters = one.transport.counters[2]
    assert counters.dropped_messages > 0
    assert one.recorder.lost == [2]
    server.close()
    accepted[0].transport.abort()


async def reply_to(reader: asyncio.StreamReader, response: bytes | None = None) -> bytes:
    """The HelloReply of member 2 to a Hello, perhaps with a wrong response."""
    data = await reader.readexactly(len(hello().pack()))
    response = data[-len(CHALLENGE) :] if response is None else response
    return HelloReply(2, Verdict.ACCEPTED, CLUSTER, 2, response, CHALLENGE).pack()


async def test_a_message_that_is_too_long_is_dropped(
    start_member: StartMember, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.peer.FRAME_BYTES_MAX", 10_000)
    one, two = await start_member(1), await start_member(2)
    await one.connected(two)
    one.transport.send([message(2, data=bytes(10_000)), message(2, index=5)])
    await two.recorder.until(lambda: two.recorder.messages)
    assert [m.index for m in two.recorder.messages] == [5]
    assert one.transport.counters[2].dropped_messages == 1
    assert "too long" in caplog.text


# -- connections


async def test_a_lost_connection_is_reported_and_opened_again(one: Member, two: Member) -> None:
    await one.connected(two)
    since = one.transport.active_since(2)
    two.break_connections()
    await one.recorder.until(lambda: len(one.recorder.round_trips) == 2)
    assert one.recorder.lost == [2]
    assert one.transport.active_since(2) > since
    assert one.transport.counters[2].connections_lost == 1
    one.transport.send([message(2)])
    await two.recorder.until(lambda: two.recorder.messages)


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_peer_that_exits_right_after_its_reply_is_dialed_again(factory) -> None:
    """uvloop raises RuntimeError for a write to a closed connection, which would stop a member."""

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reply_to(reader))
        writer.close()

    async def dial() -> None:
        one, server = Member(1), await asyncio.start_server(accept, "127.0.0.1", 0)
        await one.transport.start(one.recorder)
        one.dial(2, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        counters = one.transport.counters[2]
        await eventually(lambda: one.recorder.errors or counters.connect_failures >= 2)
        await one.transport.stop()
        server.close()
        assert not one.recorder.errors

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(dial())


async def test_the_second_url_is_tried_when_the_first_is_dead(start_member: StartMember) -> None:
    one, two, three = await start_member(1), await start_member(2), await start_member(3)
    dead = three.url
    await three.transport.stop()
    one.dial(2, dead, two.url)
    await one.recorder.until(lambda: one.recorder.round_trips)
    assert one.transport.counters[2].connect_failures == 1
    assert one.recorder.dead == [], "the member responds at one of its URLs"


async def test_a_member_that_returns_is_connected_as_soon_as_it_connects(
    start_member: StartMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.peer.BACKOFF_SECONDS", (3600.0, 3600.0))
    one, two = await start_member(1), await start_member(2)
    two.roster.known.discard(1)
    one.dial(2, two.url)
    await eventually(lambda: one.transport.counters[2].connect_failures)
    two.roster.known.add(1)
    two.dial(1, one.url)
    await one.recorder.until(lambda: one.recorder.round_trips)
    assert one.transport.active_since(2) is not None


class StaleDns(PlainSockets):
    """Host names lead to `target`, to nowhere if that is None, or to a black hole."""

    def __init__(self, target: PeerUrl | str | None) -> None:
        self.target = target

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        if url.address or not url.has_host_name:
            return await super().connect(url, new_protocol)
        if isinstance(self.target, PeerUrl):
            return await super().connect(self.target, new_protocol)
        if self.target is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return await asyncio.Future()


@pytest.mark.parametrize("stale", ["unknown name", "black hole", "another member"])
async def test_a_member_is_reached_where_it_connects_from_if_dns_is_stale(
    start_member: StartMember, monkeypatch: pytest.MonkeyPatch, stale: str
) -> None:
    monkeypatch.setattr("esker.raft.net.dialing.HANDSHAKE_SECONDS", 3600.0)
    two, three = await start_member(2), await start_member(3)
    targets = {"unknown name": None, "another member": PeerUrl.parse(three.url)}
    dns = StaleDns(targets.get(stale, stale))
    one = await start_member(1, sockets=dns)
    one.dial(2, f"http://two.test:{two.address[1]}")
    await two.connected(one)
    await one.recorder.until(lambda: one.recorder.round_trips)
    one.transport.send([message(2)])
    await two.recorder.until(lambda: two.recorder.messages)


async def test_the_process_at_the_url_wins_against_a_copy(start_member: StartMember) -> None:
    """A copy of member 2 was reached by its address, while the original was down."""
    dns = StaleDns(None)
    one, copy, original = await start_member(1, sockets=dns), *[await start_member(2) for _ in "ab"]
    one.dial(2, f"http://two.test:{copy.address[1]}")
    await copy.connected(one)
    await one.recorder.until(lambda: one.recorder.round_trips)
    copy.roster.peers.clear()
    copy.roster.changed()
    dns.target = PeerUrl.parse(original.url)
    reader, writer = await asyncio.open_connection(*one.address, local_addr=("127.0.0.2", 0))
    writer.write(hello(2, 1).pack())
    writer.write(Confirmation((await read_whole_reply(reader)).challenge, b"").pack())
    await eventually(lambda: original.transport.acceptor.has_stream_of(1))
    writer.close()


async def test_there_is_a_pause_after_a_connection_that_broke_immediately(
    start_member: StartMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.peer.BACKOFF_SECONDS", (3600.0, 3600.0))
    one, two = await start_member(1), await start_member(2)
    await one.connected(two)
    two.break_connections()
    await one.recorder.until(lambda: one.recorder.lost)
    await turns(20)
    assert one.transport.active_since(2) is None
    assert one.transport.counters[2].connections_lost == 1


async def test_a_member_is_not_gone_while_its_own_stream_is_open(one: Member, two: Member) -> None:
    """A closed listener, or a firewall in one direction, is not the end of a process."""
    await one.connected(two)
    await two.connected(one)
    for listener in two.transport._listeners:
        listener.close()
    two.break_connections()
    await eventually(lambda: one.transport._peers[2].refused)
    two.transport.send([message(1, sender=2)])
    await one.recorder.until(lambda: one.recorder.messages)
    assert one.recorder.dead == []
    one.break_connections()
    await one.recorder.until(lambda: one.recorder.dead)
    assert set(one.recorder.dead) == {2}


async def test_an_open_stream_stays_when_the_member_gets_other_urls(
    start_member: StartMember,
) -> None:
    one, two, three = await start_member(1), await start_member(2), await start_member(3)
    one.dial(2, three.url)
    await eventually(lambda: one.transport.counters[2].connect_failures)
    one.dial(2, two.url)
    await one.recorder.until(lambda: one.recorder.round_trips)
    since = one.transport.active_since(2)
    one.dial(2, three.url)
    assert one.transport.active_since(2) == since, "it may not have moved yet"
    one.dial(2, two.url)
    assert one.transport.active_since(2) == since


async def test_connections_with_a_removed_member_are_closed(one: Member, two: Member) -> None:
    await one.connected(two)
    await two.connected(one)
    two.roster.known.discard(1)
    del two.roster.peers[1]
    two.roster.changed()
    await one.recorder.until(lambda: one.recorder.lost)
    assert two.transport.active_since(1) is None
    await eventually(lambda: two.recorder.dead == [1])
    await eventually(lambda: one.transport.counters[2].connect_failures)
    assert one.transport.active_since(2) is None


@pytest.mark.parametrize(
    "url",
    [
        "127.0.0.1:2380",
        "unix:///x",
        "http://host",
        "http://:2380",
        "http://h:99999",
        "http://a..b:1",
        "http://a\0b:1",
    ],
)
def test_bad_urls(url: str) -> None:
    with pytest.raises(ValueError):
        PeerUrl.parse(url)


# -- the handshake, as the connecting side sees it


@pytest.mark.parametrize(
    ("change", "line"),
    [
        ("cluster", "with the same list, token and snapshot"),
        ("member", "is member 3, not the expected one"),
        ("unknown", "does not know this member (1)"),
        ("removed", "says that this member (1) was removed"),
    ],
)
async def test_the_connecting_side_logs_why_it_is_rejected(
    start_member: StartMember, caplog: pytest.LogCaptureFixture, change: str, line: str
) -> None:
    caplog.set_level(logging.WARNING)
    one = await start_member(1)
    two = await start_member(
        3 if change == "member" else 2, cluster=0xD if change == "cluster" else CLUSTER
    )
    if change == "unknown":
        two.roster.known.discard(1)
    if change == "removed":
        two.roster.removed.add(1)
    one.dial(2, two.url)
    await eventually(lambda: one.transport.counters[2].connect_failures)
    assert any(
        record.message.startswith(f"peer {two.url[7:]} (2) ") and record.message.endswith(line)
        for record in caplog.records
    )
    assert one.roster.own_removals == (change == "removed")
    one.transport.send([message(2)])
    await one.recorder.until(lambda: one.recorder.lost)
    assert two.recorder.messages == []


async def test_an_old_reply_is_rejected(
    start_member: StartMember, caplog: pytest.LogCaptureFixture
) -> None:
    """An attacker may have recorded an HelloReply of member 2 and send it again."""

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reply_to(reader, response=CHALLENGE))
        await reader.read()
        writer.close()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    one = await start_member(1)
    one.dial(2, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    await eventually(lambda: one.transport.counters[2].connect_failures)
    assert OLD_RESPONSE in caplog.text
    server.close()


# -- the membership


@pytest.mark.parametrize("connecting", [1, 2])
async def test_a_member_that_describes_another_cluster_is_rejected(
    one: Member, two: Member, caplog: pytest.LogCaptureFixture, connecting: int
) -> None:
    """Its ids may be those of a member. The side that notices it closes the connection."""
    one.roster.description = two.roster.foreign = b"older"
    caller, other = (one, two) if connecting == 1 else (two, one)
    caller.dial(other.number, other.url)
    await eventually(lambda: "belongs to another cluster" in caplog.text)
    await eventually(lambda: caller.transport.active_since(other.number) is None)
    caller.transport.send([message(other.number)])
    await caller.recorder.until(lambda: caller.recorder.lost)
    assert other.recorder.messages == []


async def test_connections_end_when_a_member_describes_another_cluster(
    one: Member, two: Member
) -> None:
    """Members of an older cluster with the same ids may be noticed only after some time."""
    await one.connected(two)
    await two.connected(one)
    one.roster.description = two.roster.foreign = b"older"
    one.roster.changed()
    await eventually(lambda: one.transport.active_since(2) is two.transport.active_since(1) is None)
    assert one.recorder.dead == two.recorder.dead == []


# -- the handshake, as the accepting side sees it


async def test_a_member_of_another_version_is_rejected(
    two: Member, caplog: pytest.LogCaptureFixture
) -> None:
    """A member of version 1 sends 32 bytes, and finds the version at the same place."""
    reader, writer = await open_raw(two)
    writer.write(b"ESKR\x00\x01\x01\x00" + bytes(24))
    reply = await ends(reader)
    assert reply[:7] == b"ESKR\x00\x02" + bytes([Verdict.WRONG_VERSION])
    assert re.search(r"handshake version 1\b.* 2\b", caplog.text)
    writer.close()


async def test_both_sides_log_that_their_releases_are_too_far_apart(
    start_member: StartMember, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.handshake.OLDEST_PEER_VERSION", 99)
    one, two = await start_member(1), await start_member(2)
    one.dial(2, two.url)
    await eventually(lambda: caplog.text.count("upgrade the cluster one release at a time") == 2)
    assert one.transport.active_since(2) is None
    discovery = Discovery(PlainSockets())
    monkeypatch.setattr("esker.raft.net.discovery.TIMEOUT_SECONDS", 60)
    assert await discovery.ask([two.url]) == {}
    assert "too far apart" in discovery.failures[two.url]


async def test_a_replayed_connection_is_rejected(
    two: Member, caplog: pytest.LogCaptureFixture
) -> None:
    frame = pack_frame(FrameType.MESSAGE, encode_message(message(2)))
    recorded = hello().pack() + Confirmation(CHALLENGE, b"").pack() + frame
    reader, writer = await open_raw(two)
    writer.write(recorded)
    assert (await read_whole_reply(reader)).verdict == Verdict.ACCEPTED
    assert await ends(reader) == b""
    assert two.recorder.messages == []
    assert OLD_RESPONSE in caplog.text
    writer.close()


@pytest.mark.parametrize("verdict", [Verdict.UNKNOWN_SENDER, Verdict.REMOVED_SENDER])
async def test_nothing_is_read_after_the_handshake_of_a_rejected_caller(
    two: Member, verdict: Verdict
) -> None:
    two.roster.known.discard(1)
    if verdict == Verdict.REMOVED_SENDER:
        two.roster.removed.add(1)
    reader, writer = await open_raw(two)
    writer.write(hello().pack())
    reply = await read_whole_reply(reader)
    assert reply.verdict == verdict
    frame = pack_frame(FrameType.MESSAGE, encode_message(message(2)))
    writer.write(Confirmation(reply.challenge, b"").pack() + frame)
    assert await ends(reader) == b""
    assert two.recorder.messages == []
    writer.close()


async def test_discovery_works_without_ids(two: Member) -> None:
    two.roster.description = b"the members"
    reader, writer = await open_raw(two)
    writer.write(Hello.discover().pack())
    reply = await read_whole_reply(reader)
    assert (reply.verdict, reply.cluster, reply.member) == (Verdict.ACCEPTED, CLUSTER, 2)
    assert reply.description == b"the members"
    writer.close()


@pytest.mark.parametrize("unknown_member", [False, True])
async def test_handshakes_that_close_slowly_are_bounded_too(
    start_member: StartMember, unknown_member: bool
) -> None:
    """A connection with TLS stays open after `close` until the other side confirms the end."""
    acceptor = (await start_member(2)).transport.acceptor
    transports = [FakeTransport() for _ in range(HANDSHAKES_MAX + 3)]
    for transport in transports:
        handshake = IncomingHandshake(acceptor)
        handshake.connection_made(transport)
        if unknown_member:
            hello = Hello(VERSION, StreamKind.MESSAGES, CLUSTER, 99, 2, CHALLENGE)
            handshake.data_received(hello.pack())
            reply = read_hello_reply(transport.written)
            handshake.data_received(Confirmation(reply.challenge, b"").pack())
        else:
            handshake.data_received(Hello.discover().pack())
    rest = "close" if unknown_member else ""  # The other may yet send its description.
    assert [each.closed for each in transports] == ["abort"] * 3 + [rest] * HANDSHAKES_MAX


async def test_the_handshake_has_a_time_limit(
    start_member: StartMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.accepting.HANDSHAKE_SECONDS", 0.05)
    two = await start_member(2)
    half, unconfirmed = await open_raw(two), await open_raw(two)
    half[1].write(hello().pack()[:10])
    unconfirmed[1].write(hello().pack())
    assert await ends(half[0]) == b""
    assert (await read_whole_reply(unconfirmed[0])).verdict == Verdict.ACCEPTED
    assert await ends(unconfirmed[0]) == b""
    for _, writer in (half, unconfirmed):
        writer.close()


async def test_a_newer_stream_replaces_the_older(two: Member) -> None:
    old_reader, old = await greeted(two)
    _, new = await greeted(two)
    assert await ends(old_reader) == b""
    new.write(pack_frame(FrameType.MESSAGE, encode_message(message(2))))
    await two.recorder.until(lambda: two.recorder.messages)
    old.close()
    new.close()


async def test_a_stream_stays_until_the_newer_one_has_finished_its_handshake(
    one: Member, two: Member
) -> None:
    """The newer Hello may be a recording, or come from a member of an older cluster."""
    two.roster.foreign = b"older"
    await one.connected(two)
    for right in (False, True):
        reader, writer = await open_raw(two)
        writer.write(hello().pack())
        reply = await read_whole_reply(reader)
        assert reply.verdict == Verdict.ACCEPTED
        response = reply.challenge if right else CHALLENGE
        writer.write(Confirmation(response, b"older").pack())
        assert await ends(reader) == b""
        writer.close()
    assert await one.transport.call(2, 1, b"still here") == b"1:still here"
    assert one.transport.counters[2].connections_lost == 0


@pytest.mark.parametrize(
    ("frame", "words"),
    [
        (pack_frame(FrameType.MESSAGE, b"\xc1"), "malformed message"),
        (b"\xff\xff\xff\xff\x01", "at most"),
        (pack_frame(FrameType.PONG, bytes(8)), "unexpected frame of type 2"),
        (pack_frame(FrameType.CALL, b"abc"), "unpack_from requires"),
    ],
)
async def test_bytes_that_cannot_be_read_close_the_stream(
    two: Member, caplog: pytest.LogCaptureFixture, frame: bytes, words: str
) -> None:
    good = pack_frame(FrameType.MESSAGE, encode_message(message(2, index=4)))
    reader, writer = await greeted(two, then=good + frame + good)
    assert await ends(reader) == b""
    assert [m.index for m in two.recorder.messages] == [4]
    assert words in caplog.text
    writer.close()


# -- calls


async def test_calls(one: Member, two: Member) -> None:
    await one.connected(two)
    replies = await asyncio.gather(*[one.transport.call(2, 1, b"%d" % i) for i in range(20)])
    assert replies == [b"1:%d" % i for i in range(20)]
    with pytest.raises(CallFailed, match="no such method"):
        await one.transport.call(2, 7, b"")
    with pytest.raises(CallFailed, match="too large"):
        await one.transport.call(2, 3, b"")
    with pytest.raises(ValueError):
        await one.transport.call(2, 1, bytes(CALL_BYTES_MAX + 1))
    with pytest.raises(PeerUnavailable):
        await one.transport.call(3, 1, b"")


async def test_a_call_without_a_reply(one: Member, two: Member) -> None:
    await one.connected(two)
    with pytest.raises(PeerUnavailable, match="timed out"):
        await one.transport.call(2, 2, b"", 0.01)
    waiting = asyncio.ensure_future(one.transport.call(2, 2, b""))
    await asyncio.sleep(0)
    two.break_connections()
    with pytest.raises(PeerUnavailable, match="connection lost"):
        await waiting


async def test_calls_in_progress_are_bounded(one: Member, two: Member) -> None:
    await one.connected(two)
    waiting = [asyncio.ensure_future(one.transport.call(2, 2, b"", 20)) for _ in range(33)]
    done, pending = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    assert [str(task.exception()) for task in done] == ["too many calls"]
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)


# -- snapshots: whole, broken, rejected, interrupted


async def test_snapshot_arrives_whole_before_its_message(one: Member, two: Member) -> None:
    await one.connected(two)
    source = Source(bytes(range(256)) * 4096 + b"tail")
    one.transport.send_snapshot(snapshot_message(), source)
    await one.recorder.until(lambda: one.recorder.results)
    assert one.recorder.results == [(2, True)]
    assert source.closed == 1
    assert two.recorder.sinks[0].data == source._data
    assert two.recorder.sinks[0].ended == "finished"
    assert two.recorder.messages == [snapshot_message()]


@pytest.mark.parametrize("fault", ["no room", "disk full", "source breaks", "no peer"])
async def test_failed_snapshots_leave_nothing(one: Member, two: Member, fault: str) -> None:
    await one.connected(two)
    two.recorder.no_room = fault == "no room"
    two.recorder.disk_full = fault == "disk full"
    breaks_at = CHUNK_BYTES if fault == "source breaks" else None
    source = Source(bytes(3 * CHUNK_BYTES), breaks_at=breaks_at)
    to = 3 if fault == "no peer" else 2
    one.transport.send_snapshot(snapshot_message(to), source)
    await one.recorder.until(lambda: one.recorder.results)
    assert one.recorder.results == [(to, False)]
    assert source.closed == 1
    assert fault != "disk full" or source.was_rejected
    if fault in ("disk full", "source breaks"):
        await eventually(lambda: two.recorder.sinks[0].ended == "aborted")
    else:
        assert two.recorder.sinks == []
    assert two.recorder.messages == []


SNAPSHOT = hello(kind=StreamKind.SNAPSHOT)


async def raw_snapshot(member: Member, *frames: bytes) -> bytes:
    """Send these frames as member 1 would; the body of the result."""
    reader, writer = await greeted(member, SNAPSHOT, then=b"".join(frames))
    result = await ends(reader)
    writer.close()
    return result[5:]


def header(size: int, message: Message | None = None) -> bytes:
    body = size.to_bytes(8, "big") + encode_message(message or snapshot_message())
    return pack_frame(FrameType.SNAPSHOT_HEADER, body)


CHUNK = pack_frame(FrameType.SNAPSHOT_CHUNK, b"data")
END = pack_frame(FrameType.SNAPSHOT_END, hashlib.sha256(b"data").digest())


@pytest.mark.parametrize(
    ("frames", "words"),
    [
        ((header(4), CHUNK, pack_frame(FrameType.SNAPSHOT_END, bytes(32))), b"checksum"),
        ((header(4), CHUNK, CHUNK, END), b"received 8 bytes, expected 4"),
        ((header(9), CHUNK, END), b"received 4 bytes, expected 9"),
        ((header(4), pack_frame(FrameType.MESSAGE, b"")), b"unexpected frame"),
        ((header(4), b"\x7f\xff\xff\xff\x09"), b"at most"),
        ((CHUNK,), b"expected the header"),
        ((pack_frame(FrameType.SNAPSHOT_HEADER, bytes(8) + b"\xc1"),), b"malformed"),
    ],
)
async def test_broken_snapshot_streams(
    two: Member, frames: tuple[bytes, ...], words: bytes
) -> None:
    result = await raw_snapshot(two, *frames)
    assert result[:1] == b"\0"
    assert words in result
    assert two.recorder.messages == []
    assert all(sink.ended == "aborted" for sink in two.recorder.sinks)
    assert two.transport.counters[1].snapshot_receive_failures == 1
    assert await raw_snapshot(two, header(4), CHUNK, END) == b"\1"


async def test_a_member_receives_one_snapshot_at_a_time_from_each_peer(
    one: Member, two: Member
) -> None:
    await one.connected(two)
    _, writer = await greeted(two, SNAPSHOT, then=header(4))
    await eventually(lambda: two.recorder.sinks)
    one.transport.send_snapshot(snapshot_message(), Source(b"data"))
    await one.recorder.until(lambda: one.recorder.results)
    assert one.recorder.results == [(2, False)]
    writer.transport.abort()
    await eventually(lambda: two.recorder.sinks[0].ended == "aborted")
    await eventually(lambda: two.transport.counters[1].snapshot_receive_failures)
    one.transport.send_snapshot(snapshot_message(), Source(b"data"))
    await one.recorder.until(lambda: len(one.recorder.results) == 2)
    assert one.recorder.results[1] == (2, True)


async def test_stop_ends_a_snapshot_in_progress(two: Member) -> None:
    _, writer = await greeted(two, SNAPSHOT, then=header(4) + CHUNK)
    await eventually(lambda: two.recorder.sinks)
    await two.transport.stop()
    assert two.recorder.sinks[0].ended == "aborted"
    writer.close()


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_receiver_that_dies_in_between_causes_an_os_error(factory) -> None:
    """Any other error would stop the sender, which may be the leader."""

    async def lose() -> None:
        gone = asyncio.Event()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            # This causes a reset, as when a process is killed, and not a normal end.
            sock = writer.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
            gone.set()

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        await gone.wait()
        await eventually(writer.transport.is_closing)
        await asyncio.sleep(0.01)
        message = Message(type=MessageType.SNAPSHOT, to=2, sender=1, snapshot=Snapshot(7, 2))
        with pytest.raises(OSError):
            await stream_snapshot(writer.transport, message, Source(b"ab"))
        server.close()
        await server.wait_closed()

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(lose())
