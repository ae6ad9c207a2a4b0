"""Both Python clients beside aetcd, each against one member of esker. CPU time is the client's.

aetcd has no blocking interface, so its rival for the blocking client is its own asyncio one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from itertools import count
from typing import Any

import esker
from esker.client import op
from tests.bench.rig import PREFIX, Rig, key, row

SECONDS = 2.0
VALUE = bytes(100)
Call = Callable[[Any, bytes], Any]


async def _list(kv: Any, _: bytes) -> list:
    return [each.value async for each in kv.range(PREFIX, prefix=True)]


async def _list_with_aetcd(kv: Any, _: bytes) -> list:
    return [each.value for each in await kv.get_prefix(PREFIX)]


async def _lock(kv: Any, name: bytes) -> None:
    async with kv.lock(b"lock" + name):
        pass


CALLS: dict[str, tuple[Call, Call]] = {
    "get": (lambda kv, key: kv.get(key),) * 2,
    "put": (lambda kv, key: kv.put(key, VALUE),) * 2,
    "txn": (
        lambda kv, key: kv.txn(when=[op.value(key) != b""], then=[op.put(key, VALUE)]),
        lambda kv, key: kv.transaction(
            [kv.transactions.value(key) != b""], [kv.transactions.put(key, VALUE)], []
        ),
    ),
    "lock": (_lock, _lock),
    "list": (_list, _list_with_aetcd),
}
"""esker's way to make each call, and aetcd's."""


def connect(rig: Rig, keys: int) -> Any:
    member = rig.cluster(keys, size=1)[0]
    if rig.side == "esker":
        return esker.connect(member.endpoint)
    import aetcd

    options = {"grpc.max_receive_message_length": -1}
    return aetcd.Client(member.host, member.port, options=options)


@contextmanager
def calls(rig: Rig) -> Iterator[Callable[[], bool]]:
    """Yield a function that says whether to make another call, and counts it."""
    started, cpu, counter = time.perf_counter(), time.process_time(), count()
    yield lambda: time.perf_counter() < started + SECONDS and next(counter) >= 0
    rig.per_request(next(counter), time.perf_counter() - started, time.process_time() - cpu)


@row("asyncio get, {:,} at a time", 1, 50, 500, rival="aetcd", kind="get")
@row("asyncio put, {:,} at a time", 1, 50, 500, rival="aetcd", kind="put")
@row("asyncio txn, {:,} at a time", 1, 50, 500, rival="aetcd", kind="txn")
@row("asyncio lock, {:,} at a time", 1, 50, rival="aetcd", kind="lock")
def concurrently(rig: Rig, tasks: int, kind: str, keys: int = 500) -> None:
    client, call = connect(rig, keys), CALLS[kind][rig.side == "aetcd"]

    async def repeat(number: int, goes_on: Callable[[], bool]) -> None:
        while goes_on():
            await call(client, key(number))

    async def main() -> None:
        async with client:
            await call(client, key(0))
            with calls(rig) as goes_on:
                await asyncio.gather(*(repeat(number, goes_on) for number in range(tasks)))

    asyncio.run(main())


@row("asyncio list of {:,} keys", 10_000, rival="aetcd")
def listing(rig: Rig, keys: int) -> None:
    concurrently(rig, 1, "list", keys)


@row("asyncio start of {:,} watches, and an event for each", 1000, rival="aetcd")
def watches(rig: Rig, number: int) -> None:
    client = connect(rig, 0)

    async def start(stack: AsyncExitStack, name: bytes) -> Awaitable:
        if rig.side == "aetcd":
            return anext(aiter(await client.watch(name)))
        return anext(await stack.enter_async_context(client.watch(name)))

    async def main() -> None:
        async with client, AsyncExitStack() as stack:
            with rig.timed():
                events = [await start(stack, b"watched") for _ in range(number)]
                await client.put(b"watched", VALUE)
                await asyncio.gather(*events)

    asyncio.run(main())


@row("blocking get among {:,} keys", 500, rival="aetcd", kind="get")
@row("blocking put among {:,} keys", 500, rival="aetcd", kind="put")
@row("blocking list of {:,} keys", 10_000, rival="aetcd", kind="list")
def blocking(rig: Rig, keys: int, kind: str) -> None:
    if rig.side == "aetcd":
        concurrently(rig, 1, kind, keys)
        return
    call = CALLS[kind][0] if kind != "list" else lambda kv, _: list(kv.range(PREFIX, prefix=True))
    with esker.connect_blocking(rig.cluster(keys, size=1).endpoints) as kv:
        call(kv, key(0))
        with calls(rig) as goes_on:
            while goes_on():
                call(kv, key(0))
