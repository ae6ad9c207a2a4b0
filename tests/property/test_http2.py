"""The HTTP/2 connection, with the package h2 as the client: any windows and any cuts."""

from __future__ import annotations

from typing import Any

import h2.config
import h2.connection
import h2.events
import h2.settings
from hypothesis import given
from hypothesis import strategies as st

from esker.node.runtime.memory import Account, MemoryBudget
from esker.protocol.http2.connection import Connection
from esker.protocol.http2.endpoint import NEED_DATA
from esker.protocol.http2.events import Data, Headers, Reset
from esker.protocol.http2.frames import PREFACE
from esker.protocol.http2.headers import HeaderParser

HEAD = b"\x88"  # :status 200
TRAILERS = b"\x00\x0bgrpc-status\x010"
REQUEST = [(":method", "POST"), (":scheme", "http"), (":path", "/a.B/C"), (":authority", "x")]


def new_server() -> Connection:
    return Connection(HeaderParser(list), Account(MemoryBudget(1 << 30, print, float)))


class Pair:
    """A client, and a server that echoes each request's body `times` times."""

    def __init__(self, window: int, times: int, cut: int) -> None:
        config = h2.config.H2Configuration(client_side=True, header_encoding=None)
        self.client = h2.connection.H2Connection(config)
        self.client.initiate_connection()
        self.client.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window})
        self.server = new_server()
        self.times = times
        self.cut = cut
        self.bodies: dict[int, bytes] = {}
        self.heads: dict[int, Any] = {}
        self.responses: dict[int, bytes] = {}
        self.ended: set[int] = set()
        self.begun = False

    def exchange(self) -> None:
        while to_server := self.client.data_to_send():
            if not self.begun:
                assert to_server.startswith(PREFACE)
                to_server, self.begun = to_server[len(PREFACE) :], True
            for at in range(0, len(to_server), self.cut):
                self.serve(to_server[at : at + self.cut])
            assert not self.server.failure
            while to_client := self.take():
                for event in self.client.receive_data(to_client):
                    self.on_event(event)

    def take(self) -> bytes:
        self.server.send_backlog()
        return self.server.sender.take()

    def serve(self, data: bytes) -> None:
        self.server.feed(data)
        while (event := self.server.next_event()) is not NEED_DATA:
            match event:
                case Headers(stream=stream, head=head, ended=ended):
                    self.heads[stream], self.bodies[stream] = head, b""
                case Data(stream=stream, data=data, ended=ended):
                    self.bodies[stream] += data
                    self.server.allow(stream, 0)
                case Reset() | None:
                    continue
            if ended:
                self.server.send(stream, HEAD, b"")
                for _ in range(self.times):
                    self.server.send(stream, b"", self.bodies[stream])
                self.server.send(stream, b"", b"", TRAILERS)

    def on_event(self, event: Any) -> None:
        match event:
            case h2.events.DataReceived():
                number = event.stream_id
                self.responses[number] = self.responses.get(number, b"") + event.data
                self.client.acknowledge_received_data(event.flow_controlled_length, number)
            case h2.events.StreamEnded():
                self.ended.add(event.stream_id)


@given(
    window=st.integers(1, 100_000),
    times=st.integers(0, 3),
    cut=st.integers(1, 40_000),
    bodies=st.lists(st.binary(max_size=50) | st.integers(0, 50_000).map(bytes), max_size=5),
    timeout=st.sampled_from([None, "1S", "123456u"]),
)
def test_requests_and_responses_of_any_size(
    window: int, times: int, cut: int, bodies: list[bytes], timeout: str | None
) -> None:
    window = max(window, sum(map(len, bodies)) * times // 50)
    cut = max(cut, sum(map(len, bodies)) // 500)
    pair = Pair(window, times, cut)
    pair.exchange()
    for number, body in enumerate(bodies):
        more = [("grpc-timeout", timeout)] if timeout else []
        stream = pair.client.get_next_available_stream_id()
        pair.client.send_headers(stream, [*REQUEST, *more, ("n", str(number))])
        left = memoryview(body)
        while True:
            size = min(len(left), 16384, pair.client.local_flow_control_window(stream))
            pair.client.send_data(stream, bytes(left[:size]), end_stream=size == len(left))
            left = left[size:]
            if not left:
                break
            pair.exchange()
    pair.exchange()
    streams = range(1, 2 * len(bodies), 2)
    assert pair.ended == set(streams)
    assert [pair.responses.get(stream, b"") for stream in streams] == [
        each * times for each in bodies
    ]
    for number, stream in enumerate(streams):
        assert pair.heads[stream][-1] == (b"n", str(number).encode())
    assert not pair.server.sender.backlogged
