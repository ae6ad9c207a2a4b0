"""A registry of services. The address of a service disappears when the service dies.

The functions take clients of etcd: etcd3gw for plain calls, and aetcd for asyncio.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import aetcd
import etcd3gw

PREFIX = "/services/"


def announce(client: etcd3gw.Etcd3Client, name: str, address: str) -> etcd3gw.Lease:
    """Register a service until its lease expires.

    The service must call the lease's `refresh()` every few seconds.
    """
    lease = client.lease(ttl=10)
    client.put(PREFIX + name, address, lease=lease)
    return lease


def addresses(client: etcd3gw.Etcd3Client) -> dict[str, str]:
    """Return the address of each live service."""
    return {
        found["key"].decode().removeprefix(PREFIX): value.decode()
        for value, found in client.get_prefix(PREFIX)
    }


async def changes(client: aetcd.Client, revision: int) -> AsyncIterator[tuple[str, str]]:
    """Yield (name, address) for each change since a revision. The address of a dead service is
    empty.
    """
    async for event in await client.watch_prefix(PREFIX.encode(), start_revision=revision):
        yield event.kv.key.decode().removeprefix(PREFIX), event.kv.value.decode()
