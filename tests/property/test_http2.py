"""The HTTP/2 connection, with the package h2 as the client: any windows, any cuts, any bytes."""

from __future__ import annotations

from typing import Any

import h2.config
import h2.connection
import h2.events
import h2.settings
from hypothesis import given
from hypothesis import strategies as st

from esker.node.server.grpc.http2.connection import Connection, Data, Headers, Reset
from esker.node.server.grpc.http2.frames import PREFACE
from esker.node.server.grpc.http2.heads import HeadCache

HEAD = b"\x88"  # :status 200
TRAILERS = b"\x00\x0bgrpc-status\x010"
REQUEST = [(":method", "POST"), (":scheme", "http"), (":path", "/a.B/C"), (":authority", "x")]


def new_server() -> Connection:
    def parse(fields: list[Any]) -> list[tuple[bytes, bytes]]:
        return [(field.name, field.value) for field in fields]

    return Connection(parse, HeadCache(), window_bytes=1 << 20)


class Pair:
    """A client and the server, which answers each request with its body, `times` times."""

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
        self.answers: dict[int, bytes] = {}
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
            while to_client := self.server.take():
                for event in self.client.receive_data(to_client):
                    self.hear(event)

    def serve(self, data: bytes) -> None:
        events = self.server.receive(data)
        while self.server.paused:
            events += self.server.receive()
        for event in events:
            match event:
                case Headers(stream, head, _, ended):
                    self.heads[stream], self.bodies[stream] = head, b""
                case Data(stream, data, ended):
                    self.bodies[stream] += data
                    self.server.consume(stream)
                case Reset():
                    continue
            if ended:
                self.server.send(stream, HEAD, b"")
                for _ in range(self.times):
                    self.server.send(stream, b"", self.bodies[stream])
                self.server.send(stream, b"", b"", TRAILERS)

    def hear(self, event: Any) -> None:
        match event:
            case h2.events.DataReceived():
                number = event.stream_id
                self.answers[number] = self.answers.get(number, b"") + event.data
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
def test_requests_and_answers_of_any_size(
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
    assert [pair.answers.get(stream, b"") for stream in streams] == [
        each * times for each in bodies
    ]
    for number, stream in enumerate(streams):
        assert pair.heads[stream][-1] == (b"n", str(number).encode())
    assert pair.server.open_streams == 0


@given(st.lists(st.binary(max_size=30)), st.binary(max_size=200))
def test_any_frames(payloads: list[bytes], tail: bytes) -> None:
    server = new_server()
    data = b"".join(
        [len(each).to_bytes(3) + each[:2].ljust(2) + b"\0\0\0\1" + each for each in payloads]
    )
    server.receive(data + tail)
    assert isinstance(server.take(), bytes)
