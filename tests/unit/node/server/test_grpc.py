"""gRPC on the client port, with grpcio as the client, and by hand where grpcio cannot be wrong."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from esker.node.api import messages as m
from esker.node.api.log_messages import UserAddRequest
from esker.node.api.messages import RangeStreamResponse
from tests.protobuf_messages import google
from tests.unit.node.auth_fixture import HASH
from tests.unit.node.lone_member import LoneMember

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


class GrpcClient:
    """Calls methods with the messages of Google's library."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel

    async def call(self, path: str, request: Any, response: type, **options: Any) -> Any:
        """`request` is a message of `node.api.messages`."""
        method = self.channel.unary_unary(
            f"/{path}",
            request_serializer=lambda each: each.SerializeToString(),
            response_deserializer=google(response).FromString,
        )
        fields = {name: getattr(request, name) for name in request.__struct_fields__}
        wanted = {name: value for name, value in fields.items() if value}
        return await method(google(type(request))(**wanted), timeout=5, **options)

    async def error(self, path: str, request: Any, **options: Any) -> tuple[Any, str]:
        """The code and message of an error."""
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await self.call(path, request, m.RevisionResponse, **options)
        return caught.value.code(), caught.value.details()


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    member = LoneMember()
    await member.start()
    yield member
    await member.stop()


@pytest.fixture
async def client(member: LoneMember) -> AsyncIterator[GrpcClient]:
    async with grpc.aio.insecure_channel("{}:{}".format(*member.address)) as channel:
        yield GrpcClient(channel)


async def test_a_range_longer_than_one_slice(client: GrpcClient) -> None:
    value = b"v" * 100_000
    for number in range(30):
        await client.call(
            "etcdserverpb.KV/Put", m.PutRequest(b"%04d" % number, value), m.PutResponse
        )
    found = await client.call(
        "etcdserverpb.KV/Range", m.RangeRequest(b"\0", b"\0"), m.RangeResponse
    )
    assert [kv.key for kv in found.kvs] == [b"%04d" % number for number in range(30)]


async def range_stream(client: GrpcClient, **fields: Any) -> list[Any]:
    method = client.channel.unary_stream(
        "/etcdserverpb.KV/RangeStream", response_deserializer=google(RangeStreamResponse).FromString
    )
    request = google(m.RangeRequest)(**{"key": b"\0", "range_end": b"\0"} | fields)
    return [each.range_response async for each in method(request.SerializeToString(), timeout=5)]


async def test_a_range_stream_with_a_sort_target(member: LoneMember, client: GrpcClient) -> None:
    keys = [b"%04d" % number for number in reversed(range(30))]
    await member.change(*(m.PutRequest(key, bytes(100_000)) for key in keys))
    parts = await range_stream(client, sort_target=2)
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
    client: GrpcClient, fields: dict[str, Any], code: str, text: str
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await range_stream(client, **fields)
    assert caught.value.code().name == code
    assert str(caught.value.details()).endswith(text)


async def test_a_range_stream_needs_permission(member: LoneMember, client: GrpcClient) -> None:
    await member.change(
        *(UserAddRequest(name, HASH) for name in ("root", "eve")),
        m.AuthRoleAddRequest("root"),
        m.AuthUserGrantRoleRequest("root", "root"),
        m.AuthEnableRequest(),
    )
    method = client.channel.unary_stream("/etcdserverpb.KV/RangeStream")
    metadata = [("token", await member.record_login("eve"))]
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await method(b"\x0a\x01a", timeout=5, metadata=metadata).read()
    assert caught.value.code().name == "PERMISSION_DENIED"


async def test_health(client: GrpcClient) -> None:
    path = "grpc.health.v1.Health/Check"
    response = await client.call(path, m.HealthCheckRequest(), m.HealthCheckResponse)
    assert response.status == m.ServingStatus.SERVING
    error = await client.error(path, m.HealthCheckRequest("etcdserverpb.KV"))
    assert error == (grpc.StatusCode.NOT_FOUND, "unknown service")
