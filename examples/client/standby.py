"""A primary and its standbys. A standby waits in the election's queue, and does not poll.

Usage: python standby.py 127.0.0.1:2379 10.0.0.7:80
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress

import esker
from esker.client import Client, Lock, LockLost, Unavailable

ELECTION = "primary"


async def run(
    kv: Client, address: str, serve: Callable[[Lock], Awaitable[None]], ttl: int = 10
) -> None:
    """Stand by until elected, and then `serve`. If the leadership is lost, `serve` is canceled
    before a successor starts, and this process stands by again.
    """
    while True:
        try:
            async with kv.campaign(ELECTION, address, ttl=ttl) as leadership:
                return await serve(leadership)
        except (LockLost, Unavailable):
            await asyncio.sleep(1)


async def main(endpoints: str, address: str) -> None:
    async def serve(leadership: Lock) -> None:
        print(f"{address} is the primary, with fencing token {leadership.revision}", flush=True)
        await leadership.wait()

    async with esker.connect(endpoints, fail_fast=False) as kv:
        await run(kv, address, serve)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("Usage: python standby.py ENDPOINTS ADDRESS")
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
