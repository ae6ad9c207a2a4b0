"""What a worker does besides its tasks. Each of these runs until it is canceled."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from math import inf
from pathlib import Path

from esker.client import Client, Error, ProcessPool, op
from esker.django.backend import TaskBackend
from esker.django.runner import Runner
from esker.django.store import Keys

log = logging.getLogger("esker.django")

_SWEEP_SECONDS = 2
_SWEEP_TIME_LIMIT = 120
_RECEIPT_SECONDS = 600
"""A receipt outlasts its row by this much, for a delivery that is under way, and for clock skew."""
_DELETES_PER_TXN = 100
_EXPIRY_SECONDS_MAX = 3600
_HEALTH_SECONDS = 5


async def sweep_outbox(backend: TaskBackend, kv: Client, pool: ProcessPool) -> None:
    last_problem, cleaned_at = "", -inf
    async with pool.child() as child:
        while True:
            try:
                swept = await child.call(Runner.sweep, time_limit=_SWEEP_TIME_LIMIT)
                delivered, horizon, problem = swept
                if horizon - cleaned_at > _RECEIPT_SECONDS:
                    await _delete_receipts(backend, kv, before=horizon - _RECEIPT_SECONDS)
                    cleaned_at = horizon
            except Error as error:
                delivered, problem = 0, str(error)
            if problem and problem != last_problem:
                log.error("cannot deliver the tasks in the outbox, retrying: %s", problem)
            last_problem = problem
            if not delivered:
                await asyncio.sleep(_SWEEP_SECONDS)


async def _delete_receipts(backend: TaskBackend, kv: Client, *, before: float) -> None:
    async for page in kv.range(Keys(backend.alias).receipts, prefix=True).pages():
        deletes = [op.delete(pair.key) for pair in page.kvs if int(pair.value) < before]
        for start in range(0, len(deletes), _DELETES_PER_TXN):
            await kv.txn(then=deletes[start : start + _DELETES_PER_TXN], idempotent=True)


async def expire_failures(backend: TaskBackend, kv: Client, queues: Sequence[str]) -> None:
    seconds = backend.config.failure_ttl
    while True:
        for name in queues:
            try:
                await kv.queue(Keys(backend.alias).queue + name).remove_dead(older_than=seconds)
            except Error as error:
                log.warning("cannot delete the expired failures of %s: %s", name, error)
        await asyncio.sleep(min(_EXPIRY_SECONDS_MAX, seconds / 20))


async def show_health(backend: TaskBackend, kv: Client, file: Path) -> None:
    """A health check then needs no Python, and does not fail because all children are busy."""
    while True:
        try:
            await kv.get(Keys(backend.alias).database)
            await asyncio.to_thread(file.touch)
        except (Error, OSError) as error:
            log.warning("cannot touch the health file: %s", error)
        await asyncio.sleep(_HEALTH_SECONDS)
