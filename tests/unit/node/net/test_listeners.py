"""Listeners for clients: the kinds of URLs, and the addresses that they serve."""

from __future__ import annotations

import asyncio
import socket
import stat
from pathlib import Path

import pytest

from esker.node.net.listeners import listen


class Greeting(asyncio.Protocol):
    """Says hello to each client, and closes the connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        transport.write(b"hello")
        transport.close()


async def greeting_at(family: socket.AddressFamily, address: object) -> bytes:
    with socket.socket(family) as client:
        client.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(client, address)  # type: ignore[arg-type]
        return await loop.sock_recv(client, 5)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize("host", ["[::]", "0.0.0.0"])
async def test_a_wildcard_address_serves_ipv4_and_ipv6(host: str) -> None:
    listener = await listen(f"http://{host}:0", Greeting, None, full=lambda: False)
    port = listener.sockets[0].getsockname()[1]
    assert await greeting_at(socket.AF_INET, ("127.0.0.1", port)) == b"hello"
    assert await greeting_at(socket.AF_INET6, ("::1", port)) == b"hello"
    listener.close()


async def test_a_stale_unix_socket_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "s"
    for _ in range(2):
        listener = await listen(f"unix://{path}", Greeting, None, full=lambda: False)
        assert await greeting_at(socket.AF_UNIX, str(path)) == b"hello"
        listener.close()


async def test_a_regular_file_is_not_replaced(tmp_path: Path) -> None:
    path = tmp_path / "s"
    path.write_text("precious")
    with pytest.raises(OSError, match="in use"):
        await listen(f"unix://{path}", Greeting, None, full=lambda: False)
    assert stat.S_ISREG(path.stat().st_mode)
