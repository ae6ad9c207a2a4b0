"""eskerctl's client against a stub server: tokens, streams and failover."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import repeat
from typing import Any

import pytest

from esker.ctl.client import AuthenticationFailed, CallError, Client, Session, Settings, Unreachable
from esker.ctl.load import Measured, Plan, put_all

TOKENS = ("first", "second")


class Handler(BaseHTTPRequestHandler):
    """Accepts only the newest token. Streams three messages, the last one truncated."""

    protocol_version = "HTTP/1.1"
    server: Served

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.asked.append((self.path, self.headers.get("Authorization", "")))
        if self.path == "/v3/auth/authenticate":
            self._authenticate(json.loads(body))
        elif self.headers.get("Authorization") != self.server.token:
            message = {"message": "etcdserver: invalid auth token", "code": 16}
            streams = self.path == "/v3/watch"
            self._respond(401, {"error": {"grpc_code": 16, **message}} if streams else message)
        elif self.path == "/v3/watch":
            self._stream()
        else:
            self._respond(200, {"asked": json.loads(body)})

    def _authenticate(self, body: dict[str, Any]) -> None:
        if body["password"] != "secret":
            self._respond(400, {"message": "etcdserver: authentication failed", "code": 3})
            return
        self.server.token = TOKENS[sum(path.endswith("authenticate") for path, _ in self.asked) - 1]
        self._respond(200, {"token": self.server.token})

    @property
    def asked(self) -> list[tuple[str, str]]:
        return self.server.asked

    def _respond(self, status: int, body: dict[str, Any]) -> None:
        text = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def _stream(self) -> None:
        self.send_response(200)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for text in (b'{"result":{"number":1}}\n', b'{"result":{"number":2}}\n', b'{"result":'):
            self.wfile.write(b"%x\r\n%s\r\n" % (len(text), text))
        self.close_connection = True

    def log_message(self, *_: Any) -> None:
        """Suppress logging."""


class Served(ThreadingHTTPServer):
    asked: list[tuple[str, str]]
    token = ""
    daemon_threads = True

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.server_port}"


@pytest.fixture
def server() -> Iterator[Served]:
    with Served(("127.0.0.1", 0), Handler) as served:
        served.asked = []
        thread = threading.Thread(target=served.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield served
        served.shutdown()
        thread.join()


def client_of(server: Served, password: str = "secret") -> Client:
    return Client(Settings(endpoints=(server.endpoint,), user="root", password=password))


def test_a_rejected_token_is_replaced(server: Served) -> None:
    client = client_of(server)
    assert client.call("kv/range", {"a": 1}) == {"asked": {"a": 1}}
    assert client.call("kv/range", {"a": 2}) == {"asked": {"a": 2}}
    server.token = TOKENS[1]
    assert client.call("kv/range", {"a": 3}) == {"asked": {"a": 3}}
    assert [token for path, token in server.asked if path == "/v3/kv/range"] == [
        *("first", "first"),
        *("first", "second"),
    ]


def test_a_stream_is_reopened_with_a_new_token(server: Served) -> None:
    client = client_of(server)
    client.call("kv/range", {})
    server.token = TOKENS[1]
    messages = client.open("watch", [{}, {}], None, 5.0)
    with messages:
        responses = iter(messages)
        assert [next(responses), next(responses)] == [{"number": 1}, {"number": 2}]
        with pytest.raises(CallError, match="context deadline exceeded"):
            next(responses)


def test_a_wrong_password_has_its_own_error(server: Served) -> None:
    with pytest.raises(AuthenticationFailed, match="authentication failed"):
        client_of(server, "guess").call("kv/range", {})
    assert [path for path, _ in server.asked] == ["/v3/auth/authenticate"]


def test_many_writers_share_a_plan(server: Served) -> None:
    bodies = ({"key": str(number)} for number in range(100))
    send_times = iter([0.0] * 20)
    seen: list[int] = []
    measured = put_all(
        client_of(server), Plan(bodies, send_times, 4, 5.0), lambda: seen.append(len(seen))
    )
    assert (len(measured.latencies), len(seen), measured.errors) == (20, 20, {})
    assert measured.rate == 20 / measured.duration
    assert {token for path, token in server.asked if path == "/v3/kv/put"} == {"first"}


def test_errors_are_counted_by_their_text(server: Served) -> None:
    client = client_of(server)
    client.call("kv/range", {})
    server.token = "another"
    plan = Plan(iter([{}] * 3), iter([0.0] * 3), 2, 5.0)
    measured = put_all(client, plan, lambda: None)
    assert measured.errors == {"etcdserver: invalid auth token": 3}
    assert measured.slowest == measured.deviation == 0.0


def test_the_summary_of_a_measurement() -> None:
    measured = Measured([0.1, 0.3], duration=4.0)
    assert (measured.rate, measured.slowest) == (0.5, 0.3)
    assert measured.deviation == pytest.approx(0.1)
    assert not measured.client_bound
    assert Measured(duration=4.0, cpu_seconds=3.9).client_bound


def test_no_put_starts_after_the_time_limit(server: Served) -> None:
    measured = put_all(client_of(server), Plan(repeat({}), repeat(0.0), 2, 0.0), lambda: None)
    assert measured.errors == {"time limit reached before all puts were sent": 1}


def test_a_session_keeps_its_connection_and_reopens_it(server: Served) -> None:
    with closing(Session(client_of(server), client_of(server).settings.endpoints[0])) as session:
        session.call("kv/put", {})
        assert session._connection is not None
        sock = session._connection.sock
        session.call("kv/put", {})
        assert session._connection.sock is sock
        sock.shutdown(socket.SHUT_RDWR)
        with pytest.raises(Unreachable):
            session.call("kv/put", {})
        assert session.call("kv/put", {})
