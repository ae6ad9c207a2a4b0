"""The network between real clients and simulated members, as an HTTP/2 proxy would make it.

It keeps the order within each stream, but not between streams or connections. So a request can
arrive after its retry, or after its client has given up, and a response can overtake an event.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

from esker.protocol.http2.frames import PREFACE, Kind
from tests.simulation.grpc_channel import MemberEnd
from tests.simulation.sim_cluster import SimCluster, SimMember

_WIRE_SECONDS = 0.001
_DELAYS = (0.02, 0.05, 0.1, 0.1, 0.3, 1.2)
"""The longest one exceeds the clients' timeout."""
_LINGER_SECONDS = 0.2
"""A cancellation reaches the member this long after its request, which is then usually applied."""


@dataclass
class Proxy:
    """The endpoint `CLIENT.MEMBER:2379` leads to that member.

    `delay` and `reset` are the shares of messages that are late, or break their connection. The
    clients in `cut_off` get no packet through.
    """

    cluster: SimCluster
    delay: float
    reset: float
    cut_off: set[str] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)

    async def create_connection(
        self, create: Callable[[], Any], host: str, _port: int, **_options: object
    ) -> tuple[asyncio.Transport, Any]:
        """Stands in for the loop's method."""
        client, _, name = host.partition(".")
        await asyncio.sleep(_WIRE_SECONDS)
        member = self.cluster.members[name]
        if not member.listening:
            raise ConnectionRefusedError
        connection = _Connection(self, client, member, protocol := create())
        protocol.connection_made(connection)
        return connection, protocol


class _Direction:
    """Splits bytes into frames, and remembers when each stream's last one arrives."""

    def __init__(self) -> None:
        self.arrivals: dict[int, float] = {0: 0.0}
        self._unsplit = b""

    def frames(self, data: bytes) -> Iterator[tuple[int, int, bytes]]:
        """Yield the kind, the stream and the bytes of each complete frame."""
        if data.startswith(PREFACE):
            yield Kind.SETTINGS, 0, PREFACE
        self._unsplit += data.removeprefix(PREFACE)
        while len(self._unsplit) >= (size := 9 + int.from_bytes(self._unsplit[:3])):
            frame, self._unsplit = self._unsplit[:size], self._unsplit[size:]
            yield frame[3], int.from_bytes(frame[5:9]), frame

    def arrival(self, stream: int, earliest: float) -> float:
        after = max(self.arrivals[0], self.arrivals.get(stream, 0)) + 1e-7
        self.arrivals[stream] = max(earliest, after)
        return self.arrivals[stream]


class _Connection(asyncio.Transport):
    """The client's end. It is connected to one process of a member."""

    def __init__(self, proxy: Proxy, client: str, member: SimMember, protocol: Any) -> None:
        super().__init__({"socket": SimpleNamespace(setsockopt=lambda *_: None)})
        self._proxy, self._cluster, self._client = proxy, proxy.cluster, client
        self._member, self._life, self._protocol = member, member.life, protocol
        self._member_end = MemberEnd(self)
        self._up, self._down = _Direction(), _Direction()
        self._is_closed = False
        member.call(member.accept, self._member_end)

    def is_closing(self) -> bool:
        return self._is_closed

    def abort(self) -> None:
        """What has been sent still reaches the member."""
        if not self._is_closed:
            self._is_closed = True
            self._cluster.later(self._protocol.connection_lost, None)
            end = max(self._cluster.loop.time(), *self._up.arrivals.values()) + _LINGER_SECONDS
            self._at(end, partial(self._in_member, self._member_end.close))

    def write(self, data: Any) -> None:
        for kind, stream, frame in self._up.frames(bytes(data)):
            delay = _LINGER_SECONDS if kind == Kind.RST_STREAM else self._disturb(kind, "request")
            # Streams must be opened in the order of their IDs.
            lane = 0 if kind == Kind.HEADERS else stream
            now = max(self._cluster.loop.time(), self._up.arrivals.get(stream, 0))
            due = self._up.arrival(lane, now + _WIRE_SECONDS + delay)
            self._at(due, partial(self._in_member, partial(self._member_end.receive, frame)))

    def to_client(self, data: bytes) -> None:
        """Called by the member's end. Empty bytes mean EOF."""
        earliest = self._cluster.loop.time() + _WIRE_SECONDS
        if not data:
            self._at(self._down.arrival(0, earliest), self.abort)
        for kind, stream, frame in self._down.frames(data):
            due = self._down.arrival(stream, earliest + self._disturb(kind, "response"))
            self._at(due, partial(self._in_client, frame))

    def _disturb(self, kind: int, what: str) -> float:
        """Return a frame's delay. The connection may break while the frame is on its way."""
        proxy, random = self._proxy, self._cluster.random
        if kind != Kind.DATA or self._is_closed:
            return 0
        if random.random() < proxy.reset:
            proxy.counts[f"resets during a {what}"] += 1
            self._cluster.later(self.abort)
        elif random.random() < proxy.delay:
            proxy.counts[f"late {what}s"] += 1
        else:
            return 0
        return random.choice(_DELAYS)

    def _at(self, when: float, deliver: Callable[[], None]) -> None:
        def arrive() -> None:
            if self._client in self._proxy.cut_off:
                self._life = None  # A stream with a gap cannot continue, so it stays silent.
            if self._life is not None:
                deliver()

        self._cluster.loop.call_at(when, arrive, context=self._cluster.network.context)

    def _in_member(self, deliver: Callable[[], None]) -> None:
        if self._life is not None and self._life.alive:
            self._member.call(deliver)
        else:
            self.abort()

    def _in_client(self, frame: bytes) -> None:
        if not self._is_closed:
            self._protocol.get_buffer(len(frame))[: len(frame)] = frame
            self._protocol.buffer_updated(len(frame))
