"""Counts and lists the jobs of a queue, and changes nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from esker.client.keys import KeyClient
from esker.client.recipes.queues import migration, recovery, transactions
from esker.client.recipes.queues.layout import (
    LATER,
    LOST,
    READY,
    Entry,
    Layout,
    count_of,
    end_of,
    keys_of,
)
from esker.client.recipes.queues.outcomes import state_of
from esker.client.recipes.queues.records import JobInfo, JobState, Stored, unpack
from esker.client.recipes.queues.scans import scan
from esker.client.recipes.queues.transactions import Held, nested, pages_in
from esker.client.runtime import seams


class QueueStats(NamedTuple):
    """A queue's jobs by state, from `Queue.stats`.

    Attributes:
        ready: Those that wait for a worker.
        delayed: Those that wait for their time, a retry, or a running job with the same ID.
        running: Those that a worker has claimed, even if it has died since.
        dead: The dead letters.
        age: For how many seconds the oldest ready job has been waiting, or 0.
    """

    ready: int
    delayed: int
    running: int
    dead: int
    age: float


async def count(kv: KeyClient, layout: Layout) -> int:
    return sum((await _count_by_state(kv, layout, []))[:3])


async def stats(kv: KeyClient, layout: Layout) -> QueueStats:
    """Each priority has its own oldest job, and its own delayed jobs that are due."""
    heads, start, end = [], layout.lists, end_of(layout.lists)
    while pairs := (await kv.txn(then=[keys_of(start, end, limit=1)])).found(0):
        heads.append(head := layout.entry_at(pairs[0].key))
        start = end_of(layout.lists + head.list + head.place[:2])
    return await _count_by_state(kv, layout, [each for each in heads if state_of(each) == "ready"])


async def _count_by_state(kv: KeyClient, layout: Layout, heads: list[Entry]) -> QueueStats:
    """`heads` has the first ready job of each list and priority."""
    now, later, probes = seams.clock.time_ns(), layout.lists + LATER, migration.counting(layout)
    counted = layout.ended, layout.lists, later, layout.next, layout.dead.lists
    due = [later + head.place[:2] for head in heads if head.list == LATER]
    reads = [*probes, keys_of(layout.claimed), *map(count_of, counted)]
    reads += (count_of(prefix, b"%b%016x" % (prefix, now + 1)) for prefix in due)
    pages = list(pages_in((await kv.txn(then=nested(reads))).responses))
    claimed, *others = pages[len(probes) :]
    ended, listed, delayed, successors, dead, *overdue = (page.count for page in others)
    delayed -= sum(overdue)
    running = sum(layout.owner_and_size(pair.key)[1] for pair in claimed.kvs) - ended
    old, old_time = await migration.counts(kv, layout, pages[: len(probes)])
    oldest = min([old_time or now, *(head.time for head in heads)])
    return QueueStats(
        ready=listed - delayed + old[0],
        delayed=delayed + successors + old[1],
        running=running + old[2],
        dead=dead + old[3],
        age=max(0, now - oldest) / 1e9,
    )


async def list_jobs(
    kv: KeyClient, layout: Layout, state: JobState | None
) -> AsyncIterator[JobInfo]:
    if state in (None, "running"):
        async for page in scan(kv, layout.claimed):
            for key in (pair.key for pair in page if layout.owner_and_size(pair.key)[1]):
                for held in (await recovery.read_run(kv, layout, key))[0]:
                    yield await describe_running(kv, layout, held)
    if state != "dead":
        async for old in migration.read(kv, layout):
            for info in old.infos():
                if state in (None, info.state):
                    yield info
    if state in (None, "ready", "delayed"):
        async for info in _list_waiting(kv, layout, state):
            yield info
    if state in (None, "dead"):
        async for info in list_jobs(kv, layout.dead, "ready"):
            yield info._replace(state="dead")
        async for info in list_jobs(kv, layout.dead, "delayed"):
            yield info._replace(state="dead")


async def list_ended(kv: KeyClient, layout: Layout) -> AsyncIterator[JobInfo]:
    async for page in scan(kv, layout.result, keys_only=False):
        for pair in page:
            job_id = pair.key[len(layout.result) :].decode("utf-8", "surrogateescape")
            yield unpack(pair.value, JobInfo)._replace(id=job_id)


async def _list_waiting(
    kv: KeyClient, layout: Layout, state: JobState | None
) -> AsyncIterator[JobInfo]:
    for kind in [LATER] if state == "delayed" else [LOST, READY, LATER]:
        async for page in scan(kv, layout.lists + kind):
            entries = (layout.entry_at(pair.key) for pair in page)
            wanted = [each for each in entries if state in (None, state_of(each))]
            async for job in load(kv, layout, wanted):
                yield job.info(state or state_of(job.entry))
    if state != "ready":
        async for page in scan(kv, layout.next, keys_only=False):
            async for job in load(kv, layout, [transactions.decode_entry(e.value) for e in page]):
                yield job.info("delayed")


async def load(kv: KeyClient, layout: Layout, entries: Sequence[Entry]) -> AsyncIterator[Stored]:
    """Leave out the jobs that have been deleted meanwhile."""
    while batch := transactions.fitting(entries):
        entries = entries[len(batch) :]
        found = await kv.txn(then=nested(transactions.loading(layout, batch)))
        for job in transactions.loaded(batch, pages_in(found.responses)):
            if job is not None:
                yield job


async def describe_running(kv: KeyClient, layout: Layout, held: Held) -> JobInfo:
    attempt = held.run.attempt
    is_alive = await kv.get(layout.live + layout.owner_and_size(held.run.key)[0])
    return held.job.running(attempt, attempt.worker if is_alive else "")
