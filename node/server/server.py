"""Listens on a member's client URLs and metrics URLs."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from esker.node.config.values import unix_path
from esker.node.net.listeners import listen, merge_schemes
from esker.node.net.tls_listener import TlsListener
from esker.node.runtime.process import soft_limit
from esker.node.server.site import Site
from esker.node.server.sniffer import Sniffer
from esker.raft.net.sockets import enable_keepalive

if TYPE_CHECKING:
    from esker.node.net.tls import Tls

log = logging.getLogger("esker.member")

RESERVED_FILES = 150
"""File descriptors kept back from clients, for the WAL, the database, peers and refusals."""

SWEEP_SECONDS = 1.0

KEEPALIVE_IDLE_SECONDS, KEEPALIVE_INTERVAL_SECONDS = 30, 10
"""TCP keepalive: probe after 30 s of silence, then every 10 s, and give up after 3 probes. A client
whose machine has vanished is noticed within a minute, even on an idle stream.
"""


def connections_max() -> int:
    """Return the maximum number of client connections that `ulimit -n` allows."""
    return soft_limit(resource.RLIMIT_NOFILE) - RESERVED_FILES


class HttpServer:
    """Serves the site `clients` on client URLs, and the site `metrics` on metrics URLs."""

    def __init__(self, clients: Site, metrics: Site) -> None:
        self.clients = clients
        self.metrics = metrics
        self._loop = asyncio.get_running_loop()
        self._listeners: list[asyncio.Server | TlsListener] = []
        self._socket_files: list[str] = []
        self._sweeper: asyncio.TimerHandle | None = None

    async def start(
        self, urls: Sequence[str], tls: Tls | None = None, *, metrics_only: bool = False
    ) -> list[tuple[str, int]]:
        """Listen at each URL, and return the bound addresses of those that have a port.

        `tls` holds the certificates for https. Call this again to add more URLs. Raises an OSError
        that names the URL.
        """
        site = self.metrics if metrics_only else self.clients
        bound = []
        for url, plaintext in merge_schemes(urls):
            listener = await self._listen(url, tls, site, plaintext=plaintext)
            self._listeners.append(listener)
            if path := unix_path(url):
                self._socket_files.append(path)
            ports = [each for each in listener.sockets if each.family != socket.AF_UNIX]
            addresses = [listening.getsockname()[:2] for listening in ports]
            for listening in ports:
                # Accepted connections inherit these options.
                enable_keepalive(
                    listening, idle=KEEPALIVE_IDLE_SECONDS, interval=KEEPALIVE_INTERVAL_SECONDS
                )
            places = " ".join(f"{host}:{port}" for host, port in addresses)
            purpose = "probes" if site.grpc is None else "clients"
            log.info(f"listening for {purpose}", extra={"url": url, "addresses": places})
            bound += addresses
            site.load_app()
        if self._sweeper is None:
            self._sweep()
        return bound

    async def _listen(
        self, url: str, tls: Tls | None, site: Site, *, plaintext: bool
    ) -> asyncio.Server | TlsListener:
        factory = partial(Sniffer, site) if tls is None else partial(Sniffer, site, tls.user_of)
        listener = await listen(
            url, factory, tls, full=lambda: not site.connections.make_room(), plaintext=plaintext
        )
        if isinstance(listener, TlsListener):
            site.connections.listeners.append(listener)
        return listener

    def _sweep(self) -> None:
        """Close the connections that have timed out. Runs once a second."""
        self._sweeper = self._loop.call_later(SWEEP_SECONDS, self._sweep)
        for site in (self.clients, self.metrics):
            site.connections.sweep(self._loop.time())
        self.clients.connections.budget.sweep()

    def hand_over(self, successor: HttpServer) -> None:
        """Pass on the connections to the client URLs that have had no response yet."""
        successor.clients.connections.sweep(self._loop.time())  # Their timeouts count from now.
        for connection in list(self.clients.connections.open):
            if isinstance(connection, Sniffer):
                connection.move(self.clients, successor.clients)

    async def stop(self, grace: float = 5.0) -> None:
        """Accept no more connections, and give running requests `grace` seconds to finish."""
        for listener in self._listeners:
            listener.close()
        while self._socket_files:
            with suppress(FileNotFoundError):
                os.unlink(self._socket_files.pop())
        if self._sweeper is not None:
            self._sweeper.cancel()
        await asyncio.gather(self.clients.stop(grace), self.metrics.stop(grace))
