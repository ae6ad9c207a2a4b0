"""The same request gets the same response over JSON and over gRPC.

Two identical members get the same requests, one as JSON and the other as protobuf. The status, the
error message and every response field must match. Requests are generated from the message types of
every unary method. The clock is simulated, so both members see the same time.

Watch and keep-alive streams are compared in the same way. Their JSON goes over a WebSocket, so that
the client can interleave its requests with other clients' writes.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Coroutine, Iterator
from typing import Any, NamedTuple

import msgspec
import pytest
from google.protobuf.json_format import MessageToDict
from hypothesis import example, given, settings
from hypothesis import strategies as st

from esker.node.server.sniffer import Sniffer
from esker.node.services.methods import Method
from esker.protocol.codec.protobuf import writer
from esker.protocol.fields import Field, FieldKind, fields_of
from esker.protocol.messages import (
    CompactionRequest,
    DeleteRangeRequest,
    EmptyMessage,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    PutRequest,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from esker.protocol.rpcs import Kind
from esker.protocol.status import HTTP_STATUS
from tests.examples import examples
from tests.grpc_client import End, GrpcClient, Message
from tests.property.protobuf_twins import any_message
from tests.property.users import USERS
from tests.protobuf_messages import google
from tests.simulation.sim_loop import SimLoop
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.connection_fixture import FakeTransport
from tests.waiting import until

WAITING_SECONDS = 0.3
"""The simulated time after which a lock or election call counts as blocked."""

VALUES: dict[FieldKind, st.SearchStrategy[Any]] = {
    FieldKind.BYTES: st.sampled_from([b"a", b"a", b"a/7", b"b", b"c", b"\0", b"", b"z" * 300]),
    FieldKind.STRING: st.sampled_from(
        ["", "root", "ann", "own", "pass", "é\0", "http://a:1", "3.5.0", "x" * 256]
    ),
    FieldKind.BOOL: st.booleans(),
}
NUMBERS = st.sampled_from([0, 0, 0, 1, 2, 3, 7, 60, 2**31 - 1])
EXTREMES = st.sampled_from([-1, 2**31, 2**63 - 1, -(2**63)])


def values(field: Field) -> st.SearchStrategy[Any]:
    """Small value pools, so that requests often refer to the same keys, users and leases."""
    if field.kind in (FieldKind.INT64, FieldKind.UINT64):
        extremes = EXTREMES if field.kind is FieldKind.INT64 else st.just(2**64 - 1)
        return st.integers(0, 9).flatmap(lambda die: NUMBERS if die else extremes)
    return VALUES.get(field.kind, st.integers(0, 4))


async def _methods(kind: Kind) -> dict[str, Method]:
    routes = LoneMember().client_port.api.routes
    return {
        path: route.method
        for path, route in routes.items()
        if path.startswith("/v3/") and route.method.rpc.kind is kind
    }


METHODS = asyncio.run(_methods(Kind.UNARY))
STREAMS = asyncio.run(_methods(Kind.DUPLEX))
RESPONSES = {"/v3/watch": WatchResponse, "/v3/lease/keepalive": LeaseKeepAliveResponse}


class Call(NamedTuple):
    path: str
    request: Any
    user: str


CALLERS = st.sampled_from(["root", "root", "root", "root", "ann", "ann", "", "bogus"])
OFTEN = [path for path in METHODS if path.startswith(("/v3/kv/", "/v3/lease/grant"))]
CALLS = (st.sampled_from(OFTEN) | st.sampled_from(sorted(METHODS))).flatmap(
    lambda path: st.builds(
        Call,
        st.just(path),
        any_message(METHODS[path].rpc.request, values),
        CALLERS,
    )
)


KEYS = st.sampled_from([b"a", b"a", b"a/7", b"b"])
IDS = st.sampled_from([0, 1, 7])
WRITES = st.one_of(
    st.builds(Call, st.just(f"/v3/{path}"), requests, st.just("root"))
    for path, requests in (
        ("kv/put", st.builds(PutRequest, KEYS, VALUES[FieldKind.BYTES])),
        ("kv/put", st.builds(PutRequest, KEYS, lease=IDS)),
        ("kv/deleterange", st.builds(DeleteRangeRequest, KEYS, st.sampled_from([b"", b"c"]))),
        ("kv/compaction", st.builds(CompactionRequest, st.integers(1, 4))),
        ("lease/grant", st.builds(LeaseGrantRequest, st.just(60), st.sampled_from([1, 7]))),
        ("lease/revoke", st.builds(LeaseRevokeRequest, IDS)),
    )
)
CREATIONS = st.builds(
    WatchCreateRequest,
    key=st.just(b"a"),
    range_end=st.sampled_from([b"c", b"\0", b""]),
    start_revision=st.integers(0, 3),
    filters=st.lists(st.integers(0, 1), max_size=1),
    prev_kv=st.booleans(),
    watch_id=IDS,
).map(WatchRequest)
STREAM_REQUESTS = {
    "/v3/watch": st.one_of(
        CREATIONS,
        IDS.map(lambda number: WatchRequest(cancel_request=WatchCancelRequest(number))),
        st.just(WatchRequest(progress_request=EmptyMessage())),
        any_message(WatchRequest, values),
    ),
    "/v3/lease/keepalive": st.builds(LeaseKeepAliveRequest, IDS | EXTREMES),
}
"""The requests of each stream. They mostly refer to the keys and leases of `WRITES`."""


def inside(request: Any) -> TxnRequest:
    """A transaction that contains `request`."""
    name = f"request_{'txn' if isinstance(request, TxnRequest) else 'put'}"
    return TxnRequest(success=[RequestOp(**{name: request})])


NESTED = inside(inside(inside(PutRequest(b"a", b"1"))))


class Response(NamedTuple):
    """`status` is the HTTP status, which is derived from the gRPC code."""

    status: int
    code: int = 0
    error: str = ""
    fields: Any = None


class Connection:
    """A client's connection to a member, without a socket."""

    def __init__(self, member: LoneMember) -> None:
        self._transport: Any = FakeTransport()
        self._transport.protocol = Sniffer(member.client_port.http.clients)
        self._transport.protocol.connection_made(self._transport)

    def send(self, data: bytes) -> None:
        self._transport.protocol.data_received(data)

    def received(self) -> bytes:
        """Return the bytes that the member has sent since the last call."""
        data, self._transport.written = self._transport.written, b""
        return bytes(data)

    def end(self) -> None:
        self._transport.protocol.connection_lost(None)


class JsonCall(Connection):
    """A call over JSON. `response` returns None while the call is blocked."""

    def __init__(self, member: LoneMember, call: Call, token: str) -> None:
        super().__init__(member)
        self._response_type = METHODS[call.path].rpc.response
        body = json.dumps(as_json(call.request)).encode()
        head = f"POST {call.path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n"
        if token:
            head += f"Authorization: {token}\r\n"
        self.send(head.encode() + b"\r\n" + body)

    def response(self) -> Response | None:
        data = self.received()
        if not data:
            return None
        head, _, text = data.partition(b"\r\n\r\n")
        status, response = int(head.split()[1]), json.loads(text)
        if status != 200:
            return Response(status, response["code"], response["error"])
        return Response(200, fields=plain(self._response_type, response))


class GrpcCall(Connection):
    """The same call over gRPC."""

    def __init__(self, member: LoneMember, call: Call, token: str) -> None:
        super().__init__(member)
        method = METHODS[call.path]
        self._response_type = method.rpc.response
        self._client = GrpcClient()
        self._message = b""
        stream = self._client.begin(method.rpc.grpc_path[1:], token)
        self._client.send(stream, writer(method.rpc.request)(call.request), last=True)
        self.send(self._client.take())

    def response(self) -> Response | None:
        for part in self._client.receive(self.received()):
            match part:
                case Message(_, data):
                    self._message = data
                case End(_, 0):
                    return from_protobuf(self._response_type, self._message)
                case End(_, code, text):
                    return Response(HTTP_STATUS[code], code, text)
        self.send(self._client.take())
        return None


class JsonStream(Connection):
    """A stream over a WebSocket. `responses` yields the messages and errors since its last call."""

    def __init__(self, member: LoneMember, path: str, token: str) -> None:
        super().__init__(member)
        self._response_type = RESPONSES[path]
        head = f"GET {path} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        head += "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
        if token:
            head += f"Authorization: {token}\r\n"
        self.send(head.encode() + b"\r\n")

    def send_request(self, request: Any) -> None:
        """Send one text frame, masked with zeros."""
        text = json.dumps(as_json(request)).encode()
        self.send(b"\x81\xfe" + len(text).to_bytes(2) + bytes(4) + text)

    def responses(self) -> Iterator[Response]:
        data = self.received()
        if data.startswith(b"HTTP/1.1 101"):
            data = data.partition(b"\r\n\r\n")[2]
        while data:
            start = {126: 4, 127: 10}.get(data[1], 2)
            end = start + (int.from_bytes(data[2:start]) or data[1])
            if data[0] == 0x81:
                response = json.loads(data[start:end])
                if error := response.get("error"):
                    yield Response(error["http_code"], error["grpc_code"], error["message"])
                else:
                    yield Response(200, fields=plain(self._response_type, response["result"]))
            data = data[end:]


class GrpcStream(Connection):
    """The same stream over gRPC."""

    def __init__(self, member: LoneMember, path: str, token: str) -> None:
        super().__init__(member)
        self._method, self._response_type = STREAMS[path], RESPONSES[path]
        self._client = GrpcClient()
        self._stream = self._client.begin(self._method.rpc.grpc_path[1:], token)
        self.send(self._client.take())

    def send_request(self, request: Any) -> None:
        self._client.send(self._stream, writer(self._method.rpc.request)(request))
        self.send(self._client.take())

    def responses(self) -> Iterator[Response]:
        for part in self._client.receive(self.received()):
            match part:
                case Message(_, data):
                    yield from_protobuf(self._response_type, data)
                case End(_, code, text):
                    yield Response(HTTP_STATUS[code], code, text)
        self.send(self._client.take())


def from_protobuf(response: Any, data: bytes) -> Response:
    decoded = MessageToDict(google(response).FromString(data), preserving_proto_field_name=True)
    return Response(200, fields=plain(response, decoded))


def as_json(message: Any) -> dict[str, Any]:
    """A request as JSON, omitting fields that have their default value."""

    def item(value: Any) -> Any:
        if isinstance(value, bytes):
            return base64.b64encode(value).decode()
        return as_json(value) if isinstance(value, msgspec.Struct) else value

    values = {field.name: getattr(message, field.name) for field in fields_of(type(message))}
    return {
        name: [item(each) for each in value] if isinstance(value, list) else item(value)
        for name, value in values.items()
        if value or isinstance(value, msgspec.Struct)
    }


def plain(message: Any, response: dict[str, Any]) -> dict[str, Any]:
    """The fields of a JSON response, with numbers parsed and defaults filled in."""

    def item(field: Field, value: Any) -> Any:
        if field.kind is FieldKind.JSON:
            return json.loads(base64.b64decode(value)) if isinstance(value, str) else value
        if field.kind in (FieldKind.MESSAGE, FieldKind.CHOICE):
            return None if value is None else plain(field.of, value)
        if field.kind in (FieldKind.BYTES, FieldKind.STRING, FieldKind.BOOL):
            return value or None
        named = {} if field.of is None else field.of.__members__
        return int(named.get(value, value or 0))

    fields: dict[str, Any] = {}
    for field in fields_of(message):
        value = response.get(field.name)
        if field.kind is FieldKind.HEADER:
            fields["header"] = plain(ResponseHeader, response.get("header", {}))
        elif field.repeated:
            fields[field.name] = [item(field, each) for each in value or ()]
        else:
            fields[field.name] = item(field, value)
    if "token" in fields:
        # A token consists of random letters followed by its entry's log index.
        fields["token"] = fields["token"].partition(".")[2]
    if "times" in fields:
        del fields["times"]["now"]  # This one is the wall clock.
    return fields


async def log_in(member: LoneMember) -> dict[str, str]:
    """Enable auth, and return each user's token."""
    await member.change(*USERS)
    return {user: await member.record_login(user) for user in ("root", "ann")} | {
        "bogus": "bogus.7"
    }


async def responses(calls: list[Call], *, auth: bool) -> list[tuple[Any, Any]]:
    """Send all calls to two identical members, and return the responses to each."""
    members = LoneMember(), LoneMember()
    await members[0].client_port.http.clients.load_app()
    tokens = [await log_in(member) if auth else {} for member in members]
    found = []
    for call in calls:
        pair = [
            kind(member, call, known.get(call.user, ""))
            for kind, member, known in zip((JsonCall, GrpcCall), members, tokens, strict=True)
        ]
        found.append(await _both(pair))
        for each in pair:
            each.end()
    for member in members:
        await member.stop()
    return found


async def _both(pair: list[Any]) -> tuple[Any, Any]:
    """Wait for the responses. One that does not arrive in time is None."""
    got: list[Any] = [None, None]
    deadline = asyncio.get_running_loop().time() + WAITING_SECONDS
    while None in got and asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(0.01)
        got = [old or each.response() for old, each in zip(got, pair, strict=True)]
    return got[0], got[1]


async def stream_responses(
    kind: type[JsonStream | GrpcStream], path: str, steps: list[Any], user: str | None
) -> list[list[Response]]:
    """Return a stream's responses after each step, until it ends.

    A step is a request on the stream or another client's call. If `user` is None, auth is off.
    """
    member = LoneMember()
    await member.client_port.http.clients.load_app()
    await member.change(LeaseGrantRequest(60, 7))
    tokens = {} if user is None else await log_in(member)
    stream = kind(member, path, tokens.get(user or "", ""))
    found = []
    for step in steps:
        if isinstance(step, Call):
            other = JsonCall(member, step, tokens.get(step.user, ""))
            await asyncio.sleep(WAITING_SECONDS)
            other.end()
        else:
            stream.send_request(step)
            await asyncio.sleep(WAITING_SECONDS)
        found.append(list(stream.responses()))
        if any(response.error for response in found[-1]):
            break
    stream.end()
    await member.stop()
    return found


def simulated(work: Coroutine[Any, Any, Any]) -> Any:
    loop = SimLoop()
    try:
        result = loop.run_until_complete(work)
    finally:
        loop.close()
    assert loop.errors == []
    return result


def test_every_method_is_tested() -> None:
    assert len({method.rpc.name for method in METHODS.values()}) > 40
    assert STREAMS.keys() == STREAM_REQUESTS.keys()


@settings(max_examples=examples(120))
@given(calls=st.lists(CALLS, min_size=1, max_size=12), auth=st.booleans())
@example(calls=[Call("/v3/kv/txn", NESTED, "")], auth=False)
@example(calls=[Call("/v3/maintenance/times", EmptyMessage(), "")], auth=False)
def test_json_and_grpc_get_the_same_responses(calls: list[Call], auth: bool) -> None:
    found = simulated(responses(calls, auth=auth))
    for call, (over_json, over_grpc) in zip(calls, found, strict=True):
        assert over_json == over_grpc, call


@pytest.mark.parametrize("path", STREAM_REQUESTS)
@settings(max_examples=examples(300))
@given(data=st.data(), user=st.none() | CALLERS)
def test_streams_get_the_same_responses(path: str, data: st.DataObject, user: str | None) -> None:
    step = st.booleans().flatmap(lambda writes: WRITES if writes else STREAM_REQUESTS[path])
    steps = data.draw(st.lists(step, min_size=8, max_size=20))
    over_json = simulated(stream_responses(JsonStream, path, steps, user))
    assert simulated(stream_responses(GrpcStream, path, steps, user)) == over_json


@pytest.mark.parametrize(("kind", "size"), [(JsonStream, len('{"ID": 7}')), (GrpcStream, 2)])
async def test_the_requests_of_a_stream_count_as_received_bytes(kind: Any, size: int) -> None:
    member = LoneMember()
    await member.client_port.http.clients.load_app()
    await member.change(LeaseGrantRequest(60, 7))
    stream = kind(member, "/v3/lease/keepalive", "")
    stream.send_request(LeaseKeepAliveRequest(7))
    await until(lambda: list(stream.responses()))
    assert member.counters.received_bytes == size
    stream.end()
    await member.stop()
