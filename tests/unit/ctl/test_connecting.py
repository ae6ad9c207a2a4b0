"""How eskerctl uses the client: credentials, limits, advice, and the load of `check`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import repeat

import pytest

from esker.client import Event, EventType, KeyValue, Settings
from esker.ctl.cli import run
from esker.ctl.load import Measured, Plan, put_all
from esker.protocol.messages import (
    Member,
    MemberListResponse,
    PutRequest,
    RangeResponse,
    TxnResponse,
    WatchResponse,
)
from tests.scripts import script
from tests.unit.client.stub_server import HANG, Abort, StubServer

DENIED = Abort(7, "etcdserver: permission denied")
FOUND = TxnResponse(1, True, [RangeResponse(1, [KeyValue(b"a", b"old", mod_revision=1)])])


@pytest.fixture
def server() -> Iterator[StubServer]:
    with closing(StubServer()) as served:
        yield served


async def test_many_writers_share_a_plan(server: StubServer) -> None:
    plan, seen = Plan(repeat(PutRequest(b"a")), iter([0.0] * 20), 4, 60.0), []
    server.scripts = [[DENIED]] * 3
    measured = await put_all(Settings(server.endpoint), plan, lambda: seen.append(0))
    assert (len(measured.latencies), len(seen), measured.errors) == (17, 20, {DENIED.text: 3})
    assert measured.rate == 17 / measured.duration
    assert len(server.peers) == 4


def test_the_summary_of_a_measurement() -> None:
    measured = Measured([0.1, 0.3], duration=4.0)
    assert (measured.rate, measured.slowest) == (0.5, 0.3)
    assert measured.deviation == pytest.approx(0.1)
    assert not measured.client_bound
    assert Measured(duration=4.0, cpu_seconds=3.9).client_bound


async def test_no_put_starts_after_the_time_limit(server: StubServer) -> None:
    plan = Plan(repeat(PutRequest(b"a")), repeat(0.0), 2, 0.0)
    measured = await put_all(Settings(server.endpoint), plan, lambda: None)
    ((error, count),) = measured.errors.items()
    assert "time limit" in error and count == 1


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
    server.scripts = [[RangeResponse(0, count=7)]] * 2
    assert run(command) == 1
    assert "larger than --max-recv-bytes" in capsys.readouterr().err
    assert run([*command, "--max-request-bytes=5", "--max-recv-bytes=4"]) == 0


def test_a_mirror_keeps_the_sources_credentials_to_itself(server: StubServer) -> None:
    server.token = "signed"
    ended = WatchResponse(1, canceled=True, compact_revision=9)
    server.scripts = [[RangeResponse(1, [KeyValue(b"a", b"b")])], [ended]]
    with closing(StubServer()) as destination:
        destination.scripts = [[FOUND], [TxnResponse(2, succeeded=True)]]
        source = [f"--endpoints={server.endpoint}", "--auth-jwt-token=signed"]
        assert run([*source, "make-mirror", destination.endpoint]) == 5
        assert destination.calls == [("Txn", "")] * 2


@pytest.mark.parametrize(
    "rejection", [DENIED, Abort(3, "etcdserver: request is too large")], ids=["denied", "too large"]
)
def test_a_mirror_does_not_repeat_a_write_without_a_guard(
    server: StubServer, capsys: pytest.CaptureFixture[str], rejection: Abort
) -> None:
    """The first attempt could be applied later, and overwrite a newer value."""
    ended = WatchResponse(1, canceled=True, compact_revision=9)
    server.scripts = [[RangeResponse(1, [KeyValue(b"a", b"b")])], [ended]]
    with closing(StubServer()) as destination:
        timeout = Abort(14, "etcdserver: request timed out")
        destination.scripts = [[FOUND], [rejection], [timeout], [TxnResponse(2, succeeded=True)]]
        assert run([f"--endpoints={server.endpoint}", "make-mirror", destination.endpoint]) == 1
        assert [len(request.compare) for request in destination.requests[1:]] == [1, 0]
    assert "may not" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("scripts", "is_unfinished"),
    [
        ([[DENIED]], False),
        ([[Abort(14, "etcdserver: request timed out")]], True),
        ([[b""], [b""], [DENIED]], True),
    ],
    ids=["rejected", "removal unknown", "not added"],
)
def test_a_replacement_that_stops_halfway_says_how_to_finish(
    server: StubServer, capsys: pytest.CaptureFixture[str], scripts: list, is_unfinished: bool
) -> None:
    listed = [MemberListResponse(0, [Member(7, "n2", ["http://b:2380"])])]
    server.scripts = [listed, listed, *scripts]
    at = f"--endpoints={server.endpoint}"
    assert run(["member", "replace", "n2", at, "--user=root:secret"]) == 1
    advice = f"\neskerctl {at} --user=root member add n2 --peer-urls=http://b:2380\n"
    assert (advice in capsys.readouterr().err) == is_unfinished


def interrupted_in_a_finalizer() -> None:
    import signal
    import subprocess

    from esker.ctl.__main__ import main

    subprocess.Popen.__del__ = lambda _: signal.raise_signal(signal.SIGINT)
    main()


def test_a_ctrl_c_during_a_finalizer_is_not_lost(server: StubServer) -> None:
    event = Event(EventType.PUT, KeyValue(b"a", mod_revision=2))
    server.scripts = [[WatchResponse(2, events=[event]), HANG]]
    command = [f"--endpoints={server.endpoint}", "watch", "a", "--", "true"]
    program = [sys.executable, "-c", script(interrupted_in_a_finalizer), *command]
    done = subprocess.run(program, capture_output=True, timeout=30, check=False)
    assert (done.returncode, done.stderr) == (130, b"")
