"""gRPC on the client port, with grpcio as the client, and by hand where grpcio cannot be wrong."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from grpc.aio import Channel

from esker.node.api.log_messages import UserAddRequest
from esker.protocol import messages as m
from tests.protobuf_messages import google
from tests.unit.node.auth_fixture import ENABLE_AUTH, HASH
from tests.unit.node.lone_member import LoneMember

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    async with LoneMember() as member:
        yield member


@pytest.fixture
async def channel(member: LoneMember) -> AsyncIterator[Channel]:
    async with grpc.aio.insecure_channel("{}:{}".format(*member.address)) as channel:
        yield channel


async def call(channel: Channel, path: str, request: Any, response: type) -> Any:
    """`request` is a message of Google's library, and so is the result."""
    encoded = await channel.unary_unary(path)(request.SerializeToString(), timeout=5)
    return google(response).FromString(encoded)


async def range_stream(channel: Channel, **fields: Any) -> list[Any]:
    decode = google(m.RangeStreamResponse).FromString
    method = channel.unary_stream("/etcdserverpb.KV/RangeStream", response_deserializer=decode)
    request = google(m.RangeRequest)(**{"key": b"\0", "range_end": b"\0"} | fields)
    return [each.range_response async for each in method(request.SerializeToString(), timeout=5)]


async def test_a_range_longer_than_one_slice(channel: Channel) -> None:
    keys = [b"%04d" % number for number in range(30)]
    for key in keys:
        put = google(m.PutRequest)(key=key, value=b"v" * 100_000)
        await call(channel, "/etcdserverpb.KV/Put", put, m.PutResponse)
    everything = google(m.RangeRequest)(key=b"\0", range_end=b"\0")
    found = await call(channel, "/etcdserverpb.KV/Range", everything, m.RangeResponse)
    assert [kv.key for kv in found.kvs] == keys


async def test_a_range_stream_with_a_sort_target(member: LoneMember, channel: Channel) -> None:
    keys = [b"%04d" % number for number in reversed(range(30))]
    await member.change(*(m.PutRequest(key, bytes(100_000)) for key in keys))
    parts = await range_stream(channel, sort_target=2)
    assert [kv.key for part in parts for kv in part.kvs] == keys
    assert len(parts) > 1 and (parts[-1].header.revision, parts[-1].count) == (31, 30)


@pytest.mark.parametrize(
    ("fields", "code", "text"),
    [
        ({"key": b"", "sort_order": 2}, "INVALID_ARGUMENT", "key is not provided"),
        ({"sort_order": 7}, "INVALID_ARGUMENT", "invalid sort option"),
        ({"sort_order": 2}, "UNIMPLEMENTED", "RangeStream does not support custom sort orders"),
        ({"max_mod_revision": 1}, "UNIMPLEMENTED", "RangeStream does not support revision filters"),
        ({"revision": 9}, "OUT_OF_RANGE", "required revision is a future revision"),
    ],
)
async def test_a_rejected_range_stream(
    channel: Channel, fields: dict[str, Any], code: str, text: str
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await range_stream(channel, **fields)
    assert caught.value.code().name == code
    assert str(caught.value.details()).endswith(text)


async def test_a_range_stream_needs_permission(member: LoneMember, channel: Channel) -> None:
    await member.change(UserAddRequest("eve", HASH), *ENABLE_AUTH)
    method = channel.unary_stream("/etcdserverpb.KV/RangeStream")
    metadata = [("token", await member.record_login("eve"))]
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await method(b"\x0a\x01a", timeout=5, metadata=metadata).read()
    assert caught.value.code().name == "PERMISSION_DENIED"


async def test_health(channel: Channel) -> None:
    path, request = "/grpc.health.v1.Health/Check", google(m.HealthCheckRequest)
    response = await call(channel, path, request(), m.HealthCheckResponse)
    assert response.status == m.ServingStatus.SERVING
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call(channel, path, request(service="etcdserverpb.KV"), m.HealthCheckResponse)
    assert (caught.value.code().name, caught.value.details()) == ("NOT_FOUND", "unknown service")
