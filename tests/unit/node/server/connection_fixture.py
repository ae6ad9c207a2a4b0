"""An HTTP connection with everything around it faked: bytes go in, and written bytes come out."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from esker.node.codec.json_codec import JsonCodec
from esker.node.member.client_port import all_methods
from esker.node.runtime.scheduler import Scheduler
from esker.node.server.calls import Calls
from esker.node.server.connections import Connections
from esker.node.server.counters import ApiCounters
from esker.node.server.health import Health
from esker.node.server.http.connection import HttpConnection
from esker.node.server.http.pages import Pages
from esker.node.server.http.request import RequestRules
from esker.node.server.routes import routes_of
from esker.node.server.site import Site
from esker.node.services.gate import Gate
from esker.node.services.request_tasks import RequestTasks
from tests.unit.node.fake_server import FakeServer


class FakeTransport:
    """`written` holds all bytes. `closed` tells how the connection ended."""

    def __init__(self) -> None:
        self.written = b""
        self.writes = 0
        self.reading = True
        self.closed = ""
        self.ended = False
        self.protocol: Any = None

    def get_extra_info(self, _name: str) -> Any:
        return None

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: bytes) -> None:
        if self.closed:
            raise RuntimeError("the handler is closed")  # as uvloop does
        self.written += data
        self.writes += 1

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.ended = True

    def pause_reading(self) -> None:
        assert self.reading
        self.reading = False

    def resume_reading(self) -> None:
        assert not self.reading
        self.reading = True

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def close(self) -> None:
        self.closed = self.closed or "close"

    def abort(self) -> None:
        self.closed = "abort"

    def is_closing(self) -> bool:
        return bool(self.closed)


class FakeLoop:
    """Runs what was deferred when the test says so."""

    def __init__(self) -> None:
        self.soon: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []

    def call_soon(self, work: Callable[..., Any], *arguments: Any) -> None:
        self.soon.append((work, arguments))

    def run(self) -> int:
        turns = 0
        while self.soon:
            work, arguments = self.soon.pop(0)
            work(*arguments)
            turns += 1
        return turns


class ImmediateTasks(RequestTasks):
    """Runs each coroutine to its end at once. The coroutine must not wait for anything."""

    def run(self, work: Any, done: Any) -> Callable[[], None]:
        try:
            work.send(None)
        except StopIteration as end:
            done(end.value)
        except Exception as error:
            done(error)
        return work.close  # type: ignore[no-any-return]

    async def next_turn(self) -> None:
        """Do not wait."""


class Bench:
    """`send` gives bytes to `connection`, and `answers` parses what it has written."""

    def __init__(self, **server: Any) -> None:
        self.server: Any = FakeServer(**server)
        self.loop: Any = FakeLoop()
        codec = JsonCodec(self.server.cluster_id, self.server.member_id, lambda: 3)
        scheduler = Scheduler(self.loop.call_soon, lambda: 0.0)
        tasks = ImmediateTasks(scheduler)
        counters = ApiCounters(all_methods(self.server, tasks))
        self.routes = routes_of(counters.methods, codec)
        gate = Gate(self.server, self.server.auth)
        health = Health(self.server, self.server, self.server.alarms, counters)
        self.site = Site(
            Connections(100, now=0.0),
            Calls(
                gate,
                self.loop,
                counters,
                scheduler=scheduler,
                spawn=tasks.run,
                memory=self.server.answers,
                message_bytes_max=2 << 20,
            ),
            RequestRules(self.routes, ("here", "x"), ("*",)),
            Pages(health, lambda: b"metrics", dict),
        )
        self.transport = FakeTransport()
        self.connection = HttpConnection(self.site)
        self.connection.connection_made(self.transport)  # type: ignore[arg-type]

    def send(self, *pieces: bytes) -> None:
        """As the transport would: to the protocol that it has by then."""
        for piece in pieces:
            (self.transport.protocol or self.connection).data_received(piece)
            self.site.connections.check_invariants()
        self.loop.run()

    def sweep(self, now: float, *, memory_pressure: bool = False) -> None:
        self.site.connections.sweep(now, memory_pressure=memory_pressure)
        self.site.connections.check_invariants()

    def answers(self) -> list[tuple[int, Any]]:
        """(status, body) of every answer written so far."""
        rest, found = self.transport.written, []
        while rest:
            head, _, rest = rest.partition(b"\r\n\r\n")
            if head.endswith(b"chunked"):
                body, rest = unchunked(rest)
            else:
                length = int(head.rpartition(b"Content-Length: ")[2])
                body, rest = rest[:length], rest[length:]
            is_json = b"application/json" in head
            found.append((int(head[9:12]), json.loads(body) if is_json else body))
        return found


def unchunked(data: bytes) -> tuple[bytes, bytes]:
    """A body, and what follows it."""
    parts = []
    while True:
        size, _, data = data.partition(b"\r\n")
        length = int(size, 16)
        parts.append(data[:length])
        assert data[length : length + 2] == b"\r\n"
        data = data[length + 2 :]
        if not length:
            return b"".join(parts), data
