"""Keeps a key on a lease from a task of its own, so that a loss never cancels the caller's block.

Only the first write replaces someone else's key. Later ones need the key to be missing, or still on
a lease that this block has lost. So two owners never fight, and the newer one wins. The key is
never deleted directly: revoking the lease leaves it alone if someone else has written it since.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

from esker.client import op
from esker.client.errors import Compacted, Error
from esker.client.keys import KeyClient, Lease
from esker.client.runtime.backoff import pauses
from esker.client.settings import log
from esker.protocol.kv import KeyValue


@asynccontextmanager
async def hold_presence(kv: KeyClient, key: bytes, value: bytes, ttl: int) -> AsyncIterator[None]:
    keeper = _Keeper(kv, key, value, ttl)
    task = asyncio.create_task(keeper.run())
    try:
        await asyncio.wait([task, keeper.written], return_when=asyncio.FIRST_COMPLETED)
        if not keeper.written.done():
            task.result()  # This raises the reason.
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


class _Keeper:
    """Writes the key whenever that is needed.

    - `written`: done after the first write. Until then, errors end `run`.
    - `_leases`: those of this block that the key may be on.
    - `_problem`: the last one that was logged, while it lasts.
    """

    def __init__(self, kv: KeyClient, key: bytes, value: bytes, ttl: int) -> None:
        self.written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._kv, self._key, self._value, self._ttl = kv, key, value, ttl
        self._leases: set[int] = set()
        self._pauses, self._problem = pauses(), ""

    async def run(self) -> None:
        while True:
            try:
                async with self._kv.lease(self._ttl) as lease:
                    await self._keep(lease)
            except Error as error:
                if not self.written.done():
                    raise
                if self._kv.is_closed:
                    return
                self._report(type(error).__name__, f"will be written again after an error: {error}")
            await asyncio.sleep(next(self._pauses))

    async def _keep(self, lease: Lease) -> None:
        while True:
            found = await self._kv.txn(then=[op.get(self._key)])
            pair = next(iter(found.found(0)), KeyValue(self._key))
            if pair.lease == lease.id:
                self._on_written(lease)
            elif not self.written.done() or not pair.mod_revision or pair.lease in self._leases:
                await self._replace(pair, lease)
                continue
            else:
                self._report("replaced", "was replaced by another client, and is left to that")
            await self._until_deleted(found.revision)

    async def _replace(self, pair: KeyValue, lease: Lease) -> None:
        """The condition keeps a delayed attempt from overwriting a newer owner's key."""
        self._leases.add(lease.id)
        if await self._kv.txn(
            when=[op.mod_revision(self._key) == pair.mod_revision],
            then=[op.put(self._key, self._value, lease=lease)],
            idempotent=True,
        ):
            self._on_written(lease)

    def _on_written(self, lease: Lease) -> None:
        self._leases = {lease.id}
        self._pauses, self._problem = pauses(), ""
        if not self.written.done():
            self.written.set_result(None)
            # From now on, only the loss of the lease ends a call. Giving up would revoke it.
            self._kv = self._kv.with_options(retry_timeout=None)

    async def _until_deleted(self, revision: int) -> None:
        """It also returns after a TTL, because a sick member just leaves a watch silent."""
        watch = self._kv.watch(self._key, start_revision=revision + 1, deletes_only=True)
        with suppress(TimeoutError, Compacted):
            async with aclosing(watch), asyncio.timeout(max(1, self._ttl)):
                await anext(watch)

    def _report(self, problem: str, text: str) -> None:
        if problem != self._problem:
            self._problem = problem
            log.warning("the presence %r %s", self._key, text)
