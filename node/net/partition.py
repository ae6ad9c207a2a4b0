"""Cuts a member off from its peers for as long as a file exists. `esker.testing` uses this.

Connections are reset and new ones refused, in both directions, as by a firewall that rejects
packets. Once the last connection is closed, the member writes a byte to the file.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import Any

from esker.raft.net.sockets import Listener, NewProtocol, PeerUrl, Sockets

VARIABLE = "ESKER_PARTITION_FILE"
POLL_SECONDS = 0.02


def with_partition(sockets: Sockets) -> Sockets:
    """Return `sockets` unchanged, unless the environment names the file."""
    path = os.environ.get(VARIABLE)
    return _PartitionedSockets(sockets, path) if path else sockets


class _PartitionedSockets:
    def __init__(self, sockets: Sockets, path: str) -> None:
        self._sockets, self._path = sockets, path
        self._transports: list[asyncio.Transport] = []
        self._poll()

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        return await self._sockets.listen(url, lambda: _Gate(self, new_protocol))

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        if not self._is_cut():
            transport = await self._sockets.connect(url, new_protocol)
            if self.admit(transport):
                return transport
        raise ConnectionRefusedError("a test has isolated this member")

    def admit(self, transport: asyncio.Transport) -> bool:
        if self._is_cut():
            transport.abort()
            return False
        self._transports.append(transport)
        return True

    def _is_cut(self) -> bool:
        return os.path.exists(self._path)

    def _poll(self) -> None:
        self._transports = [each for each in self._transports if not each.is_closing()]
        with suppress(FileNotFoundError), open(self._path, "r+b") as file:
            for transport in self._transports:
                transport.abort()
            file.write(b"x")
        asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll)


class _Gate(asyncio.Protocol):
    """Hands an accepted connection to its real protocol, unless the member is cut off."""

    def __init__(self, sockets: _PartitionedSockets, new_protocol: NewProtocol) -> None:
        self._sockets, self._new_protocol = sockets, new_protocol

    def connection_made(self, transport: Any) -> None:
        if self._sockets.admit(transport):
            transport.set_protocol(protocol := self._new_protocol())
            protocol.connection_made(transport)
