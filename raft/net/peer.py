"""Peer: keeps a stream open to one other member, and sends messages and calls on it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from esker.raft.codec import encode_message
from esker.raft.core.message import Message
from esker.raft.net.dialing import Refused
from esker.raft.net.framing import FRAME_BYTES_MAX, FrameType, pack_frame
from esker.raft.net.outgoing_stream import OutgoingStream
from esker.raft.net.sockets import PeerUrl
from esker.raft.net.throttle import ThrottledWarnings
from esker.raft.net.transport import PeerCounters, PeerUnavailable

log = logging.getLogger("esker.peer")

BACKOFF_SECONDS = (0.1, 2.0)
"""The shortest and the longest pause between two attempts to connect. The pause doubles after
each attempt. If a connection lasted at least as long as the longest pause, it is opened again at
once.
"""
REPORT_SECONDS = 0.1
"""The shortest time between two reports of lost messages for a peer. After one report, raft
already sends carefully.
"""
BUFFER_BYTES_MAX = 64 * 1024 * 1024
"""The greatest number of unsent bytes for a peer. Above it, messages to this peer are dropped. A
delayed append also shows the peer that its leader is alive, so a long queue causes no election.
64 MiB take half a second on a 1 Gbit/s network.
"""


Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
"""A function that runs a coroutine in a task of the transport."""


class Peer:
    """Keeps one stream open to a member, at the first of its URLs that works, and sends on it.

    `stream` is the open stream, or None if no stream is open. `refused` means that no stream is
    open, and that each URL of the member refused the last attempt.

    Invariants until `close`: the task that connects is running, and no refusal is counted while a
    stream is open. Otherwise a living member could be reported as gone.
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
        """The URLs of the member, in the order in which they are tried."""
        self.counters = counters
        self.stream: OutgoingStream | None = None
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
        """Close the stream, and open no new stream."""
        self._task.cancel()

    @property
    def refused(self) -> bool:
        return self._refusals >= len(self.urls)

    @property
    def url(self) -> PeerUrl:
        """The address in use, or the address of the next attempt."""
        return self.urls[self._attempts % len(self.urls)]

    # -- sending

    def send(self, messages: Sequence[Message]) -> None:
        """Send all messages with one write. If there is no usable stream, drop them and report
        the loss.
        """
        stream = self.stream
        if (
            stream is None
            or stream.transport.is_closing()
            or stream.transport.get_write_buffer_size() > BUFFER_BYTES_MAX
        ):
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
        stream.transport.write(data)
        self.counters.sent_bytes += len(data)

    def _drop(self, count: int) -> None:
        self.counters.dropped_messages += count
        now = self._loop.time()
        if now >= self._report_at:
            self._report_at = now + REPORT_SECONDS
            # Report the loss in a later turn of the loop, because raft is still handing out
            # messages now.
            self._loop.call_soon(self._messages_lost, self.member)

    async def call(self, kind: int, body: bytes, seconds: float) -> bytes:
        """Send a call to the member, and return its reply. Raises PeerUnavailable or CallFailed."""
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
            except (OSError, Refused) as error:
                self._failed(error)
            if lasted >= longest:
                # Only a connection that lasted is opened again at once. A connection that broke
                # early may do so again: two processes with the same member id close each other's
                # connections for ever.
                pause = BACKOFF_SECONDS[0]
                continue
            await self._pause(pause)
            pause = min(2 * pause, longest)

    def move(self, urls: Sequence[str]) -> None:
        """Use these URLs from now on. An open stream stays open, because the member may still
        use its old address.
        """
        parsed = [PeerUrl.parse(url) for url in urls]
        if parsed != self.urls:
            self.urls = parsed
            self._attempts = 0
            self.hurry()

    def hurry(self) -> None:
        """End the pause between two attempts, because the next attempt will probably succeed."""
        self._hurry.set()

    async def _pause(self, seconds: float) -> None:
        self._hurry.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._hurry.wait()

    async def _use(self, stream: OutgoingStream) -> float:
        """Send on `stream` until it is closed. Return for how many seconds it was open."""
        self.stream = stream
        self._refusals = 0
        self._warnings.clear()
        log.info("peer %s (%x): connected", self.url, self.member)
        try:
            await stream.closed
        finally:
            stream.transport.abort()
            self.stream = None
            self.counters.connections_lost += 1
            self._drop(0)  # Report a loss, because the last messages may be lost.
        log.warning("peer %s (%x): connection lost", self.url, self.member)
        return self._loop.time() - stream.opened_at

    def _failed(self, error: OSError | Refused) -> None:
        self.counters.connect_failures += 1
        self._refusals = self._refusals + 1 if isinstance(error, ConnectionRefusedError) else 0
        text = str(error) or type(error).__name__
        if not isinstance(error, Refused):
            text = f"cannot be reached: {text}"
        self._warnings.warn(f"peer {self.url} ({self.member:x}) {text}")
        self._attempts += 1
        if self.refused:
            self._gone(self.member)

    def check_invariants(self) -> None:
        assert not self._task.done(), f"no task connects to member {self.member:x}"
        assert self.stream is None or not self._refusals, f"{self.member:x} refuses an open stream"
