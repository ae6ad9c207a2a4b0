"""The connection on which one member sends a snapshot to another.

    to the receiver   HEADER (u64 size, SNAPSHOT message)
                      CHUNK ...
                      END (SHA-256 of all chunks)
    to the sender     RESULT (1, "") once the file is durable and Raft has the message
                      RESULT (0, reason) otherwise

Backpressure keeps only a few chunks in memory on either side: the sender waits for its write buffer
to drain, and the receiver stops reading while its disk lags. File I/O runs in a thread pool.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress

from esker.raft.codec import decode_message, encode_message
from esker.raft.core.errors import RaftError
from esker.raft.core.message import Message
from esker.raft.core.types import Snapshot
from esker.raft.net.dialing import HandshakeRejected
from esker.raft.net.framing import HEAD_BYTES, FrameError, FrameType, pack_frame, unpack_head
from esker.raft.net.transport import MessageReceiver, SnapshotSink, SnapshotSource

log = logging.getLogger("esker.peer")

CHUNK_BYTES = 256 * 1024
READ_BYTES = 8 * CHUNK_BYTES
"""What the sender reads, and the receiver writes, at a time. Each waits for an iteration of its
loop, which takes many milliseconds on a busy member.
"""
READER_BYTES = 4 * CHUNK_BYTES
"""The receiver's read buffer limit."""
IDLE_SECONDS = 30.0
"""Either side gives up after this long without progress."""
RESULT_SECONDS = 300.0
"""How long the sender waits for the result. The receiver may have a large file to fsync."""
_HEADER_BYTES_MAX = 1024 * 1024
_SIZE = struct.Struct(">Q")


class SnapshotRejected(Exception):
    """The receiver rejected the snapshot. The message is the reason that it gave."""


def as_streams(
    transport: asyncio.Transport, received: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Wrap a connection in asyncio streams. `received` is the data already read from it."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=READER_BYTES)
    protocol = asyncio.StreamReaderProtocol(reader)
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    if received:
        reader.feed_data(received)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


async def _read_frame(
    reader: asyncio.StreamReader, bytes_max: int, seconds: float
) -> tuple[int, bytes]:
    async with asyncio.timeout(seconds):
        kind, length = unpack_head(await reader.readexactly(HEAD_BYTES), bytes_max)
        return kind, await reader.readexactly(length)


async def _write_frame(writer: asyncio.StreamWriter, kind: int, *bodies: bytes) -> None:
    if writer.transport.is_closing():
        # uvloop would raise a RuntimeError that looks like a bug, and asyncio would do nothing.
        raise ConnectionResetError("the connection is closed")
    writer.writelines([pack_frame(kind, body) for body in bodies])
    async with asyncio.timeout(IDLE_SECONDS):
        await writer.drain()


async def send_snapshot(
    dial: Callable[[], Awaitable[asyncio.Transport]], message: Message, source: SnapshotSource
) -> bool:
    """Send a snapshot on a new connection, close `source`, and log and return the outcome."""
    now = asyncio.get_running_loop().time
    member, started = message.to, now()
    try:
        await stream_snapshot(await dial(), message, source)
    except (OSError, EOFError, HandshakeRejected, FrameError, SnapshotRejected) as error:
        log.warning("snapshot to member %x failed: %s", member, str(error) or type(error).__name__)
        if isinstance(error, SnapshotRejected):
            await asyncio.to_thread(source.rejected)
        return False
    finally:
        await asyncio.to_thread(source.close)
    text = "snapshot of index %d (%d bytes) sent to member %x in %.1f s"
    log.info(text, source.snapshot.index, source.size, member, now() - started)
    return True


async def stream_snapshot(
    transport: asyncio.Transport, message: Message, source: SnapshotSource
) -> None:
    """Send `source` over a connection that has completed its handshake, then close the connection.

    Returns once the snapshot is durable on the receiver. Raises OSError (including timeouts),
    EOFError, FrameError or SnapshotRejected.
    """
    reader, writer = as_streams(transport)
    digest = hashlib.sha256()

    def read() -> list[bytes]:
        data = source.read(READ_BYTES)
        digest.update(data)
        return [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]

    try:
        header = _SIZE.pack(source.size) + encode_message(message)
        await _write_frame(writer, FrameType.SNAPSHOT_HEADER, header)
        while chunks := await asyncio.to_thread(read):
            await _write_frame(writer, FrameType.SNAPSHOT_CHUNK, *chunks)
        await _write_frame(writer, FrameType.SNAPSHOT_END, digest.digest())
        kind, body = await _read_frame(reader, _HEADER_BYTES_MAX, RESULT_SECONDS)
        if kind != FrameType.SNAPSHOT_RESULT or not body:
            raise FrameError(f"an unexpected frame of type {kind}")
        if not body[0]:
            raise SnapshotRejected(body[1:].decode(errors="replace"))
    finally:
        transport.abort()


async def receive_snapshot(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, receiver: MessageReceiver
) -> Snapshot:
    """Receive a snapshot, pass its message to `receiver`, and report the result to the peer.

    Returns the snapshot's metadata. On OSError, EOFError, FrameError or RaftError, the file is
    deleted, `receiver` never sees the message, and the peer is told why if it is still connected.
    """
    try:
        message, size = await _read_header(reader)
        sink = receiver.begin_snapshot(message, size)
        await _read_file(reader, sink, size)
    except (OSError, EOFError, FrameError, RaftError) as error:
        why = str(error) or type(error).__name__
        with suppress(OSError):
            await _write_frame(writer, FrameType.SNAPSHOT_RESULT, b"\x00" + why.encode())
        raise
    receiver.receive(message)
    await _write_frame(writer, FrameType.SNAPSHOT_RESULT, b"\x01")
    assert message.snapshot is not None, "a SNAPSHOT message without its snapshot"
    return message.snapshot


async def _read_header(reader: asyncio.StreamReader) -> tuple[Message, int]:
    kind, body = await _read_frame(reader, _HEADER_BYTES_MAX, IDLE_SECONDS)
    if kind != FrameType.SNAPSHOT_HEADER or len(body) < _SIZE.size:
        raise FrameError(f"expected the header, got a frame of type {kind}")
    message = decode_message(body[_SIZE.size :])
    if message.snapshot is None:
        raise FrameError("a header without the name of the snapshot")
    return message, _SIZE.unpack_from(body)[0]


async def _read_file(reader: asyncio.StreamReader, sink: SnapshotSink, size: int) -> None:
    """Write the chunks to `sink` and finish it, or abort it on any failure."""
    digest = hashlib.sha256()
    chunks: list[bytes] = []
    received = 0

    def write() -> None:
        for chunk in chunks:
            digest.update(chunk)
            sink.write(chunk)
        chunks.clear()

    try:
        while True:
            kind, body = await _read_frame(reader, CHUNK_BYTES + 1, IDLE_SECONDS)
            if kind != FrameType.SNAPSHOT_CHUNK:
                break
            received += len(body)
            chunks.append(body)
            if len(chunks) == READ_BYTES // CHUNK_BYTES:
                await asyncio.to_thread(write)
        await asyncio.to_thread(write)
        if kind != FrameType.SNAPSHOT_END:
            raise FrameError(f"an unexpected frame of type {kind}")
        if received != size:
            raise FrameError(f"received {received} bytes, expected {size}")
        if body != digest.digest():
            raise FrameError("checksum mismatch")
        await asyncio.to_thread(sink.finish)
    except BaseException:
        await asyncio.to_thread(sink.abort)
        raise
