"""RPCs between members, for requests that only a particular member (usually the leader) can serve.

They share Raft's connections. Requests and responses are Structs encoded as msgpack. The method
numbers are part of the peer protocol: never reuse the number of a deleted method.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import Any, TypeVar

import msgspec

from esker.raft.net.transport import CallFailed, Transport

Request = TypeVar("Request")
Response = TypeVar("Response")

_ENCODE = msgspec.msgpack.Encoder().encode


class PeerMethod(IntEnum):
    LEASE_RENEW = 1
    LEASE_TIME_TO_LIVE = 2
    HASH_KV = 3
    CHANGE_MEMBERS = 4
    STATUS = 5
    DEFRAGMENT = 6
    TOP = 8
    LEASE_RENEW_NOW = 9


class PeerRpc:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._handlers: dict[int, tuple[Any, Callable[[Any], Awaitable[Any]]]] = {}

    def register(
        self,
        method: PeerMethod,
        request_type: type[Request],
        handler: Callable[[Request], Awaitable[Any]],
    ) -> None:
        """Serve `method` with `handler`, which raises CallFailed to reject a request."""
        assert method not in self._handlers, f"{method.name} already has a handler"
        self._handlers[method] = (msgspec.msgpack.Decoder(request_type), handler)

    async def serve(self, _sender: int, method: int, body: bytes) -> bytes:
        """Return the encoded response to a peer's request.

        Raises CallFailed if the method is unknown, or the request is malformed or rejected.
        """
        known = self._handlers.get(method)
        if known is None:
            raise CallFailed(f"unknown call {method}")
        decoder, handler = known
        try:
            request = decoder.decode(body)
        except (ValueError, RecursionError) as error:  # msgspec's errors are ValueErrors.
            raise CallFailed(f"malformed call {method}: {error}") from error
        return _ENCODE(await handler(request))

    async def call(
        self,
        member: int,
        method: PeerMethod,
        request: Any,
        response_type: type[Response],
        seconds: float,
    ) -> Response:
        """Send a request to `member` and return its response.

        Raises PeerUnavailable if there is no connection or no response within `seconds`, and
        CallFailed if the request is rejected or the response is malformed.
        """
        body = await self._transport.call(member, method, _ENCODE(request), seconds)
        try:
            return msgspec.msgpack.decode(body, type=response_type)
        except (ValueError, RecursionError) as error:
            raise CallFailed(f"malformed response to call {method}: {error}") from error
