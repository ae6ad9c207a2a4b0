"""Checks that a peer connects from an address that its certificate is for, by etcd's rules.

Otherwise every application with a certificate from the same CA could pose as a member. A
certificate is accepted if it has neither addresses nor DNS names, or if

- it lists the source address, or
- one of its names resolves to that address, or
- the address resolves to one of its names. Only here do wildcards count, at any depth.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from esker.node.net.tls import Certificate, is_valid_for

HOSTS_FILE = "/etc/hosts"
THREADS_MAX = 16
"""Enough for the name and the address of every peer, so that none waits for another's lookup."""

Lookup = Callable[[str], list[str]]
"""Asks DNS. It blocks, and raises OSError or UnicodeError."""


def _addresses_of(name: str) -> list[str]:
    return [str(each[4][0]) for each in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]


def _names_of(address: str) -> list[str]:
    """All of them, as in Go. The C library returns only the first line or PTR record, and a pod
    has one for each of its services.
    """
    if names := _names_in_hosts_file(address):
        return names
    import dns.exception  # Slow to import, and rarely needed.
    import dns.resolver

    try:
        return [record.to_text() for record in dns.resolver.Resolver().resolve_address(address)]
    except dns.exception.Timeout:
        return []
    except dns.exception.DNSException:  # The system may have other sources.
        name, aliases, _ = socket.gethostbyaddr(address)
        return [name, *aliases]


def _names_in_hosts_file(address: str) -> list[str]:
    names = []
    with suppress(OSError), open(HOSTS_FILE, errors="replace") as lines:
        for line in lines:
            with suppress(ValueError):  # It is empty, or has no address.
                host, *listed = line.partition("#")[0].split()
                if _plain(host) == address:
                    names += listed
    return names


class AddressCheck:
    """Lookups have their own threads, so that a DNS outage cannot delay work on the disk.

    - `_lookups`: those in progress. A peer that keeps redialing shares them, and so cannot fill the
      threads' queue.
    """

    def __init__(self, addresses_of: Lookup = _addresses_of, names_of: Lookup = _names_of) -> None:
        self._addresses_of, self._names_of = addresses_of, names_of
        self._threads = ThreadPoolExecutor(THREADS_MAX, "esker-dns")
        self._lookups: dict[tuple[Lookup, str], Future[list[str]]] = {}

    async def mismatch(self, certificate: Certificate, host: str) -> str:
        """Return why a valid certificate is rejected from the IP address `host`, or ""."""
        address, listed = _plain(host), certificate.get("subjectAltName", ())
        names = [value for kind, value in listed if kind == "DNS"]
        addresses = [value for kind, value in listed if kind == "IP Address"]
        if not (names or addresses) or is_valid_for(certificate, [address]):
            return ""
        if names and await self._resolves(names, address):
            return ""
        return (
            f"its certificate is for {', '.join(addresses + names)}, not for that address. If it is"
            " a member, add the address to its certificate or to DNS, or set"
            " --peer-skip-client-san-verification here"
        )

    async def _resolves(self, names: list[str], address: str) -> bool:
        """The first match decides, because other lookups may take until they time out."""
        exact = [name for name in names if not name.startswith("*.")]
        suffixes = tuple(name[1:] for name in names if name.startswith("*."))

        async def forward(name: str) -> bool:
            return address in map(_plain, await self._look_up(self._addresses_of, name))

        async def reverse() -> bool:
            found = [
                each.removesuffix(".") for each in await self._look_up(self._names_of, address)
            ]
            return any(name in exact or name.endswith(suffixes) for name in found)

        tasks = [asyncio.create_task(each) for each in (reverse(), *map(forward, exact))]
        try:
            for finished in asyncio.as_completed(tasks):
                if await finished:
                    return True
            return False
        finally:
            for task in tasks:
                task.cancel()

    async def _look_up(self, lookup: Lookup, query: str) -> list[str]:
        self._lookups = {key: each for key, each in self._lookups.items() if not each.done()}
        if (lookup, query) not in self._lookups:
            self._lookups[lookup, query] = self._threads.submit(_results, lookup, query)
        return await asyncio.shield(asyncio.wrap_future(self._lookups[lookup, query]))


def _results(lookup: Lookup, query: str) -> list[str]:
    with suppress(OSError, UnicodeError):
        return lookup(query)
    return []


def _plain(host: str) -> str:
    """Normalize an IP address. A port that listens on both families sees IPv4 as ::ffff:a.b.c.d."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return str(getattr(address, "ipv4_mapped", None) or address)
