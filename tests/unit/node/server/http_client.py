"""A member on a real socket, and a client that sends it raw HTTP."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from esker.protocol.messages import PutRequest
from tests.unit.node.lone_member import TERM, LoneMember


class Response:
    """A parsed HTTP response."""

    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.status = status
        self.headers = headers
        self.body = body

    def json(self) -> Any:
        return json.loads(self.body)


async def read_response(reader: asyncio.StreamReader) -> Response:
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
    headers = dict(line.split(": ", 1) for line in head[1:-2])
    if headers.get("Transfer-Encoding") == "chunked":
        body = b""
        while size := int(await reader.readline(), 16):
            body += await reader.readexactly(size)
            await reader.readline()
        await reader.readline()
    else:
        body = await reader.readexactly(int(headers.get("Content-Length", 0)))
    return Response(int(head[0].split()[1]), headers, body)


class Client:
    """A member, and the means to send it raw HTTP."""

    def __init__(self, member: LoneMember) -> None:
        self.member, self.port, self.address = member, member.client_port, member.address
        self._compacting = asyncio.create_task(member.parts.replica.compactor.run())

    async def stop(self) -> None:
        self._compacting.cancel()
        await self.member.stop()

    async def ask(self, *pieces: bytes, count: int = 1) -> list[Response]:
        """Send `pieces` on a new connection, and read `count` responses."""
        reader, writer = await asyncio.open_connection(*self.address)
        try:
            for piece in pieces:
                writer.write(piece)
                if len(pieces) > 1:
                    await asyncio.sleep(0)
            return [await asyncio.wait_for(read_response(reader), 5) for _ in range(count)]
        finally:
            writer.close()

    async def get(self, target: str, method: str = "GET", host: str = "x") -> Response:
        raw = f"{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
        return (await self.ask(raw))[0]

    async def until_closed(self, raw: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*self.address)
        writer.write(raw)
        try:
            return await asyncio.wait_for(reader.read(), 5)
        finally:
            writer.close()

    async def add_keys(self, count: int, value: bytes) -> None:
        await self.member.change(*(PutRequest(b"k%05d" % number, value) for number in range(count)))

    @property
    def calls(self) -> int:
        """How many RPCs have reached a service."""
        return sum(method.started for method in self.member.methods.values())


async def started(**settings: Any) -> Client:
    """Start a member that allows every origin, and whose leases do not age."""
    member = LoneMember(**{"cors": ("*",)} | settings)
    member.parts.leases.clock.now = lambda: 0
    member.parts.leases.clock.term_applied(TERM)  # Raft begins a term with an empty entry.
    await member.start()
    return Client(member)


PATH = "/v3/echo"

UPGRADE = (
    f"GET {PATH} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
).encode()
