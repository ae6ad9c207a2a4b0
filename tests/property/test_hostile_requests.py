"""Fuzzes every JSON API path over real connections.

Errors must have etcd's form, never be internal, and leave the state unchanged. Single requests are
generated from each path's message type, damaged, and sent whole, chunked or over a WebSocket.
Sequences of mostly valid requests then explore how users, leases, locks and watches interact.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.node.api import log_messages as log
from esker.protocol import messages as m
from esker.protocol.fields import Field, FieldKind
from esker.protocol.status import HTTP_STATUS
from tests.examples import examples
from tests.property.json_bodies import objects, texts
from tests.property.users import USERS
from tests.unit.node.lone_member import LoneMember

EXAMPLES = settings.default.max_examples // 4  # type: ignore[union-attr]
SECONDS = 5.0
MOMENT = 0.02


async def _request_types() -> dict[str, type]:
    routes = LoneMember().client_port.api.routes
    return {path: route.method.rpc.request for path, route in routes.items() if path[:4] == "/v3/"}


REQUESTS = asyncio.run(_request_types())
"""The request type of every API path."""
SERVICES = sorted({path.split("/")[2] for path in REQUESTS})
WAIT = ("/v3/lock/lock", "/v3/election/campaign", "/v3/election/observe", "/v3/kv/compaction")
"""Some calls may block waiting for other clients. The memory backend drops compacted rows at the
end of the next entry.
"""
STREAMS = ("/v3/watch", "/v3/lease/keepalive", "/v3/election/observe", "/v3/maintenance/snapshot")

UPGRADE = (
    b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
)

ODD = [
    b"",
    b"{",
    b"[" * 5000,
    b'{"a":' * 5000,
    b'{"x":' + b"[" * 900 + b"]" * 900 + b"}",
    b"\xef\xbb\xbf{}",
    b"\xed\xa0\x80",
    b'{"key":"\\ud800"}',
    b'{"name":"\\ud83d"}',
    b'{"name":"\\u0000","password":"\\u0000"}',
    b"{}{}",
    b"null",
    b"0",
    b'"' + b"x" * 3000,
    b"{} " * 300,
]
NUMBERS = [
    b"1e" + b"9" * 30,
    b'"-1e' + b"9" * 30 + b'"',
    b"9" * 5000,
    b"-0.0",
    b"NaN",
    b"1E-999999",
]


@cache
def bodies(message: type) -> st.SearchStrategy[bytes]:
    whole = texts(message)
    return st.one_of(
        whole,
        st.sampled_from(ODD),
        st.builds(lambda body, at: body[: at % (len(body) + 1)], whole, st.integers(0, 999)),
        st.builds(nested, whole, st.integers(1, 2000)),
        st.builds(
            numbered, st.sampled_from(message.__struct_fields__ or ("x",)), st.sampled_from(NUMBERS)
        ),
        st.builds(twice, whole),
        st.binary(max_size=30),
    )


def nested(body: bytes, depth: int) -> bytes:
    return b'{"unknown":' * depth + body + b"}" * depth


def numbered(field: str, number: bytes) -> bytes:
    return b'{"%b":%b}' % (field.encode(), number)


def twice(body: bytes) -> bytes:
    """Duplicate each field of the object. JSON parsers use the last one."""
    inner = body.strip()[1:-1]
    return b"{%b,%b}" % (inner, inner) if inner else body


class Response(NamedTuple):
    status: int
    body: Any


async def exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, pieces: list[bytes]
) -> bytes:
    """Send the pieces, collect what arrives promptly, and drop the connection."""
    said = b""
    try:
        writer.writelines(pieces)
        async with asyncio.timeout(MOMENT):
            while data := await reader.read(65536):
                said += data
    except (TimeoutError, ConnectionResetError):
        pass  # The member waits for more data, or has closed the connection.
    finally:
        writer.transport.abort()
    return said


class Stage:
    """One member for all examples. Its loop runs only during an example."""

    def __init__(self) -> None:
        self.runner = asyncio.Runner()
        self.member = self.runner.run(self._start())
        self.faults: list[str] = []
        self.runner.get_loop().set_exception_handler(
            lambda _, context: self.faults.append(repr(context))
        )

    async def _start(self) -> LoneMember:
        member = LoneMember()
        await member.start()
        # Wait for aiohttp's import, or the first examples would time out and take effect later.
        await member.client_port.http.clients.load_app()
        self._compactor = asyncio.create_task(member.parts.replica.compactor.run())
        return member

    def state(self) -> tuple[Any, ...]:
        """The state that a rejected request must not change."""
        parts = self.member.parts
        store = parts.replica.store
        rows = [(kv.key, kv.value, kv.mod_revision) for kv in store.view().range(b"\0", b"\0").kvs]
        leases = [
            (lease.ID, lease.TTL, sorted(lease.keys))
            for lease in parts.replica.applier.lessor.all()
        ]
        auth = parts.access.store
        return (
            store.current_rev,
            store.compact_rev,
            hash(tuple(rows)),
            repr(leases),
            parts.replica.applier.alarms.get(),
            (auth.revision, auth.enabled),
        )

    def exchange(self, path: str, raw: bytes) -> Response | None:
        """Send a body. Return None if the call blocks on other clients, or is an empty stream."""
        return self.runner.run(self._exchange(path, raw))

    async def _exchange(self, path: str, raw: bytes) -> Response | None:
        reader, writer = await asyncio.open_connection(*self.member.address)
        timeout = MOMENT if path in (*WAIT, *STREAMS) else SECONDS
        try:
            writer.write(raw)
            async with asyncio.timeout(timeout):
                return await first_response(reader)
        except TimeoutError:
            assert timeout < SECONDS, f"no response to {path}"
            return None
        finally:
            writer.transport.abort()

    def send(self, raw: bytes) -> bytes:
        """Send these bytes, which may be a partial request, and return any prompt response."""
        return self.runner.run(self._send(raw))

    async def _send(self, raw: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*self.member.address)
        return await exchange(reader, writer, [raw])

    def status_of(self, raw: bytes) -> int:
        """Send a complete request and return the response's status."""
        return self.runner.run(self._status_of(raw))

    async def _status_of(self, raw: bytes) -> int:
        reader, writer = await asyncio.open_connection(*self.member.address)
        try:
            writer.write(raw)
            line = await asyncio.wait_for(reader.readline(), SECONDS)
        finally:
            writer.transport.abort()
        assert line, f"no response to {raw!r}"
        return int(line.split()[1])

    def converse(self, path: str, frames: list[bytes]) -> bytes:
        """Return the responses received over a WebSocket."""
        return self.runner.run(self._converse(path, frames))

    async def _converse(self, path: str, frames: list[bytes]) -> bytes:
        reader, writer = await asyncio.open_connection(*self.member.address)
        writer.write(b"GET %b HTTP/1.1\r\nHost: x\r\n%b\r\n" % (path.encode(), UPGRADE))
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), SECONDS)
        assert head.startswith(b"HTTP/1.1 101"), head
        return await exchange(reader, writer, frames)

    def settle(self) -> None:
        """Check that closed connections leak nothing, and that the member still serves."""

        async def settled() -> tuple[int, Any]:
            await self.member.change(m.AlarmRequest(m.AlarmAction.DEACTIVATE, 0, m.AlarmType.NONE))
            alarms = self.member.parts.replica.applier.alarms.get()
            for alarm in alarms:
                done = m.AlarmRequest(m.AlarmAction.DEACTIVATE, alarm.memberID, alarm.alarm)
                await self.member.change(done)
            return await self.member.ask("/kv/range", {"key": "YQ==", "serializable": True})

        assert self.runner.run(settled())[0] == 200
        assert self.member.driver.failed == []
        assert self.faults == []

    def close(self) -> None:
        self._compactor.cancel()
        self.runner.run(self.member.stop())
        self.runner.close()


def request(path: str, body: bytes, way: str, token: str = "") -> bytes:
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\n"
    if token:
        head += f"Authorization: {token}\r\n"
    if way == "chunked":
        framed = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
        return f"{head}Transfer-Encoding: chunked\r\n\r\n".encode() + framed + b"0\r\n\r\n"
    more = "Origin: http://localhost\r\n" if way == "browser" else ""
    return f"{head}{more}Content-Length: {len(body)}\r\n\r\n".encode() + body


async def first_response(reader: asyncio.StreamReader) -> Response:
    head = await reader.readuntil(b"\r\n\r\n")
    status = int(head.split(b" ", 2)[1])
    fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:-2])
    if b"content-length" in fields:
        size = int(fields[b"content-length"])
    else:
        size = int(await reader.readline(), 16)
    return Response(status, json.loads(await reader.readexactly(size) or b"null"))


def frame(kind: int, body: bytes) -> bytes:
    """A WebSocket frame, masked with zeros."""
    if len(body) < 126:
        length = bytes([0x80 | len(body)])
    else:
        length = bytes([0x80 | 126]) + struct.pack(">H", len(body))
    return bytes([kind]) + length + bytes(4) + body


@contextmanager
def staged() -> Iterator[Stage]:
    stage = Stage()
    watched = [logging.getLogger(name) for name in ("esker", "asyncio")]
    handler = logging.Handler(logging.ERROR)
    handler.emit = lambda record: stage.faults.append(repr(record.exc_info))  # type: ignore[method-assign]
    for logger in watched:
        logger.addHandler(handler)
    try:
        yield stage
    finally:
        stage.close()
        for logger in watched:
            logger.removeHandler(handler)


@pytest.fixture(scope="module")
def stage() -> Iterator[Stage]:
    with staged() as stage:
        yield stage


def check_error(path: str, response: Response) -> None:
    """An error must use etcd's message, and must not be an internal error."""
    body = response.body
    if "error" in body and isinstance(body["error"], dict):  # the last message of a stream
        body = {**body["error"], "error": body["error"]["message"]}
    assert body["error"] == body["message"], body
    code = body["code"]
    assert response.status == HTTP_STATUS[code], response
    if response.status >= 500:
        # As in etcd, these report some of the caller's errors as UNKNOWN.
        opaque = path.startswith(("/v3/lock/", "/v3/election/", "/v3/auth/authenticate"))
        assert code == 15 or (code == 2 and opaque), response


def test_all_paths_are_fuzzed() -> None:
    assert set(REQUESTS) >= {*WAIT, *STREAMS}
    assert len(REQUESTS) > 44


@pytest.mark.parametrize("service", SERVICES)
@settings(max_examples=EXAMPLES)
@given(data=st.data())
def test_any_body(service: str, stage: Stage, data: st.DataObject) -> None:
    paths = sorted(path for path in REQUESTS if path.split("/")[2] == service)
    path = data.draw(st.sampled_from(paths), label="path")
    body = data.draw(bodies(REQUESTS[path]), label="body")
    way = data.draw(st.sampled_from(["plain", "plain", "browser", "chunked"]), label="way")
    before = stage.state()
    response = stage.exchange(path, request(path, body, way))
    if response is not None and response.status != 200:
        check_error(path, response)
        assert stage.state() == before
    stage.settle()


KEYS = st.sampled_from([b"", b"\0", b"a", b"b", b"a/7", b"z" * 300])
STRINGS = st.sampled_from(
    ["", "root", "ann", "x" * 256, "\0", "\ud800", "é", "http://a:1", "3.5.0"]
)
INTEGERS = st.sampled_from([0, 1, 2, 7, -1, 60, 2**31, 2**63 - 1, -(2**63), "1", "7", "-1"])
JUNK = st.sampled_from(
    [None, True, 1.5, 2**64, -(2**70), "x", "*", [], {}, [None], [[]], {"key": {}}, "9" * 400]
)


def plausible(field: Field, depth: int) -> st.SearchStrategy[Any]:
    """Values from small pools, so that requests run into each other's keys, users and leases."""
    one: st.SearchStrategy[Any]
    match field.kind:
        case FieldKind.BYTES:
            one = KEYS.map(lambda key: base64.b64encode(key).decode())
        case FieldKind.BOOL:
            one = st.booleans()
        case FieldKind.STRING:
            one = STRINGS
        case FieldKind.ENUM:
            one = st.sampled_from([0, 1, 2, 9, *field.of.__members__])
        case FieldKind.MESSAGE:
            one = objects(field.of, depth - 1, plausible) if depth else st.just({})
        case _:
            one = INTEGERS
    valid = st.lists(one, max_size=3) if field.repeated else one
    return st.integers(0, 19).flatmap(lambda die: JUNK if die == 19 else valid)


CALLS = st.sampled_from(sorted(REQUESTS)).flatmap(
    lambda path: st.tuples(
        st.just(path),
        objects(REQUESTS[path], 3, plausible),
        st.sampled_from(["plain", "chunked"]),
        st.sampled_from(["", "root", "ann", "bogus"]),
    )
)


@settings(max_examples=examples(60))
@given(calls=st.lists(CALLS, min_size=1, max_size=12), auth=st.booleans())
def test_any_sequence_of_requests(calls: list[tuple[str, Any, str, str]], auth: bool) -> None:
    with staged() as stage:
        run, member = stage.runner.run, stage.member
        stage.settle()  # A leader serves leases only after applying an entry of its term.
        tokens = {"bogus": "bogus.7"}
        if auth:
            run(member.change(*USERS))
            tokens |= {user: run(member.record_login(user)) for user in ("root", "ann")}
        for path, body, way, user in calls:
            raw = request(path, json.dumps(body).encode(), way, tokens.get(user, ""))
            response = stage.exchange(path, raw)
            if response is not None and response.status != 200:
                check_error(path, response)
            elif response is not None and path not in STREAMS:
                assert "error" not in response.body, response
    assert stage.faults == []


FRAMES = st.one_of(
    st.builds(
        frame, st.sampled_from([0x81, 0x82, 0x81, 0x01, 0x80, 0x89, 0x8A]), bodies(m.WatchRequest)
    ),
    st.builds(frame, st.integers(0, 255), st.binary(max_size=10)),
    st.binary(max_size=20),
)


@pytest.mark.parametrize("path", STREAMS)
@settings(max_examples=EXAMPLES // 3)
@given(st.lists(FRAMES, min_size=1, max_size=4))
def test_any_frames(path: str, stage: Stage, frames: list[bytes]) -> None:
    before = stage.state()
    said = stage.converse(path, frames)
    assert b"internal error" not in said
    assert stage.state() == before
    stage.settle()


@pytest.fixture(scope="module")
def locked() -> Iterator[Stage]:
    """A member with authentication enabled."""
    switch_on = (
        log.UserAddRequest("root"),
        m.AuthRoleAddRequest("root"),
        m.AuthUserGrantRoleRequest("root", "root"),
        m.AuthEnableRequest(),
    )
    with staged() as stage:
        stage.runner.run(stage.member.change(*switch_on))
        yield stage


TOKENS = st.one_of(
    st.binary(max_size=40),
    st.sampled_from([b"Bearer ", b"root.7", b"a" * 16 + b".7", b"e30.e30.e30", b"A" * 1000]),
    st.integers(1, 4000).map(lambda digits: b"a" * 16 + b"." + b"9" * digits),
)


@settings(max_examples=EXAMPLES)
@given(TOKENS, st.sampled_from(["plain", "browser"]))
def test_any_token(locked: Stage, token: bytes, way: str) -> None:
    path = "/v3/kv/put"
    shown = b"\r\nAuthorization: %b\r\n\r\n" % re.sub(rb"[\x00-\x1f\x7f]", b"x", token)
    raw = request(path, b'{"key":"YQ=="}', way).replace(b"\r\n\r\n", shown)
    before = locked.state()
    response = locked.exchange(path, raw)
    assert response is not None and response.status in (400, 401)
    check_error(path, response)
    assert locked.state() == before
    assert locked.faults == []


TARGETS = [b"/v3/kv/put", b"/v3/%ff", b"//", b"*", b"http://[::1/v3", b"/v3/../..", b"/\xff"]
FIELDS = [b"Host", b"Content-Length", b"Transfer-Encoding", b"Expect", b"Upgrade", b"Cookie"]
FIELDS += [b"Authorization", b"Content-Encoding", b"Connection", b"Grpc-Timeout", b"Origin"]
VALUES = [b"gzip", b"chunked", b"-1", b"1" * 400, b"100-continue", b"websocket", b"[", b"x" * 9000]


HEADS = st.one_of(
    st.binary(max_size=60),
    st.builds(
        lambda *parts: b"POST %b HTTP/1.1\r\nHost: x\r\n%b: %b\r\n\r\n{}" % parts,
        st.sampled_from(TARGETS),
        st.sampled_from(FIELDS),
        st.one_of(st.binary(max_size=20), st.sampled_from(VALUES)),
    ),
)


@settings(max_examples=EXAMPLES)
@given(HEADS)
def test_any_header(stage: Stage, head: bytes) -> None:
    before = stage.state()
    said = stage.send(head)
    for line in re.findall(rb"HTTP/1\.[01] (\d+)", said):
        assert line[:1] in b"1234" or line == b"501", said
    if b" 200 " not in said:
        assert stage.state() == before
    stage.settle()


READ_HEADERS = [
    *(b"Accept", b"Accept-Encoding", b"Authorization", b"Connection", b"Content-Length", b"Expect"),
    *(b"Grpc-Metadata-Hasleader", b"Grpc-Metadata-Token", b"Host", b"If-None-Match", b"Origin"),
    *(b"Sec-WebSocket-Key", b"Sec-WebSocket-Protocol", b"Sec-WebSocket-Version"),
    *(b"Transfer-Encoding", b"Upgrade"),
]
ODD_VALUES = [b"", b"\xe9", b"\xb2", b"\x85\xa0", b"[", b"x:y:z", b"=", b",;q=", b"9" * 5000]


@pytest.mark.parametrize("name", READ_HEADERS)
def test_odd_values_in_each_header_that_a_member_reads(stage: Stage, name: bytes) -> None:
    """The odd value replaces the good one in a call, a WebSocket handshake, or a page."""
    for start, others in (
        (b"POST /v3/kv/range", b""),
        (b"GET /v3/watch", UPGRADE),
        (b"GET /ui/", b""),
    ):
        kept = re.sub(rb"(?m)^%b: .*\n" % name, b"", b"Host: x\r\n" + others)
        for value in ODD_VALUES:
            head = b"%b HTTP/1.1\r\n%b%b: %b\r\n\r\n" % (start, kept, name, value)
            status = stage.status_of(head)
            assert status < 500 or status == 501, head  # 501 rejects a GET of an RPC.
    stage.settle()
