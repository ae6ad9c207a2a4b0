"""Peer: maintains the stream to one other member, and sends messages and calls on it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

from esker.raft.codec import encode_message
from esker.raft.core.message import Message
from esker.raft.net.dialing import HandshakeRejected
from esker.raft.net.framing import FRAME_BYTES_MAX, FrameType, pack_frame
from esker.raft.net.outgoing_stream import OutgoingStream
from esker.raft.net.sockets import PeerUrl
from esker.raft.net.throttle import ThrottledWarnings
from esker.raft.net.transport import PeerCounters, PeerUnavailable

log = logging.getLogger("esker.peer")

BACKOFF_SECONDS = (0.1, 2.0)
"""The minimum and maximum reconnect backoff, which doubles after each attempt. A connection that
lasted at least the maximum is reopened immediately.
"""
REPORT_SECONDS = 0.1
"""The minimum interval between reports of lost messages. One is enough to make Raft probe."""
BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024
"""Messages to a peer are dropped while more than this is unsent: half a second at 1 Gbit/s. A long
queue does not trigger an election, because delayed appends also show that the leader is alive.
"""


Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
"""Runs a coroutine in a task that the transport owns."""


class Peer:
    """Keeps a stream open to one member, at the first of its URLs that works.

    `stream` is the open stream, or None. `refused` means that there is none, and that the last
    attempt at each URL got "connection refused". `unsent` collects the messages for `send`.

    Invariants until `close`: the connect task is running, and no refusals are counted while a
    stream is open. Otherwise a live member could be reported as gone.
    """

    def __init__(
        self,
        member: int,
        urls: Sequence[str],
        *,
        open_stream: Callable[[PeerUrl], Awaitable[OutgoingStream]],
        messages_lost: Callable[[int], None],
        gone: Callable[[int], None],
        counters: PeerCounters,
        spawn: Spawn,
    ) -> None:
        self.member = member
        self.urls = [PeerUrl.parse(url) for url in urls]
        """The member's URLs, in the order in which they are tried."""
        self.counters = counters
        self.stream: OutgoingStream | None = None
        self.unsent: list[Message] = []
        self._open_stream = open_stream
        self._messages_lost = messages_lost
        self._gone = gone
        self._loop = asyncio.get_running_loop()
        self._warnings = ThrottledWarnings(log, self._loop.time)
        self._attempts = 0
        self._refusals = 0
        self._report_at = 0.0
        self._hurry = asyncio.Event()
        self._task = spawn(self._run())

    def close(self) -> None:
        """Close the stream and stop reconnecting."""
        self._task.cancel()

    @property
    def refused(self) -> bool:
        return self._refusals >= len(self.urls)

    @property
    def url(self) -> PeerUrl:
        """The URL in use, or the next one to try."""
        return self.urls[self._attempts % len(self.urls)]

    # -- sending

    def send(self) -> None:
        """Send `unsent` in one write or, without a usable stream, drop and report them."""
        stream, messages, self.unsent = self.stream, self.unsent, []
        if stream is None or stream.is_closing() or stream.buffered_bytes() > BUFFER_BYTES_MAX:
            self._drop(len(messages))
            return
        frames = []
        for message in messages:
            body = encode_message(message)
            if len(body) >= FRAME_BYTES_MAX:
                log.error("a message of %d bytes is too long for a peer stream", len(body))
                self._drop(1)
            else:
                frames.append(pack_frame(FrameType.MESSAGE, body))
        data = frames[0] if len(frames) == 1 else b"".join(frames)
        stream.write(data)
        self.counters.sent_bytes += len(data)

    def _drop(self, count: int) -> None:
        self.counters.dropped_messages += count
        now = self._loop.time()
        if now >= self._report_at:
            self._report_at = now + REPORT_SECONDS
            # Report in a later loop iteration, because Raft is still handing out messages.
            self._loop.call_soon(self._messages_lost, self.member)

    async def call(self, kind: int, body: bytes, seconds: float) -> bytes:
        """Call the member and return its reply. Raises PeerUnavailable or CallFailed."""
        if self.stream is None or self.stream.transport.is_closing():
            raise PeerUnavailable(f"member {self.member:x} is not connected")
        return await self.stream.call(kind, body, seconds)

    # -- the connection

    async def _run(self) -> None:
        pause, longest = BACKOFF_SECONDS
        while True:
            lasted = 0.0
            try:
                lasted = await self._use(await self._open_stream(self.url))
            except (OSError, HandshakeRejected) as error:
                self._failed(error)
            if lasted >= longest:
                # Skip the backoff only after a long-lived connection. Otherwise two processes with
                # the same member ID would evict each other's connections in a tight loop.
                pause = BACKOFF_SECONDS[0]
                continue
            await self._pause(pause)
            pause = min(2 * pause, longest)

    def move(self, urls: Sequence[str]) -> None:
        """Switch to these URLs. An open stream is kept, because the old address may still work."""
        parsed = [PeerUrl.parse(url) for url in urls]
        if parsed != self.urls:
            self.urls = parsed
            self._attempts = 0
            self.hurry()

    def hurry(self) -> None:
        """Cut the backoff short, because the next attempt will probably succeed."""
        self._hurry.set()

    async def _pause(self, seconds: float) -> None:
        self._hurry.clear()
        timer = self._loop.call_later(seconds, self.hurry)
        await self._hurry.wait()
        timer.cancel()

    async def _use(self, stream: OutgoingStream) -> float:
        """Use `stream` until it closes, and return how many seconds it was open."""
        self.stream = stream
        self._refusals = 0
        self._warnings.clear()
        # These are etcd's words, which its wrappers wait for.
        log.info(
            "established TCP streaming connection with remote peer %s (%x)", self.url, self.member
        )
        try:
            await stream.closed
        finally:
            stream.transport.abort()
            self.stream = None
            self.counters.connections_lost += 1
            self._drop(0)  # The last messages may have been lost.
        log.warning("peer %s (%x): connection lost", self.url, self.member)
        return self._loop.time() - stream.opened_at

    def _failed(self, error: OSError | HandshakeRejected) -> None:
        self.counters.connect_failures += 1
        self._refusals = self._refusals + 1 if isinstance(error, ConnectionRefusedError) else 0
        text = str(error) or type(error).__name__
        if not isinstance(error, HandshakeRejected):
            text = f"cannot be reached: {text}"
        self._warnings.warn(f"peer {self.url} ({self.member:x}) {text}")
        self._attempts += 1
        if self.refused:
            self._gone(self.member)

    def check_invariants(self) -> None:
        assert not self._task.done(), f"no task connects to member {self.member:x}"
        assert self.stream is None or not self._refusals, (
            f"{self.member:x} is connected but refusing"
        )
