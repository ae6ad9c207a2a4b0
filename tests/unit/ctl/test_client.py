"""eskerctl's client against a stub server: tokens, streams and failover."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import repeat
from typing import Any

import pytest

from esker.ctl.__main__ import run
from esker.ctl.client import AuthenticationFailed, CallError, Client, Session, Settings, Unreachable
from esker.ctl.load import Measured, Plan, put_all
from tests.cluster.harness import wait_until
from tests.unit.ctl.stub_server import TOKENS, StubServer


@pytest.fixture
def server() -> Iterator[StubServer]:
    with closing(StubServer()) as served:
        yield served


def client_of(server: StubServer, password: str = "secret") -> Client:
    return Client(Settings(endpoints=(server.endpoint,), user="root", password=password))


def test_a_rejected_token_is_replaced(server: StubServer) -> None:
    client = client_of(server)
    assert client.call("kv/range", {"limit": 1}) == {"count": "1"}
    assert client.call("kv/range", {"limit": 2}) == {"count": "2"}
    server.token = TOKENS[1]
    assert client.call("kv/range", {"limit": 3}) == {"count": "3"}
    assert [token for path, token in server.calls if path == "Range"] == [
        *("first", "first"),
        *("first", "second"),
    ]


def test_a_stream_is_reopened_with_a_new_token(server: StubServer) -> None:
    client = client_of(server)
    client.call("kv/range", {})
    server.token = TOKENS[1]
    messages = client.open("watch", [{}, {}], None, 5.0)
    with messages:
        responses = iter(messages)
        assert [next(responses), next(responses)] == [{"watch_id": "1"}, {"watch_id": "2"}]
        server.close()
        with pytest.raises(CallError):
            next(responses)


def test_another_thread_aborts_a_stream(server: StubServer) -> None:
    with ThreadPoolExecutor() as pool, client_of(server).open("watch", [{}], None, 5.0) as call:
        responses = iter(call)
        next(responses), next(responses)
        rest = pool.submit(list, responses)
        call.abort()
        assert rest.result() == []


def test_a_call_in_progress_survives_a_graceful_shutdown(server: StubServer) -> None:
    server.proceed.clear()
    with ThreadPoolExecutor() as pool:
        response = pool.submit(client_of(server).call, "kv/range", {"limit": 1})
        wait_until("the request", lambda: ("Range", "first") in server.calls)
        server.server.stop(grace=60).wait(0.1)
        server.proceed.set()
        assert response.result() == {"count": "1"}


def test_a_silent_server_times_out(server: StubServer) -> None:
    server.proceed.clear()
    with pytest.raises(Unreachable, match="timed out waiting for a response"):
        Client(Settings(endpoints=(server.endpoint,), command_seconds=0.05)).call("kv/range", {})


@pytest.mark.parametrize(
    ("path", "body", "error"),
    [
        ("kv/nothing", {}, "unknown method kv/nothing"),
        ("kv/range", {"limit": 2**63}, "invalid RangeRequest"),
        ("kv/range", {"sort_order": "SIDEWAYS"}, "invalid RangeRequest"),
        ("kv/txn", {"success": [1]}, "invalid TxnRequest"),
        ("kv/txn", {}, "invalid response"),
    ],
)
def test_malformed_messages_are_errors(
    server: StubServer, path: str, body: dict[str, Any], error: str
) -> None:
    with pytest.raises(CallError, match=error):
        client_of(server).call(path, body)


def test_a_wrong_password_has_its_own_error(server: StubServer) -> None:
    with pytest.raises(AuthenticationFailed, match="authentication failed"):
        client_of(server, "guess").call("kv/range", {})
    assert [path for path, _ in server.calls] == ["Authenticate"]


def test_many_writers_share_a_plan(server: StubServer) -> None:
    bodies = ({"lease": number} for number in range(100))
    send_times = iter([0.0] * 20)
    seen: list[int] = []
    measured = put_all(
        client_of(server), Plan(bodies, send_times, 4, 5.0), lambda: seen.append(len(seen))
    )
    assert (len(measured.latencies), len(seen), measured.errors) == (20, 20, {})
    assert measured.rate == 20 / measured.duration
    assert {token for path, token in server.calls if path == "Put"} == {"first"}


def test_errors_are_counted_by_their_text(server: StubServer) -> None:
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


def test_no_put_starts_after_the_time_limit(server: StubServer) -> None:
    measured = put_all(client_of(server), Plan(repeat({}), repeat(0.0), 2, 0.0), lambda: None)
    assert measured.errors == {"time limit reached before all puts were sent": 1}


def test_a_session_keeps_its_connection_and_reopens_it(server: StubServer) -> None:
    with closing(Session(client_of(server), client_of(server).settings.endpoints[0])) as session:
        session.call("kv/put", {})
        server.peers.clear()
        session.call("kv/put", {})
        session.call("kv/put", {})
        assert len(server.peers) == 1
        session._connection.channel.protocol.socket.shutdown(socket.SHUT_RDWR)
        with pytest.raises(Unreachable):
            session.call("kv/put", {})
        assert session.call("kv/put", {}) == {}


def test_a_given_token_is_sent_without_logging_in(
    server: StubServer, capsys: pytest.CaptureFixture[str]
) -> None:
    server.token = "signed"
    command = ["get", "a", f"--endpoints={server.endpoint}", "--user=root", "--debug"]
    assert run([*command, "--auth-jwt-token=signed"]) == 0
    assert run([*command, "--auth-jwt-token=expired"]) == 1
    assert server.calls == [("Range", "signed"), ("Range", "expired")]
    assert "signed" not in capsys.readouterr().err


def test_size_limits(
    server: StubServer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    command = ["get", "a", "--limit=7", f"--endpoints={server.endpoint}"]
    assert run([*command, "--max-request-bytes=4"]) == 1
    assert "larger than --max-request-bytes (5 vs. 4)" in capsys.readouterr().err
    assert not server.calls
    monkeypatch.setenv("ETCDCTL_MAX_RECV_BYTES", "1")
    assert run(command) == 1
    assert "larger than --max-recv-bytes" in capsys.readouterr().err
    assert run([*command, "--max-request-bytes=5", "--max-recv-bytes=4"]) == 0
