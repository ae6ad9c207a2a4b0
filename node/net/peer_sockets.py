"""Adds TLS, known addresses and a private socket to the plain TCP sockets of `raft.net.sockets`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from esker.node.config.settings import NodeConfig
from esker.node.net.listeners import unix_socket
from esker.node.net.peer_address import AddressCheck
from esker.node.net.tls import Tls, certificate_of, peer_dialer, peer_listener
from esker.node.net.tls_listener import listen_tls
from esker.protocol.unix_sockets import NO_PEER_URL, PEERS, SERVE_FOLDER, short_path
from esker.raft.net.sockets import Listener, NewProtocol, PeerUrl, PlainSockets, Sockets


def peer_sockets(config: NodeConfig) -> Sockets:
    """Return the sockets for the peer flags. Raises OSError if a certificate cannot be loaded."""
    if config.is_embedded and config.listen_peer_urls == (NO_PEER_URL,):
        return PrivateSockets(os.path.join(config.data_dir, SERVE_FOLDER, PEERS))
    listener, dialer = peer_listener(config), peer_dialer(config)
    if listener is None or dialer is None:
        return PlainSockets()
    check = None if config.peer_skip_client_san_verification else AddressCheck()
    return TlsSockets(
        listener, dialer, check, source=source_address(config), is_forced=bool(config.secrets)
    )


def source_address(config: NodeConfig) -> str:
    """Return the address to dial from, or "" to leave that to the routing table.

    On a host with several addresses, that might choose one that the certificate does not list.
    """
    for url in config.own_peer_urls if config.set_member_localaddr else ():
        with suppress(ValueError):  # It is a name.
            address = ip_address(urlsplit(url).hostname or "")
            if not (address.is_loopback or address.is_unspecified):
                return str(address)
    return ""


class PrivateSockets:
    """For an embedded member without a peer port. `esker recover` reaches it at the Unix socket
    `path`, which other users cannot.
    """

    def __init__(self, path: str) -> None:
        self._path = path

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        loop = asyncio.get_running_loop()
        return await loop.create_unix_server(new_protocol, sock=unix_socket(self._path))

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        if url != PeerUrl.parse(NO_PEER_URL):
            raise ConnectionError("this member has no peers")
        loop = asyncio.get_running_loop()
        with short_path(self._path) as path:
            transport, _ = await loop.create_unix_connection(new_protocol, path)
        return transport


class ResolvingSockets:
    """`Sockets` that skip DNS for the host names in `addresses()`."""

    def __init__(self, sockets: Sockets, addresses: Callable[[], Mapping[str, str]]) -> None:
        self._sockets = sockets
        self._addresses = addresses

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        return await self._sockets.listen(url, new_protocol)

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        address = url.address or self._addresses().get(url.host, "")
        return await self._sockets.connect(url.at(address), new_protocol)


class TlsSockets(PlainSockets):
    """TLS for https URLs, plain TCP for http URLs. With TLS, both members present a certificate
    and check the other's name before any Raft traffic.

    `check` is for the addresses of incoming connections, and `source` is that of outgoing ones.
    With `is_forced`, http URLs use TLS too.
    """

    def __init__(
        self,
        listener: Tls,
        dialer: Tls,
        check: AddressCheck | None = None,
        source: str = "",
        *,
        is_forced: bool = False,
    ) -> None:
        self._check, self._is_forced = check, is_forced
        self._source = (source, 0) if source else None
        self._listener = listener
        self._dialer = dialer
        self.roles = listener, dialer

    async def listen(self, url: PeerUrl, new_protocol: NewProtocol) -> Listener:
        if not (url.tls or self._is_forced):
            return await super().listen(url, new_protocol)
        return await listen_tls(self._listener, new_protocol, url.host, url.port, check=self._check)

    async def connect(self, url: PeerUrl, new_protocol: NewProtocol) -> asyncio.Transport:
        if not (url.tls or self._is_forced):
            return await super().connect(url, new_protocol)
        transport = await self._handshake(url)
        why = self._dialer.name_mismatch(certificate_of(transport))
        if why or transport.is_closing():
            transport.abort()
            raise ConnectionError(why or "the connection was closed after the TLS handshake")
        protocol = new_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        return transport

    async def _handshake(self, url: PeerUrl) -> asyncio.Transport:
        """Connect first, and then start TLS. If uvloop does both in one call and that is canceled,
        it may write to the closed socket, and log a traceback.
        """
        loop, context = asyncio.get_running_loop(), self._dialer.context()
        host = url.address or url.host
        plain, protocol = await loop.create_connection(
            asyncio.Protocol, host, url.port, local_addr=self._source
        )
        secure = None
        if not plain.is_closing():
            secure = await loop.start_tls(plain, protocol, context, server_hostname=url.host)
        if secure is None:
            raise ConnectionResetError("the connection was closed during the TLS handshake")
        return secure
