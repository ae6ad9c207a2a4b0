"""Ends the runs of a consumer that is gone. Any other consumer can do that.

Their jobs are charged an attempt, unless the consumer had recorded that it was shutting down.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from esker.client import op
from esker.client.errors import LeaseNotFound, NoSpace
from esker.client.keys import KeyClient
from esker.client.recipes.expiry import Expiry
from esker.client.recipes.queues import migration, outcomes, transactions
from esker.client.recipes.queues.layout import REMOVED, Layout, keys_of
from esker.client.recipes.queues.outcomes import Delete
from esker.client.recipes.queues.transactions import Claiming, Held, Run, nested, pages_in


async def recover_all(kv: KeyClient, layout: Layout, expiry: Expiry) -> tuple[int, bool]:
    """Return the number of live consumers, and whether the lists may have changed."""
    found = await kv.txn(
        then=[keys_of(layout.live), keys_of(layout.claimed), *migration.counting(layout)]
    )
    live, claimed, *old = pages_in(found.responses)
    owners = {pair.key[len(layout.live) :] for pair in live.kvs}
    gone = sorted({layout.owner_and_size(pair.key)[0] for pair in claimed.kvs} - owners)
    has_old_jobs = any(page.count for page in old)
    with suppress(NoSpace):  # The jobs that are ready can still be done, which makes room.
        for owner in gone:
            await recover(kv, layout, expiry, owner)
        if has_old_jobs:
            await migration.migrate(kv, layout)
    return len(owners), bool(gone) or has_old_jobs


async def recover(kv: KeyClient, layout: Layout, expiry: Expiry, owner: bytes) -> None:
    """The owner's `live:` key must be gone."""
    found = await kv.txn(then=[keys_of(layout.claimed + owner + b":")])
    keys, draining_key = [pair.key for pair in found.found(0)], layout.draining_key(owner)
    for key in keys:
        if key != draining_key:
            await _end_run(kv, layout, expiry, key, is_crash=draining_key not in keys)
    if draining_key in keys:
        await kv.txn(then=[op.delete(draining_key)], idempotent=True)


async def _end_run(
    kv: KeyClient, layout: Layout, expiry: Expiry, key: bytes, *, is_crash: bool
) -> None:
    while True:
        jobs, revision = await read_run(kv, layout, key)
        if not jobs:
            return
        for held in jobs:
            run = held.run
            if held.is_removed:
                held.outcome = outcomes.removed(held.job, run.attempt)
            elif is_crash:
                is_isolated = run.value.is_isolated
                held.outcome = outcomes.lost(held.job, run.attempt, is_isolated=is_isolated)
        batch = transactions.next_batch(jobs)
        await lease_results(kv, expiry, batch)
        ending = transactions.ending(layout, layout.owner_and_size(key)[0], batch, revision)
        try:
            await kv.txn(when=[op.exists(key), *ending.when], then=ending.then, idempotent=True)
        except LeaseNotFound:
            for held in batch:
                expiry.forget(held.lease)


async def read_run(kv: KeyClient, layout: Layout, key: bytes) -> tuple[list[Held], int]:
    """Return the jobs that are still in a run, and the revision at which they were."""
    if (pair := await kv.get(key)) is None:
        return [], 0
    value = msgspec.msgpack.decode(pair.value, type=Claiming)
    run = Run(layout, key[len(layout.claimed) :], value, pair.create_revision)
    reads = [
        op.get(key),
        op.get(run.ended_prefix, prefix=True),
        *transactions.loading(layout, value.entries),
        *(op.get(layout.next + entry.id) for entry in value.entries if entry.is_named),
    ]
    found = await kv.txn(then=nested(reads))
    pages = pages_in(found.responses)
    if not next(pages).kvs:
        return [], 0
    marks = {each.key: each.value for each in next(pages).kvs}
    jobs = transactions.holding(run, transactions.loaded(value.entries, pages))
    for held in jobs:
        held.is_removed |= marks.get(held.ended_key) == REMOVED
        if held.job.entry.is_named and (successors := next(pages).kvs):
            held.successor = transactions.decode_entry(successors[0].value)
    remaining = [held for held in jobs if marks.get(held.ended_key, REMOVED) == REMOVED]
    run.ended = len(jobs) - len(remaining)
    return remaining, found.revision


async def lease_results(kv: KeyClient, expiry: Expiry, jobs: Iterable[Held]) -> None:
    for held in jobs:
        if isinstance(held.outcome, Delete) and held.outcome.keep:
            held.lease = await expiry.lease(kv, held.outcome.keep)
