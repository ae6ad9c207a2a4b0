"""Snapshots between real transports: whole, broken, rejected, interrupted."""

from __future__ import annotations

import asyncio
import hashlib
import socket
import struct

import pytest
import uvloop

from esker.raft.codec import encode_message
from esker.raft.core.message import Message, MessageType
from esker.raft.core.types import Snapshot
from esker.raft.net.framing import FrameType, pack_frame
from esker.raft.net.handshake import StreamKind
from esker.raft.net.snapshot_stream import CHUNK_BYTES, stream_snapshot
from tests.unit.raft.transport_fixture import (
    Member,
    Source,
    StartMember,
    ends,
    greeted,
    hello,
    snapshot_message,
)
from tests.unit.waiting import eventually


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


async def test_an_older_release_gets_no_snapshot(
    start_member: StartMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.raft.net.tcp_transport.SNAPSHOT_VERSION", 99)
    one, two = await start_member(1), await start_member(2)
    await one.connected(two)
    assert not one.transport.can_read_snapshot(2)
    one.transport.send_snapshot(snapshot_message(), Source(b"new rows"))
    await one.recorder.until(lambda: one.recorder.results)
    assert (one.recorder.results, two.recorder.sinks) == ([(2, False)], [])
