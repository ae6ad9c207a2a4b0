"""Sockets: how a member listens for its peers and connects to them.

`PlainSockets` is plain TCP. A member with certificates supplies another implementation, which puts
TLS between the socket and this package's protocols.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Any, Protocol
from urllib.parse import urlsplit

import msgspec

NewProtocol = Callable[[], asyncio.Protocol]
"""A protocol factory."""


class PeerUrl(msgspec.Struct, frozen=True):
    """Where a member listens for its peers.

    If `address` is set, connections go to that IP address without a DNS lookup. A certificate must
    still be valid for `host`.
    """

    host: str
    port: int
    tls: bool
    address: str = ""

    @staticmethod
    def parse(url: str) -> PeerUrl:
        """Parse http(s)://host:port. Raises ValueError for anything else, or an unusable host."""
        parts = urlsplit(url)
        check_brackets(parts.netloc)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.port is None:
            raise ValueError(f"a peer URL must be http(s)://host:port, not {url!r}")
        if parts.path or parts.query or parts.fragment or parts.username is not None:
            raise ValueError(f"a peer URL must be just http(s)://host:port, not {url!r}")
        # The resolver encodes the name the same way before passing it to C. If that fails, or the
        # name contains a zero byte, every connection attempt would fail too.
        if b"\0" in parts.hostname.encode("idna"):
            raise ValueError(f"a peer URL must not have a zero byte: {url!r}")
        return PeerUrl(parts.hostname, parts.port, parts.scheme == "https")

    @property
    def has_host_name(self) -> bool:
        try:
            ip_address(self.host)
        except ValueError:
            return True
        return False

    def at(self, address: str) -> PeerUrl:
        return msgspec.structs.replace(self, address=address)

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


def check_brackets(netloc: str) -> None:
    """Raise ValueError with a hint if `host:port` has an IPv6 address without brackets."""
    if netloc.rpartition("@")[2].count(":") > 1 and "[" not in netloc:
        raise ValueError("put an IPv6 address in brackets, as in http://[::1]:2379")


def dual_stack_socket(host: str, port: int, backlog: int = 100) -> socket.socket | None:
    """A socket listening on both IPv4 and IPv6, or None unless `host` is a wildcard address and the
    system supports it. Raises OSError if the port is in use.

    asyncio would listen on one address family only, whereas Go, and thus etcd, listens on both.
    """
    if host not in ("::", "0.0.0.0") or not socket.has_dualstack_ipv6():
        return None
    listening = socket.create_server(
        ("::", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=backlog
    )
    listening.setblocking(False)
    return listening


def enable_keepalive(sock: Any, *, idle: int, interval: int) -> None:
    """Probe a silent TCP peer after `idle` seconds and then every `interval` seconds, and drop the
    connection after three unanswered probes.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS calls the idle time TCP_KEEPALIVE.
    idle_option = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    for name, value in ((idle_option, idle), ("TCP_KEEPINTVL", interval), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class Listener(Protocol):
    """A listening port, such as an asyncio.Server."""

    @property
    def sockets(self) -> Sequence[Any]:
        """The listening sockets, one per address of the host."""

    def close(self) -> None:
        """Stop accepting. Connections that already have their protocol stay open."""


class Sockets(Protocol):
    """Opens listeners and connections.

    `new_protocol` is called once per connection, after the TLS handshake if there is one. The new
    protocol receives all data from then on.
    """

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        """Listen at `url`. Raises OSError, or ValueError for https without a certificate."""

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        """Connect to `url`. Raises OSError, also if the peer's certificate is rejected."""


class PlainSockets:
    """`Sockets` without TLS."""

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        if url.tls:
            raise ValueError(f"cannot listen on https://{url} without a certificate")
        loop = asyncio.get_running_loop()
        both = dual_stack_socket(url.host, url.port)
        if both is not None:
            return await loop.create_server(new_protocol, sock=both)
        return await loop.create_server(new_protocol, url.host, url.port)

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        if url.tls:
            raise ConnectionError("it requires TLS, but this member has no certificate")
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(new_protocol, url.address or url.host, url.port)
        return transport


async def listen(sockets: Sockets, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
    """Listen at `url`. Raises OSError with a message for operators."""
    try:
        return await sockets.listen(url, new_protocol)
    except OSError as error:
        # The event loop's own message would repeat the address.
        number = error.errno or 0
        reason = os.strerror(number) if number > 0 else error
        raise OSError(error.errno, f"cannot listen for peers on {url}: {reason}") from error
