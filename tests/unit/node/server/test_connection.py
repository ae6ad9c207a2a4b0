"""The bytes with which an HTTP connection answers, and the time at which it ends."""

from __future__ import annotations

import errno
from base64 import b64encode
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.mvcc.kv import KeyValue
from esker.node.api.errors import NoLeader
from esker.node.api.messages import PutRequest, RangeRequest
from esker.node.api.status import CANCELED, OK
from esker.node.server.connections import (
    LINGER_SECONDS,
    PRESSURE_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from esker.node.server.http.connection import READ_AHEAD_BYTES_MAX, REQUESTS_PER_TURN
from tests.examples import examples
from tests.unit.node.raw_http import HEADER, b64, get, post, put
from tests.unit.node.server.connection_fixture import Bench

CLOSE = "Connection: close"


def test_each_answer_is_written_at_once() -> None:
    bench = Bench()
    bench.send(put(b"a", b"1"))
    assert bench.answers() == [(200, {"header": HEADER | {"revision": "2"}})]
    assert bench.transport.writes == 1
    assert bench.server.asked == [PutRequest(b"a", b"1")]
    assert bench.loop.soon == []


@pytest.mark.parametrize("error", [None, NoLeader()])
def test_an_answer_to_a_connection_that_just_ended_is_dropped(error: Exception | None) -> None:
    """The answer comes from inside apply, where an error would end the member."""
    bench = Bench(hold=True, failure=error)
    bench.send(put(b"a", b"1"))
    bench.transport.abort()
    bench.server.release()
    assert bench.transport.written == b""


def test_the_head_of_an_answer() -> None:
    bench = Bench()
    bench.site.answers.set_date(1795179600)
    bench.send(put(b"a"))
    head = bench.transport.written.partition(b"\r\n\r\n")[0].decode().split("\r\n")
    assert head[0] == "HTTP/1.1 200 OK"
    assert set(head[1:]) == {
        "Content-Type: application/json",
        "Grpc-Metadata-Content-Type: application/grpc",
        "Access-Control-Allow-Headers: accept, content-type, authorization",
        "Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE",
        "Access-Control-Allow-Origin: *",
        "Date: Fri, 20 Nov 2026 13:00:00 GMT",
        "Content-Length: " + str(len(bench.transport.written.partition(b"\r\n\r\n")[2])),
    }


def test_however_the_stream_is_cut_the_answers_are_the_same() -> None:
    stream = put(b"a") + get(b"a") + post("/v3beta/kv/deleterange", {"key": b64(b"a")})
    whole = Bench()
    whole.send(stream)
    assert [status for status, _ in whole.answers()] == [200, 200, 200]
    for cut in range(1, len(stream)):
        bench = Bench()
        bench.send(stream[:cut], stream[cut:])
        assert bench.transport.written == whole.transport.written, cut
    bench = Bench()
    bench.send(*(stream[i : i + 1] for i in range(len(stream))))
    assert bench.transport.written == whole.transport.written


def test_pipelined_requests_are_served_one_after_the_other() -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a") + put(b"b"), get(b"a")[:10])
    assert [r.key for r in bench.server.asked] == [b"a"]
    bench.server.release()
    # Not from inside the answer, which is given from the middle of an applied batch.
    assert [r.key for r in bench.server.asked] == [b"a"]
    bench.loop.run()
    assert [r.key for r in bench.server.asked] == [b"a", b"b"]
    bench.server.release()
    bench.loop.run()
    bench.send(get(b"a")[10:])
    assert [type(r) for r in bench.server.asked] == [PutRequest, PutRequest, RangeRequest]
    bench.server.release()
    assert [body["header"]["revision"] for _, body in bench.answers()] == ["2", "3", "3"]


def test_a_long_pipeline_gives_others_a_turn() -> None:
    bench = Bench()
    bench.connection.data_received(get(b"a") * (2 * REQUESTS_PER_TURN + 1))
    assert len(bench.answers()) == REQUESTS_PER_TURN
    assert bench.loop.run() == 2
    assert len(bench.answers()) == 2 * REQUESTS_PER_TURN + 1


def test_an_empty_body_needs_no_length() -> None:
    bench = Bench()
    bench.send(b"POST /v3/cluster/member/list HTTP/1.1\r\nHost: x\r\n\r\n")
    ((status, body),) = bench.answers()
    assert (status, len(body["members"])) == (200, 2)


@pytest.mark.parametrize(
    ("request_bytes", "status", "code"),
    [
        (get(b""), 400, 3),
        (post("/v3/kv/range", b"{"), 400, 3),
        (post("/v3/lease/revoke", {"ID": 9}), 404, 5),
        (post("/v3/kv/compaction", {"revision": 99}), 400, 11),
        (post("/v3/nothing", {}), 404, 5),
        (b"DELETE /v3/kv/range HTTP/1.1\r\nHost: x\r\n\r\n", 501, 12),
    ],
)
def test_a_refused_request_leaves_the_connection_working(
    request_bytes: bytes, status: int, code: int
) -> None:
    bench = Bench()
    bench.send(request_bytes + get(b"a"))
    (first, second) = bench.answers()
    assert (first[0], first[1]["code"], second[0]) == (status, code, 200)
    assert first[1]["error"] == first[1]["message"]


def test_errors_are_counted_by_code() -> None:
    bench = Bench(failure=NoLeader())
    bench.send(put(b"a") + get(b"") + get(b"a"))
    assert bench.routes["/v3/kv/put"].method.handled == {0: 0, 14: 1}
    assert bench.routes["/v3/kv/range"].method.handled == {0: 0, 3: 1, 14: 1}
    assert bench.routes["/v3/kv/range"].method.started == 2


@pytest.mark.parametrize("answer_first", [False, True])
def test_a_call_whose_client_has_left_is_counted_as_canceled(answer_first: bool) -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a"))
    bench.transport.abort()
    steps = [bench.server.release, lambda: bench.connection.connection_lost(None)]
    for step in steps if answer_first else reversed(steps):
        step()
    assert bench.routes["/v3/kv/put"].method.handled == {OK: 0, CANCELED: 1}


def test_a_fault_in_a_handler_is_answered_and_the_connection_goes_on(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Bench()

    def broken(request: Any, done: Any) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(bench.server, "propose", broken)
    bench.send(put(b"a") + get(b"a"))
    assert [(status, body.get("code", 0)) for status, body in bench.answers()] == [
        (500, 13),
        (200, 0),
    ]
    assert caplog.records[0].levelname == "ERROR"


def test_an_answer_that_cannot_be_encoded_is_an_internal_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a"))
    bench.server.held.pop()[2](object())
    assert bench.answers()[0][0] == 500
    assert caplog.records


def test_a_late_answer_to_a_lost_connection_is_dropped() -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a"), put(b"b"))
    bench.connection.connection_lost(None)
    bench.server.release()
    bench.loop.run()
    assert bench.transport.written == b""
    assert len(bench.server.asked) == 1
    assert bench.site.connections.open == set()


def test_a_second_answer_is_a_programming_error() -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a"))
    done = bench.server.held[0][2]
    bench.server.release()
    with pytest.raises(AssertionError, match="twice"):
        done(NoLeader())


# -- how connections end


@pytest.mark.parametrize(
    "raw",
    [
        post("/v3/kv/range", {"key": "YQ=="}, CLOSE),
        get(b"a").replace(b"HTTP/1.1", b"HTTP/1.0"),
        post("/v3/nothing", {}, CLOSE),
        b"GET /version HTTP/1.0\r\n\r\n",
    ],
)
def test_the_last_request_of_a_connection(raw: bytes) -> None:
    """Later requests are not served. The server waits for the client's end, but not for ever."""
    bench = Bench()
    bench.send(raw + put(b"b"), put(b"c"))
    assert len(bench.answers()) == 1
    assert b"Connection: close\r\n" in bench.transport.written
    assert [r for r in bench.server.asked if isinstance(r, PutRequest)] == []
    assert (bench.transport.ended, bench.transport.closed) == (True, "")
    bench.sweep(LINGER_SECONDS + 1)
    assert bench.transport.closed == "close"


def test_a_client_that_resets_the_connection_during_its_last_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def write_eof() -> None:
        raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")

    bench = Bench()
    monkeypatch.setattr(bench.transport, "write_eof", write_eof)
    bench.send(post("/v3/kv/range", {"key": "YQ=="}, CLOSE))
    assert bench.transport.closed == "abort"


def test_bytes_that_are_no_request_end_the_connection() -> None:
    bench = Bench()
    bench.send(put(b"a") + b"nonsense\r\n\r\n" + put(b"b"))
    assert [status for status, _ in bench.answers()] == [200, 400]
    assert [r.key for r in bench.server.asked] == [b"a"]
    assert bench.transport.ended


def test_tls_on_a_port_without_it_is_logged_seldom(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.send(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
    assert bench.transport.closed == "close"
    assert bench.transport.written == b""
    for _ in range(3):
        bench.site.log_tls(bench.transport)  # type: ignore[arg-type]
    assert caplog.text.count("speaks TLS to a port without it") == 1


def test_half_a_request_has_a_deadline() -> None:
    bench = Bench()
    bench.sweep(100.0)
    raw = put(b"a", b"x" * 100)
    bench.send(raw[:20])
    bench.sweep(105.0)
    bench.send(raw[20:40])
    bench.sweep(109.0)
    assert bench.transport.closed == ""
    bench.sweep(111.0)
    assert bench.transport.closed == "close"


def test_a_large_body_has_a_later_deadline() -> None:
    bench = Bench()
    bench.send(put(b"a", b"x" * 1_500_000)[:1000])
    bench.sweep(30.0)
    assert bench.transport.closed == ""
    bench.sweep(42.0)
    assert bench.transport.closed == "close"


def test_chunks_do_not_extend_the_deadline() -> None:
    bench = Bench()
    bench.send(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
    for second in range(12):
        bench.send(b"1\r\n \r\n")
        bench.sweep(float(second))
    assert bench.transport.closed == "close"


def test_a_served_request_has_no_deadline_here() -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a"))
    bench.sweep(1e6)
    assert bench.transport.closed == ""


def test_idle_and_stalled_connections_are_closed() -> None:
    bench = Bench()
    bench.send(get(b"a"))
    bench.sweep(3600.0)
    assert bench.transport.closed == ""
    bench.sweep(3700.0)
    assert bench.transport.closed == "close"
    bench = Bench()
    bench.connection.pause_writing()
    bench.sweep(WRITE_TIMEOUT_SECONDS - 1)
    bench.send(b"a byte does not help")
    bench.sweep(WRITE_TIMEOUT_SECONDS + 1)
    assert bench.transport.closed == "abort"


# -- clients that send more than they read


def test_a_client_that_does_not_read_is_not_served() -> None:
    bench = Bench()
    bench.connection.pause_writing()
    bench.send(put(b"a") + put(b"b"))
    assert bench.server.asked == []
    bench.connection.resume_writing()
    bench.loop.run()
    assert len(bench.answers()) == 2


def test_writing_may_stop_in_the_middle_of_a_pipeline() -> None:
    bench = Bench()
    write = bench.transport.write

    def full(data: bytes) -> None:
        write(data)
        bench.connection.pause_writing()

    bench.transport.write = full  # type: ignore[method-assign]
    bench.send(put(b"a") + put(b"b") + put(b"c"))
    for count in (1, 2, 3):
        assert len(bench.answers()) == count
        bench.connection.resume_writing()
        bench.loop.run()
    assert [r.key for r in bench.server.asked] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("full", [False, True])
def test_too_much_waiting_behind_a_request_stops_reading(full: bool) -> None:
    bench = Bench(hold=not full)
    if full:
        bench.connection.pause_writing()
    count = READ_AHEAD_BYTES_MAX // 60_000 + 1
    bench.send(put(b"a"), *[put(b"b", b"x" * 60_000)] * count)
    assert not bench.transport.reading
    if full:
        bench.connection.resume_writing()
        bench.loop.run()
    else:
        for _ in range(count + 1):
            bench.server.release()
            bench.loop.run()
    assert bench.transport.reading
    assert len(bench.answers()) == count + 1


def test_a_large_body_arrives_in_pieces() -> None:
    bench = Bench()
    raw = put(b"a", b"x" * 1_000_000)
    bench.send(*(raw[i : i + 65_536] for i in range(0, len(raw), 65_536)))
    assert len(bench.server.asked[0].value) == 1_000_000
    assert bench.transport.reading


def test_a_message_beyond_the_transports_limit() -> None:
    bench = Bench()
    bench.send(put(b"a", b"x" * (2 << 20)) + get(b"a"))
    first, second = bench.answers()
    size = 3 + 5 + (2 << 20)
    assert (first[0], first[1]["code"], second[0]) == (429, 8, 200)
    assert first[1]["message"] == (f"grpc: received message larger than max ({size} vs. {2 << 20})")


def test_a_long_body_of_a_small_message_is_fine() -> None:
    bench = Bench()
    bench.send(post("/v3/kv/range", b'{"key":"YQ=="}' + b" " * (3 << 20)))
    assert bench.answers()[0][0] == 200


# -- large answers


def many_keys() -> Bench:
    bench = Bench()
    for number in range(3500):
        key = b"k%05d" % number
        bench.server.store.keys[key] = KeyValue(key, b"v", 2, 2, 1)
    return bench


MANY = post("/v3/kv/range", {"key": b64(b"k"), "range_end": b64(b"l")})


def test_a_large_range_is_written_in_steps() -> None:
    bench = many_keys()
    bench.connection.data_received(MANY + get(b"k00000"))
    assert len(bench.transport.written) < 1000
    assert bench.loop.run() >= 4
    first, second = bench.answers()
    assert [kv["key"] for kv in first[1]["kvs"]] == [b64(b"k%05d" % n) for n in range(3500)]
    assert (first[1]["count"], second[1]["count"]) == ("3500", "1")


def test_old_http_gets_a_large_range_without_chunks() -> None:
    bench = many_keys()
    bench.send(MANY.replace(b"HTTP/1.1", b"HTTP/1.0"))
    head, _, body = bench.transport.written.partition(b"\r\n\r\n")
    assert b"chunked" not in head and b"Content-Length" not in head
    assert body.count(b'"key"') == 3500 and body.endswith(b"}")
    assert bench.transport.ended


def test_a_connection_lost_while_a_large_range_is_written() -> None:
    bench = many_keys()
    bench.connection.data_received(MANY)
    written = bench.transport.written
    bench.connection.connection_lost(ConnectionResetError())
    bench.loop.run()
    assert bench.transport.written == written


def test_a_large_answer_goes_as_its_client_takes_it() -> None:
    bench = many_keys()
    bench.connection.data_received(MANY)
    sizes = []
    while bench.connection.exchange is not None:
        bench.connection.pause_writing()
        bench.loop.run()
        sizes.append(len(bench.transport.written))
        bench.connection.resume_writing()
        bench.loop.soon.pop(0)[0]()
    assert len(sizes) >= 4 and sizes == sorted(set(sizes))
    assert bench.answers()[0][1]["count"] == "3500"


def test_a_large_answer_that_is_no_range_is_counted_until_it_is_sent() -> None:
    bench = Bench()
    bench.send(put(b"a", b"x" * 1_500_000))
    delete = post("/v3/kv/deleterange", {"key": b64(b"a"), "prev_kv": True})
    bench.connection.data_received(delete)
    assert bench.server.answers.size > 2_000_000
    bench.loop.run()
    value = b64encode(b"x" * 1_500_000).decode()
    assert bench.answers()[1][1]["prev_kvs"][0]["value"] == value
    assert bench.server.answers.size == 0


@pytest.mark.parametrize("memory_pressure", [False, True])
def test_a_client_that_does_not_take_a_large_answer_gives_way(memory_pressure: bool) -> None:
    bench = many_keys()
    bench.connection.data_received(MANY)
    bench.connection.pause_writing()
    write_timeout = PRESSURE_TIMEOUT_SECONDS if memory_pressure else WRITE_TIMEOUT_SECONDS
    bench.sweep(write_timeout, memory_pressure=memory_pressure)
    assert not bench.transport.closed
    bench.sweep(write_timeout + 1, memory_pressure=memory_pressure)
    assert bench.transport.closed == "abort"


# -- when the member stops


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        get(b"a"),
        put(b"a")[:50],
        b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n",
        b"OPTIONS * HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /version HTTP/1.0\r\n\r\n",
    ],
    ids=[
        "new",
        "after a call",
        "half a request",
        "after a page",
        "after OPTIONS",
        "after the last request",
    ],
)
def test_a_connection_without_a_running_request_closes_at_once(raw: bytes) -> None:
    bench = Bench()
    bench.send(raw)
    (connection,) = bench.site.connections.open
    connection.stop()
    assert bench.transport.closed == "close"
    assert not connection.serving


def test_stopping_lets_the_running_request_finish() -> None:
    bench = Bench(hold=True)
    bench.send(put(b"a") + put(b"b") + put(b"c")[:20])
    bench.site.connections.stopping = True
    bench.connection.stop()
    for _ in range(2):
        assert bench.transport.closed == ""
        assert bench.connection.serving
        bench.server.release()
        bench.loop.run()
    assert len(bench.answers()) == 2
    assert bench.transport.closed == "close"


@settings(max_examples=examples(60))
@given(st.lists(st.binary(max_size=40) | st.sampled_from([put(b"a"), get(b"a")]), max_size=8))
def test_garbage_harms_only_its_connection(pieces: list[bytes]) -> None:
    bench = Bench()
    for piece in pieces:
        bench.send(piece)
    answers = [status for status, _ in bench.answers()]
    assert answers.count(200) == len(bench.server.asked)
    assert answers.count(400) <= 1
