"""The connection on which one member sends a snapshot of its state to another.

    to the receiver   HEADER (u64 size, SNAPSHOT message)
                      CHUNK ...
                      END (SHA-256 of all chunks)
    to the sender     RESULT (1, "") when the file is durable and raft has the message
                      RESULT (0, reason) otherwise

Both sides keep only a few chunks in memory. The sender waits until its write buffer is empty
enough, and the receiver stops reading while its disk is behind. Threads of a pool read and write
the files.
"""

from __future__ import annotations

import asyncio
import hashlib
import struct
from contextlib import suppress

from esker.raft.codec import decode_message, encode_message
from esker.raft.core.errors import RaftError
from esker.raft.core.message import Message
from esker.raft.core.types import Snapshot
from esker.raft.net.framing import HEAD_BYTES, FrameError, FrameType, pack_frame, unpack_head
from esker.raft.net.transport import MessageReceiver, SnapshotSink, SnapshotSource

CHUNK_BYTES = 256 * 1024
READER_BYTES = 4 * CHUNK_BYTES
"""The number of unread bytes at which the receiver stops reading its socket."""
IDLE_SECONDS = 30.0
"""Both sides give up when the connection makes no progress for this time."""
RESULT_SECONDS = 300.0
"""How long the sender waits for the result. The receiver may need this time to sync a large
file.
"""
_HEADER_BYTES_MAX = 1024 * 1024
_SIZE = struct.Struct(">Q")


class SnapshotRejected(Exception):
    """Raised when the receiver could not take the snapshot. The text is the reason that it
    gives.
    """


def as_streams(
    transport: asyncio.Transport, received: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a reader and a writer for a connection, with back-pressure.

    `received` has the bytes that were already read from the connection.
    """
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


async def _write_frame(writer: asyncio.StreamWriter, kind: FrameType, body: bytes) -> None:
    if writer.transport.is_closing():
        # uvloop would raise a RuntimeError, which looks like an error of this program. asyncio
        # would do nothing.
        raise ConnectionResetError("the connection is closed")
    writer.write(pack_frame(kind, body))
    async with asyncio.timeout(IDLE_SECONDS):
        await writer.drain()


async def stream_snapshot(
    transport: asyncio.Transport, message: Message, source: SnapshotSource
) -> None:
    """Send all of `source` over a connection after its handshake, and close the connection.

    Returns when the snapshot is durable on the receiver. Otherwise raises OSError (also for a
    timeout), EOFError, FrameError or SnapshotRejected.
    """
    reader, writer = as_streams(transport)
    digest = hashlib.sha256()

    def read() -> bytes:
        chunk = source.read(CHUNK_BYTES)
        digest.update(chunk)
        return chunk

    try:
        header = _SIZE.pack(source.size) + encode_message(message)
        await _write_frame(writer, FrameType.SNAPSHOT_HEADER, header)
        while chunk := await asyncio.to_thread(read):
            await _write_frame(writer, FrameType.SNAPSHOT_CHUNK, chunk)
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
    """Receive a snapshot from a peer, pass its message to `receiver`, and send the result to the
    peer.

    Returns the index, the term and the configuration of the snapshot. Raises OSError, EOFError,
    FrameError or RaftError if the transfer fails. Then the file is removed, `receiver` does not get
    the message, and the peer gets the reason if it is still connected.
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
        raise FrameError(f"a frame of type {kind} in the place of the header")
    message = decode_message(body[_SIZE.size :])
    if message.snapshot is None:
        raise FrameError("a header without the name of the snapshot")
    return message, _SIZE.unpack_from(body)[0]


async def _read_file(reader: asyncio.StreamReader, sink: SnapshotSink, size: int) -> None:
    """Write the chunks into `sink`, and finish it. If anything fails, abort it."""
    digest = hashlib.sha256()
    received = 0

    def write(chunk: bytes) -> None:
        digest.update(chunk)
        sink.write(chunk)

    try:
        while True:
            kind, body = await _read_frame(reader, CHUNK_BYTES + 1, IDLE_SECONDS)
            if kind != FrameType.SNAPSHOT_CHUNK:
                break
            received += len(body)
            await asyncio.to_thread(write, body)
        if kind != FrameType.SNAPSHOT_END:
            raise FrameError(f"an unexpected frame of type {kind}")
        if received != size:
            raise FrameError(f"{received} bytes came, {size} were announced")
        if body != digest.digest():
            raise FrameError("the checksum is not the sender's")
        await asyncio.to_thread(sink.finish)
    except BaseException:
        await asyncio.to_thread(sink.abort)
        raise
