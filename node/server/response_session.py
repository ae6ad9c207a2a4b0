"""The session of a server-streaming RPC."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from esker.node.apply.requests import Caller
from esker.node.codec.json_codec import JsonCodec
from esker.node.runtime.callbacks import Cancel
from esker.node.runtime.sessions import Session, Sink
from esker.node.server.calls import Calls
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials
from esker.protocol.messages import SnapshotResponse


class ResponseSession(Session):
    """Calls the method with the first request, and sends the responses that it yields."""

    def __init__(self, sink: Sink, calls: Calls, route: Route, credentials: Credentials) -> None:
        self._sink = sink
        self._calls = calls
        self._route = route
        self._credentials = credentials
        self._resumed = asyncio.Event()
        self._cancel: Cancel | None = None

    def receive(self, message: Any) -> None:
        if self._cancel is None:
            method = self._route.method
            method.check(message)
            caller = self._calls.gate.admit(method.access, self._credentials)
            responses = method.handler(message, caller)
            self._cancel = self._calls.spawn(self._send_all(responses, caller), self._ended)

    async def _send_all(self, responses: AsyncGenerator[Any, None], caller: Caller) -> None:
        is_admitted = caller is not None
        async with aclosing(responses):
            async for response in responses:
                if not is_admitted:
                    # A lagging member may have installed a state with authentication since the
                    # request arrived, and a snapshot would be a copy of that state.
                    self._calls.gate.admit(self._route.method.access, self._credentials)
                    is_admitted = True
                self._sink.send(self._split(response))
                while self._sink.full:
                    self._resumed.clear()
                    await self._resumed.wait()

    def _split(self, response: Any) -> list[Any]:
        """Cut a snapshot into messages: as small as etcd's in JSON, larger and faster in gRPC."""
        if not isinstance(response, SnapshotResponse):
            return [response]
        size = 32 << 10 if isinstance(self._route.codec, JsonCodec) else 512 << 10
        blob, left, version = response.blob, response.remaining_bytes, response.version
        return [
            SnapshotResponse(left + max(0, len(blob) - end), blob[end - size : end], version)
            for end in range(size, len(blob) + size, size)
        ]

    def _ended(self, result: object) -> None:
        self._sink.finish(result if isinstance(result, Exception) else None)

    def end_of_input(self) -> None:
        """Call the method with an empty request if the client has sent none."""
        if self._cancel is None:
            self.receive(self._route.decode(b""))

    def resume(self) -> None:
        self._resumed.set()

    def close(self) -> None:
        if self._cancel is not None:
            self._cancel()
