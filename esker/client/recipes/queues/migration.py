"""The jobs that earlier releases have stored. A consumer converts them before it claims any job.

Looking at a queue only reads them, so a newer `eskerctl` takes no job away from an older program.
Their values have the payload. These are the keys of release 0.4:

    ready:PLACE, later:DUE:PLACE   a waiting job. PLACE is as today, but with a letter for the form
                                   of the value, and the job's ID for a name
    run:OWNER:N:SIZE               a list of claimed jobs
    settled:OWNER:N:SIZE           the positions of those that have ended
    stop:OWNER:N:SIZE:...          fences. The one that ends in `go` says that a suspect has started
    then:ID                        the successor of a running job

Release 0.3 had `job:TIME:ID`, with a `lock:` and an `attempts:` key of the same name. The `id:` and
`live:` keys have not changed, except that the `id:` key of a running job had the value `running`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from esker.client import op
from esker.client.keys import KeyClient
from esker.client.op import Operation
from esker.client.recipes.queues import outcomes, transactions
from esker.client.recipes.queues.layout import (
    LATER,
    LOST,
    PRIORITY_MAX,
    READY,
    Entry,
    Layout,
    ascending_time,
    keys_of,
    name_of,
)
from esker.client.recipes.queues.records import AttemptInfo, JobInfo, Payload, Record, Stored
from esker.client.recipes.queues.scans import scan
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue
from esker.protocol.messages import RangeRequest, RangeResponse

_KINDS = b"/job:", b"/ready:", b"/later:", b"/run:", b"/then:"
"""A successor comes last, because it has to find its predecessor."""
_BATCH_BYTES = 256 << 10
_UNKNOWN = AttemptInfo("", None)

_OldJob = tuple[bytes, bytes]
"""A place and a value."""


class _OldRecord(msgspec.Struct):
    """With `has_ended`, nothing was left to do but to pass the job's ID on."""

    value: bytes
    is_named: bool = False
    attempts: int = 0
    crashes: int = 0
    error: str = ""
    attempts_made: int = 0
    has_ended: bool = False


class Old(NamedTuple):
    """An old key, and its jobs in today's form.

    - `cleanup`: deletes the keys that belong to it.
    - `is_in_use`: a worker of that release still has it, or its predecessor.
    - `lost`: for a run, what becomes of its jobs once their worker is gone.
    """

    pair: KeyValue
    jobs: Sequence[Stored]
    cleanup: Sequence[Operation] = ()
    is_in_use: bool = False
    is_successor: bool = False
    worker: str = ""
    lost: Sequence[Stored] = ()

    def infos(self) -> list[JobInfo]:
        if self.lost:
            return [job.running(_UNKNOWN, self.worker) for job in self.jobs]
        return [
            job.info("delayed" if self.is_successor else outcomes.state_of(job.entry))
            for job in self.jobs
        ]


# -- counting


def counting(layout: Layout) -> list[RangeRequest]:
    """Return reads that find nothing unless the queue or its dead letters have old keys."""
    return [keys_of(each.name + kind, limit=1) for each in (layout, layout.dead) for kind in _KINDS]


async def counts(
    kv: KeyClient, layout: Layout, pages: Sequence[RangeResponse]
) -> tuple[tuple[int, int, int, int], int | None]:
    """Take the responses to `counting`. Return the counts of `QueueStats`, and when the job at the
    head of the queue was put.
    """
    if not any(page.count for page in pages):
        return (0, 0, 0, 0), None
    name, (job, ready, later, _, then, *dead) = layout.name, pages
    due = keys_of(name + b"/later:", b"%b/later:%016x" % (name, seams.clock.time_ns()), limit=1)
    reads = [due, keys_of(name + b"/run:"), op.get(name + b"/settled:", prefix=True)]
    overdue, runs, settled = transactions.pages_in((await kv.txn(then=reads)).responses)
    running = sum(int(pair.key.rpartition(b":")[2]) for pair in runs.kvs)
    running -= sum(len(msgspec.msgpack.decode(pair.value)) for pair in settled.kvs)
    times = [int(pair.key[len(name) + len(b"/job:") :][:16], 16) for pair in job.kvs]
    times += [int(pair.key[len(name) + len(b"/ready:") :][2:18], 16) for pair in ready.kvs]
    waiting = job.count + ready.count + overdue.count, later.count - overdue.count + then.count
    return (*waiting, running, sum(page.count for page in dead[:3])), min(times, default=None)


# -- reading


async def read(kv: KeyClient, layout: Layout) -> AsyncIterator[Old]:
    for kind in _KINDS:
        async for page in scan(kv, layout.name + kind, keys_only=False):
            for pair in page:
                yield await _read_key(kv, layout, kind, pair)


async def get(kv: KeyClient, layout: Layout, job_id: str) -> JobInfo | None:
    """Most old jobs have no key that starts with their ID, so this reads them all."""
    for each in (layout, layout.dead):
        async for old in read(kv, each):
            for info in old.infos():
                if info.id == job_id:
                    return info if each is layout else info._replace(state="dead")
    return None


async def _read_key(kv: KeyClient, layout: Layout, kind: bytes, pair: KeyValue) -> Old:
    name, rest = layout.name, pair.key[len(layout.name) + len(kind) :]
    if kind == b"/ready:":
        return _waiting(layout, pair, (rest, pair.value))
    if kind == b"/later:":
        return _waiting(layout, pair, (rest[17:], pair.value), int(rest[:16], 16))
    if kind == b"/run:":
        return await _read_run(kv, layout, pair, rest)
    if kind == b"/then:":
        job, due = msgspec.msgpack.decode(pair.value, type=tuple[_OldJob, int])
        marker = await kv.get(layout.waiting + rest)
        is_in_use = marker is not None and marker.value == b"running"
        return _waiting(layout, pair, job, due)._replace(is_in_use=is_in_use, is_successor=True)
    attempts_key = name + b"/attempts:" + rest
    found = await kv.txn(then=[op.get(attempts_key), op.get(name + b"/lock:" + rest)])
    record = _OldRecord(pair.value, True, attempts=sum(each.version for each in found.found(0)))
    place = b"%02x%br%b" % (PRIORITY_MAX, rest[:16], rest[16:])
    old = _waiting(layout, pair, (place, msgspec.msgpack.encode(record)))
    return old._replace(cleanup=[op.delete(attempts_key)], is_in_use=bool(found.found(1)))


def _waiting(layout: Layout, pair: KeyValue, old: _OldJob, due: int = 0) -> Old:
    if job := _converted(layout, old, due):
        return Old(pair, [job])
    return Old(pair, [], cleanup=[op.delete(layout.waiting + old[0][20:])])


async def _read_run(kv: KeyClient, layout: Layout, pair: KeyValue, run: bytes) -> Old:
    settled_key, stops = layout.name + b"/settled:" + run, layout.name + b"/stop:" + run + b":"
    keys = settled_key, stops + b"go", layout.live + run.partition(b":")[0]
    found = await kv.txn(then=[op.get(key) for key in keys])
    settled, has_started, live = map(found.found, range(len(keys)))
    ended = msgspec.msgpack.decode(settled[0].value) if settled else []
    jobs, lost = [], []
    cleanup = [op.delete(settled_key), op.delete(stops, prefix=True)]
    for position, old in enumerate(msgspec.msgpack.decode(pair.value, type=list[_OldJob])):
        if position in ended:
            continue
        if (job := _converted(layout, old)) is None:
            cleanup.append(op.delete(layout.waiting + old[0][20:]))
            continue
        jobs.append(job)
        if has_started or not job.record.crashes:
            move = outcomes.lost(job, _UNKNOWN, is_isolated=False)
            job = Stored(move.entry, job.payload, move.record or job.record)
        lost.append(job)
    worker = live[0].value.decode(errors="replace") if live else ""
    return Old(pair, jobs, cleanup, is_in_use=bool(live), worker=worker, lost=lost)


def _converted(layout: Layout, old: _OldJob, due: int = 0) -> Stored | None:
    place, data = old
    form, time = place[18:19], int(place[2:18], 16)
    past = _OldRecord(data, is_named=form == b"n")
    if form == b"r":
        past = msgspec.msgpack.decode(data, type=_OldRecord)
    if past.has_ended:
        return None
    failures = past.attempts + past.attempts_made
    history = [_UNKNOWN] * (min(failures, outcomes.HISTORY_MAX) - 1)
    history += [_UNKNOWN._replace(error=past.error)] if failures else []
    record = Record(b"", past.attempts, past.crashes, tuple(history), past.attempts_made)
    if layout.name.endswith(b"/dead") and not past.attempts:
        # Its age counts from now, so that no limit on that deletes it early.
        record, time = replace(record, buried_at=time), ascending_time()
    entry = Entry.of(
        LOST if past.crashes else LATER if due else READY,
        name_of(place[20:], place[2:18], len(past.value)),
        priority=PRIORITY_MAX - int(place[:2], 16),
        time=due or time,
        is_named=past.is_named,
        has_record=True,
    )
    return Stored(entry, Payload(past.value), record)


# -- converting


async def migrate(kv: KeyClient, layout: Layout, job_id: str | None = None) -> None:
    """Convert the jobs of a queue and its dead letters, or only those with an ID."""
    for each in (layout, layout.dead):
        batch: list[Old] = []
        size = 0
        async for old in read(kv, each):
            if old.is_in_use or (job_id and all(info.id != job_id for info in old.infos())):
                continue
            size += len(old.pair.value)
            # Conditions do not see earlier writes of their transaction.
            if len(batch) == transactions.JOBS_MAX or size > _BATCH_BYTES or old.is_successor:
                await _convert(kv, each, batch)
                batch, size = [], len(old.pair.value)
            batch.append(old)
            if old.lost:  # The successors of its jobs are in use until it has been converted.
                await _convert(kv, each, batch)
                batch, size = [], 0
        await _convert(kv, each, batch)


async def _convert(kv: KeyClient, layout: Layout, batch: Iterable[Old]) -> None:
    if operations := [_converting(layout, old) for old in batch]:
        await kv.txn(then=operations, idempotent=True)


def _converting(layout: Layout, old: Old) -> Operation:
    """It does nothing if another consumer was faster."""
    operations: list[Operation] = [op.delete(old.pair.key), *old.cleanup]
    for job in old.lost or old.jobs:
        operations.append(transactions.putting_record(layout, job.entry, job.record))
        operations.append(transactions.putting_payload(layout, job))
        if old.is_successor:
            operations.append(_placing_successor(layout, job.entry))
        elif job.entry.is_named:
            operations.append(_placing_named(layout, job.entry))
        else:
            operations += transactions.listing(layout, job.entry)
    is_unchanged = op.mod_revision(old.pair.key) == old.pair.mod_revision
    return op.txn(when=[is_unchanged], then=transactions.nested(operations))


def _placing_named(layout: Layout, entry: Entry) -> Operation:
    """An old producer cannot see that a job with this ID is running."""
    return op.txn(
        when=[op.exists(layout.running + entry.id), op.missing(layout.next + entry.id)],
        then=[op.delete(layout.waiting + entry.id), transactions.following(layout, entry)],
        otherwise=transactions.listing(layout, entry),
    )


def _placing_successor(layout: Layout, entry: Entry) -> Operation:
    """Its predecessor may have ended by now, or have got another successor."""
    listing = transactions.listing(layout, entry)
    following = op.txn(
        when=[op.missing(layout.next + entry.id)],
        then=[transactions.following(layout, entry)],
        otherwise=listing,
    )
    is_free = [op.missing(layout.waiting + entry.id), op.missing(layout.running + entry.id)]
    return op.txn(when=is_free, then=listing, otherwise=[following])
