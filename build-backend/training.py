"""The load from which gcc learns which code is hot. It needs only esker and loopback."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection

import esker
from esker.client import Client, op
from esker.testing import Cluster

ROUNDS = 200
WRITERS = 30


async def use(kv: Client, writer: int, rounds: int) -> None:
    async with kv.lease(60) as lease:
        for turn in range(rounds):
            key = f"/pods/{writer}/{turn % 50}"
            put = await kv.put(key, bytes(100 << turn % 5), lease=0 if turn % 4 else lease)
            await kv.get(key)
            await kv.txn(
                when=[op.mod_revision(key) == put.revision],
                then=[op.put(key, b"changed")],
                otherwise=[op.get(key)],
            )
            if turn % 10 == 0:
                await kv.delete(key)
                async for _ in kv.range(f"/pods/{writer}/", prefix=True, keys_only=turn % 20 == 0):
                    pass


async def follow(kv: Client, prev_kv: bool) -> None:
    async for _ in kv.watch("/pods/", prefix=True, prev_kv=prev_kv):
        pass


async def load(endpoints: list[str]) -> None:
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(esker.connect(each)) for each in endpoints]
        for number, kv in enumerate(clients):
            stack.callback(asyncio.create_task(follow(kv, number > 0)).cancel)
        for kv in clients:
            await use(kv, 0, 5 * ROUNDS)
        await asyncio.gather(*(use(clients[n % len(clients)], n, ROUNDS) for n in range(WRITERS)))
        await clients[0].compact()


def main() -> None:
    with Cluster(3) as cluster:
        asyncio.run(load([member.endpoint for member in cluster]))
        with closing(HTTPConnection(cluster[0].endpoint)) as http:
            for path in ("put", "range") * 5 * ROUNDS:
                http.request("POST", f"/v3/kv/{path}", '{"key": "a2V5"}')
                http.getresponse().read()
        for member in cluster:
            member.stop()  # A process writes its counts when it exits.


if __name__ == "__main__":
    main()
