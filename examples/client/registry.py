"""A service registry that writes each address once. A lease, not a rewrite, shows that it is alive.

Usage: python registry.py 127.0.0.1:2379 shop 10.0.0.7:80
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import suppress

import esker
from esker.client import (
    Client,
    Compacted,
    EventType,
    LeaseLost,
    OutcomeUnknown,
    Unavailable,
)

PREFIX = "services/"


async def register(kv: Client, name: str, address: str, ttl: int = 10) -> None:
    """Keep a service registered until this task is canceled or its process dies."""
    while True:
        try:
            async with kv.lease(ttl) as lease:
                await kv.put(PREFIX + name, address, lease=lease)
                await lease.wait()  # Renewals create no revisions.
        except (LeaseLost, OutcomeUnknown, Unavailable):
            await asyncio.sleep(1)  # The key goes with the old lease, so it is safe to start over.


async def follow(kv: Client) -> AsyncIterator[dict[str, str]]:
    """Yield the addresses of all live services by name, now and after each change."""
    while True:
        try:
            pairs = kv.range(PREFIX, prefix=True)
            services = {name_of(pair.key): pair.value.decode() async for pair in pairs}
            yield dict(services)
            # Starting at the range's revision, the watch sees what has changed since the read.
            async for event in kv.watch(PREFIX, prefix=True, start_revision=pairs.revision + 1):
                if event.type is EventType.DELETE:
                    del services[name_of(event.kv.key)]
                else:
                    services[name_of(event.kv.key)] = event.kv.value.decode()
                yield dict(services)
        except Compacted:
            continue  # The changes that we missed are gone, so list the services again.


def name_of(key: bytes) -> str:
    return key.decode().removeprefix(PREFIX)


async def main(endpoints: str, name: str, address: str) -> None:
    async with (
        esker.connect(endpoints, retry_timeout=None, fail_fast=False) as kv,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(register(kv, name, address))
        async for services in follow(kv):
            print(services, flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit("Usage: python registry.py ENDPOINTS NAME ADDRESS")
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
