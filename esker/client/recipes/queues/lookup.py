"""Finds a job by its ID, and retries or removes it.

The key of a job's payload starts with its ID. Its record, or else that payload, says where it
waits. If it is not there, it follows another job, or it is running.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from esker.client import op
from esker.client.keys import KeyClient
from esker.client.op import Operation, to_bytes
from esker.client.recipes.expiry import Expiry
from esker.client.recipes.queues import inspection, migration, outcomes, recovery, transactions
from esker.client.recipes.queues.layout import REMOVED, Entry, Layout, id_in, keys_of
from esker.client.recipes.queues.outcomes import Delete, state_of
from esker.client.recipes.queues.records import NO_RECORD, JobInfo, Payload, Record, Stored, unpack
from esker.client.recipes.queues.scans import scan
from esker.client.recipes.queues.transactions import JOBS_MAX, Claiming, Held, nested, pages_in
from esker.client.runtime import seams
from esker.protocol.messages import Compare

_SEARCHES_MAX = 10
"""A job can move while it is looked for. One that is never found has lost a key by other means."""


class _Found(NamedTuple):
    """A job in the queue `layout`. It stays where it is for as long as `is_there` holds.

    - `successor`: the job that waits for its ID, which may be this one.
    - `held`: set if it is running.
    """

    layout: Layout
    job: Stored
    is_there: Sequence[Compare]
    successor: Entry | None = None
    held: Held | None = None

    @property
    def is_successor(self) -> bool:
        return self.successor == self.job.entry


async def get(kv: KeyClient, layout: Layout, job_id: str) -> JobInfo | None:
    """It reads in the order in which a job moves, so that it cannot miss one."""
    names, has_old_jobs = await _names(kv, layout, job_id)
    if has_old_jobs:
        if old := await migration.get(kv, layout, job_id):
            return old
        names, _ = await _names(kv, layout, job_id)
    candidates = []
    for name in names:
        if (found := await _find(kv, layout, name)) is None:
            continue
        if found.layout is not layout:
            candidates.append(found.job.info("dead"))
            break
        if found.held:
            return await inspection.describe_running(kv, layout, found.held)
        return found.job.info("delayed" if found.is_successor else state_of(found.job.entry))
    if pair := await kv.get(layout.result + to_bytes(job_id)):
        candidates.append(unpack(pair.value, JobInfo)._replace(id=job_id))
    return max(candidates, key=lambda info: info.time, default=None)


async def retry(kv: KeyClient, layout: Layout, job_id: str) -> bool:
    for name in await _migrated_names(kv, layout, job_id):
        found = await _find(kv, layout, name)
        if found is None or found.held or found.is_successor:
            continue
        if found.layout is not layout:
            return await _revive(kv, layout, found.job, found.is_there)
        if state_of(found.job.entry) == "delayed":
            moving = transactions.moving(layout, outcomes.hastened(found.job))
            unlisting = op.delete(layout.key_of(found.job.entry))
            return bool(await kv.txn_once(when=found.is_there, then=[unlisting, *moving]))
    return False


async def _revive(
    kv: KeyClient, layout: Layout, letter: Stored, is_there: Sequence[Compare]
) -> bool:
    """Give a dead letter new attempts, unless another job has its ID by now."""
    is_free = [op.missing(each + letter.entry.id) for each in (layout.waiting, layout.running)]
    moving = transactions.moving(layout, outcomes.revived(letter))
    unlisting = _unlisting(layout.dead, letter.entry)
    return bool(await kv.txn_once(when=[*is_there, *is_free], then=[*unlisting, *moving]))


async def remove(kv: KeyClient, layout: Layout, expiry: Expiry, job_id: str) -> bool:
    is_removed = False
    for name in await _migrated_names(kv, layout, job_id):
        while found := await _find(kv, layout, name):
            if await (_stop if found.held else _delete)(kv, expiry, found):
                is_removed = True
                break
    return is_removed


async def _stop(kv: KeyClient, expiry: Expiry, found: _Found) -> bool:
    layout, held = found.layout, found.held
    assert held is not None
    marking = op.put(held.ended_key, REMOVED)
    if not (held.is_removed or await kv.txn_once(when=found.is_there, then=[marking])):
        return False
    owner = layout.owner_and_size(held.run.key)[0]
    if not await kv.get(layout.live + owner):
        await recovery.recover(kv, layout, expiry, owner)
    return True


async def _delete(kv: KeyClient, expiry: Expiry, found: _Found) -> bool:
    layout, job, successor = found.layout, found.job, found.successor
    leaving: list[Operation]
    if found.is_successor:
        leaving = [op.delete(layout.next + job.entry.id)]
    elif successor:
        leaving = [op.delete(layout.key_of(job.entry)), *transactions.promoting(layout, successor)]
    else:
        leaving = _unlisting(layout, job.entry)
    outcome = outcomes.removed(job)

    async def send(lease: int) -> bool:
        deleting = transactions.deleting(layout, job, outcome, lease)
        return bool(await kv.txn_once(when=found.is_there, then=[*leaving, *deleting]))

    return await (expiry.write(kv, outcome.keep, send) if outcome.keep else send(0))


def _unlisting(layout: Layout, entry: Entry) -> list[Operation]:
    keys = [layout.key_of(entry), *([layout.waiting + entry.id] if entry.is_named else [])]
    return [op.delete(key) for key in keys]


# -- all dead letters


async def retry_dead(kv: KeyClient, layout: Layout) -> int:
    """A letter that dies again meanwhile is not retried twice."""
    dead, revived = layout.dead, 0
    await migration.migrate(kv, dead)
    began_at = (await kv.txn(then=[op.get(dead.lists)])).revision
    async for page in scan(kv, dead.lists):
        entries = [dead.entry_at(pair.key) for pair in page if pair.mod_revision <= began_at]
        async for letter in inspection.load(kv, dead, entries):
            revived += await _revive(kv, layout, letter, [op.exists(dead.key_of(letter.entry))])
    return revived


async def remove_dead(kv: KeyClient, layout: Layout, older_than: float) -> int:
    dead, removed = layout.dead, 0
    if not older_than:  # The age of an old letter counts from its conversion.
        await migration.migrate(kv, dead)
    limit = seams.clock.time_ns() - older_than * 1e9
    async for page in scan(kv, dead.lists):
        entries = [dead.entry_at(pair.key) for pair in page]
        entries = [entry for entry in entries if not older_than or entry.time <= limit]
        for start in range(0, len(entries), JOBS_MAX):
            removed += await _remove_letters(kv, dead, entries[start : start + JOBS_MAX])
    return removed


async def _remove_letters(kv: KeyClient, dead: Layout, entries: Sequence[Entry]) -> int:
    operations = []
    for entry in entries:
        operations += _unlisting(dead, entry)
        operations += transactions.deleting(dead, Stored(entry, Payload(b"")), Delete(keep=0), 0)
    are_there = [op.exists(dead.key_of(entry)) for entry in entries]
    if await kv.txn_once(when=are_there, then=nested(operations)):
        return len(entries)
    if len(entries) == 1:
        return 0
    return sum([await _remove_letters(kv, dead, [entry]) for entry in entries])


# -- finding


async def _names(kv: KeyClient, layout: Layout, job_id: str) -> tuple[list[bytes], bool]:
    """Return those of the jobs with an ID, the latest first, and whether to search old keys too."""
    wanted = to_bytes(job_id)
    reads = [keys_of(layout.payload + wanted + b"#"), *migration.counting(layout)]
    payloads, *old = pages_in((await kv.txn(then=reads)).responses)
    names = (pair.key[len(layout.payload) :] for pair in reversed(payloads.kvs))
    return [name for name in names if id_in(name) == wanted], any(page.count for page in old)


async def _migrated_names(kv: KeyClient, layout: Layout, job_id: str) -> list[bytes]:
    names, has_old_jobs = await _names(kv, layout, job_id)
    if has_old_jobs:
        await migration.migrate(kv, layout, job_id)
        names, _ = await _names(kv, layout, job_id)
    return names


async def _find(kv: KeyClient, layout: Layout, name: bytes) -> _Found | None:
    """Look in a queue and among its dead letters."""
    for _ in range(_SEARCHES_MAX):
        read = await kv.txn(then=[op.get(layout.payload + name), op.get(layout.record + name)])
        if not read.found(0):
            return None
        payload = msgspec.msgpack.decode(read.found(0)[0].value, type=Payload)
        record, written_at = NO_RECORD, 0
        for pair in read.found(1):
            record, written_at = unpack(pair.value, Record), pair.mod_revision
        for owner in (layout, layout.dead):
            if entry := owner.entry_in(record.location or payload.location, name):
                break
        else:
            return None
        is_unmoved = op.mod_revision(layout.record + name) == written_at
        if found := await _locate(kv, owner, Stored(entry, payload, record), is_unmoved):
            return found
    return None


async def _locate(kv: KeyClient, layout: Layout, job: Stored, is_unmoved: Compare) -> _Found | None:
    entry, key = job.entry, layout.key_of(job.entry)
    keys = key, layout.next + entry.id, layout.running + entry.id
    read = await kv.txn(when=[is_unmoved], then=[op.get(each) for each in keys])
    if not read:
        return None
    is_there, successor, runs = [is_unmoved], None, layout.claimed
    if entry.is_named:
        successor = next((transactions.decode_entry(pair.value) for pair in read.found(1)), None)
        is_there.append(transactions.has_successor(layout, entry.id, successor))
        runs += b"".join(pair.value for pair in read.found(2))
    if successor == entry:
        return _Found(layout, job, is_there, successor)
    if read.found(0):
        return _Found(layout, job, [*is_there, op.exists(key)], successor)
    # Only a named job has a key that names its run, but there are few runs.
    async for page in scan(kv, runs, keys_only=False):
        for pair in page:
            if pair.value and entry in msgspec.msgpack.decode(pair.value, type=Claiming).entries:
                for held in (await recovery.read_run(kv, layout, pair.key))[0]:
                    if held.job.entry == entry:
                        is_held = [op.exists(pair.key), op.missing(held.ended_key)]
                        return _Found(layout, held.job, is_held, held=held)
    return None
