"""RPCs between members, including malformed requests and responses."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.raft.net.transport import CallFailed


class Request(msgspec.Struct):
    name: str = ""
    numbers: list[int] = []


async def _response(request: Request) -> Request:
    return Request(f"response to {request.name}", request.numbers)


@pytest.fixture
def calls() -> PeerRpc:
    calls = PeerRpc(SimpleNamespace())  # type: ignore[arg-type]
    calls.register(PeerMethod.HASH_KV, Request, _response)
    return calls


async def test_fields_of_a_later_version_are_skipped(calls: PeerRpc) -> None:
    body = msgspec.msgpack.encode({"name": "n", "numbers": [1], "later": "field"})
    response = await calls.serve(7, PeerMethod.HASH_KV, body)
    assert msgspec.msgpack.decode(response, type=Request) == Request("response to n", [1])


async def test_a_malformed_request_is_rejected(calls: PeerRpc) -> None:
    deep = b"\x81\xa1x" + b"\x91" * 1_000_000 + b"\x90"
    for kind, body in ((99, b"\x80"), (PeerMethod.HASH_KV, b"\x81"), (PeerMethod.HASH_KV, deep)):
        with pytest.raises(CallFailed):
            await calls.serve(7, kind, body)


@pytest.mark.parametrize("response", [b"", b"\x81\xa4name\xa2\xff\xfe", b"\x91" * 50_000])
async def test_a_malformed_response(response: bytes) -> None:
    class Transport:
        async def call(self, member: int, kind: int, body: bytes, seconds: float) -> bytes:
            return response

    calls = PeerRpc(Transport())  # type: ignore[arg-type]
    with pytest.raises(CallFailed, match="malformed response"):
        await calls.call(2, PeerMethod.HASH_KV, Request(), Request, 5.0)
