"""Plain HTTP on an HTTP/2 connection, frame by frame. tests/cluster has real proxies."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from esker.protocol import messages as m
from esker.protocol.http2.frames import Kind, frame
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    END_STREAM,
    PUT,
    PUT_PATH,
    Frame,
    Wire,
    begin,
    call,
    window,
)

WATCH = b'{"create_request": {"key": "YQ=="}}'


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    member = LoneMember()
    history = asyncio.create_task(member.parts.watches.run())
    yield member
    history.cancel()
    await member.client_port.stop(0)


@pytest.fixture
async def wire(member: LoneMember) -> AsyncIterator[Wire]:
    wire = Wire(member)
    yield wire
    wire.protocol.connection_lost(None)
    await wire.read()
    assert member.parts.budget.used == 0


def post(stream: int, path: str, body: bytes, flags: int = END_STREAM, **more: str) -> bytes:
    return begin(stream, path, content_type="", **more) + frame(Kind.DATA, flags, stream, body)


def body_of(frames: list[Frame]) -> bytes:
    return b"".join(each.value for each in frames if each.kind == "DATA")


@pytest.mark.parametrize("length", ["", "15"])
async def test_json_and_grpc_share_a_connection(wire: Wire, length: str) -> None:
    wire.send(call(1, PUT_PATH, PUT))
    assert await wire.status() == (0, "")
    wire.send(post(3, "v3/kv/range", b'{"key": "YQ=="}', content_length=length))
    headers, *rest = await wire.read()
    assert headers.value[":status"] == "200" and rest[-1].flags == END_STREAM
    assert json.loads(body_of(rest))["kvs"][0]["value"] == "MQ=="


@pytest.mark.parametrize(
    ("path", "fields", "status"),
    [
        ("version", {":method": "GET"}, "200"),
        ("%76ersion?a", {":method": "HEAD"}, "405"),
        ("version HTTP/1.1", {":method": "GET"}, "404"),
        ("v3/kv/put", {"origin": "http://elsewhere"}, "403"),
        ("v3/kv/put", {"content_length": "99999999"}, "429"),
        ("v3/kv/put", {"expect": "100-continue"}, "100"),
    ],
)
async def test_statuses(wire: Wire, path: str, fields: dict[str, Any], status: str) -> None:
    wire.send(post(1, path, b"{", flags=0, **fields))
    assert (await wire.headers())[0][":status"] == status


async def test_a_body_without_a_length_is_limited(wire: Wire) -> None:
    wire.send(post(1, "v3/kv/put", b"{", flags=0))
    for _ in range(300):
        if headers := await wire.headers():
            break
        wire.send(frame(Kind.DATA, 0, 1, b" " * 16384))
    assert headers[0][":status"] == "429"


async def test_a_watch_follows_flow_control_until_it_is_reset(
    member: LoneMember, wire: Wire
) -> None:
    idle = member.parts.budget.used
    wire.send(post(1, "v3/watch", WATCH))
    await wire.read()
    for _ in range(100):
        await member.change(m.PutRequest(b"a", bytes(100_000)))
    received = body_of(await wire.read())
    assert member.parts.budget.used < 5_000_000
    wire.send(window(0, 1 << 30), window(1, 1 << 30))
    while b'"version":"100"' not in received:
        received += body_of(await wire.read())
    assert received.count(b'"kv"') == 100
    wire.send(frame(Kind.RST_STREAM, 0, 1, bytes(4)))
    await wire.read()
    assert member.parts.budget.used == idle


async def test_half_a_request_times_out_alone(wire: Wire) -> None:
    wire.send(post(1, "v3/kv/put", b"{", flags=0), post(3, "v3/watch", WATCH))
    await wire.read()
    wire.sweep(20)
    assert await wire.read() == [Frame("RST_STREAM", 1, "CANCEL")]
