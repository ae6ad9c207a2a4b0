"""Sockets: the interface through which a member listens for its peers and connects to them.

`PlainSockets` uses TCP without TLS. A member with certificates gives its transport another
implementation of `Sockets`, which puts TLS between the socket and the protocols of this package.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from typing import Any, Protocol
from urllib.parse import urlsplit

import msgspec

NewProtocol = Callable[[], asyncio.Protocol]
"""A function that makes the protocol of one new connection."""


class PeerUrl(msgspec.Struct, frozen=True):
    """The address at which a member listens for its peers."""

    host: str
    port: int
    tls: bool

    @staticmethod
    def parse(url: str) -> PeerUrl:
        """Parse a URL of the form http://host:port or https://host:port.

        Raises ValueError for any other URL, and for a host name to which no connection is possible.
        """
        parts = urlsplit(url)
        check_brackets(parts.netloc)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.port is None:
            raise ValueError(f"a peer URL must be http(s)://host:port, not {url!r}")
        if parts.path or parts.query or parts.fragment or parts.username is not None:
            raise ValueError(f"a peer URL must be no more than http(s)://host:port, not {url!r}")
        # The resolver encodes a host name in the same way and passes it to C code. If that fails
        # here, or if the name has a zero byte, each attempt to connect would fail, too.
        if b"\0" in parts.hostname.encode("idna"):
            raise ValueError(f"a peer URL must not have a zero byte: {url!r}")
        return PeerUrl(parts.hostname, parts.port, parts.scheme == "https")

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


def check_brackets(netloc: str) -> None:
    """Raise ValueError with a hint if `host:port` has an IPv6 address without brackets."""
    if netloc.rpartition("@")[2].count(":") > 1 and "[" not in netloc:
        raise ValueError("put an IPv6 address in brackets, as in http://[::1]:2379")


def dual_stack_socket(host: str, port: int, backlog: int = 100) -> socket.socket | None:
    """Return a socket that listens on all IPv4 and IPv6 addresses, if `host` stands for all
    addresses and the system can do that. Return None otherwise.

    Raises OSError if the port is in use.

    asyncio would listen only on the addresses of one kind. Programs in Go, and so etcd, listen on
    both.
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
    """A port that accepts connections. An asyncio.Server has this interface."""

    @property
    def sockets(self) -> Sequence[Any]:
        """The listening sockets, one for each address of the host."""

    def close(self) -> None:
        """Accept no more connections. Connections that already have their protocol stay open."""


class Sockets(Protocol):
    """Opens listeners and connections.

    `new_protocol` is called once for each connection, after a TLS handshake if there is one. From
    then on all bytes belong to the new protocol.
    """

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        """Accept connections at `url`.

        Raises OSError if this fails, and ValueError for an https URL without certificates.
        """

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        """Connect to `url`. Raises OSError if this fails, also when the certificate of the other
        side is refused.
        """


class PlainSockets:
    """The `Sockets` of a member that has no certificates: TCP without TLS."""

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        if url.tls:
            raise ValueError(f"https://{url} is to be listened on, but there is no certificate")
        loop = asyncio.get_running_loop()
        both = dual_stack_socket(url.host, url.port)
        if both is not None:
            return await loop.create_server(new_protocol, sock=both)
        return await loop.create_server(new_protocol, url.host, url.port)

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        if url.tls:
            raise ConnectionError("it wants TLS, which this member has no certificates for")
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(new_protocol, url.host, url.port)
        return transport


async def listen(sockets: Sockets, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
    """Accept connections at `url`. Raises OSError with a text for operators if this fails."""
    try:
        return await sockets.listen(url, new_protocol)
    except OSError as error:
        # The error text of the event loop would name the address a second time.
        number = error.errno or 0
        reason = os.strerror(number) if number > 0 else error
        raise OSError(error.errno, f"cannot listen for peers on {url}: {reason}") from error
