"""Looks at a queue without taking its jobs, and retries or removes one by its ID."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Literal, NamedTuple, get_args

from esker.client import op
from esker.client.keys import KeyClient
from esker.client.op import Operation, to_bytes
from esker.client.recipes.queues import runs
from esker.client.recipes.queues.layout import (
    WAITING,
    Layout,
    Record,
    Stored,
    count_of,
    end_of,
    keys_of,
)
from esker.client.recipes.queues.runs import Run
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue
from esker.protocol.messages import RangeResponse

JobState = Literal["ready", "delayed", "running", "dead"]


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


class JobInfo(NamedTuple):
    """A job, from `Queue.list`.

    Attributes:
        id: Its ID.
        state: One of those in `QueueStats`.
        value: Its payload.
        priority: Its priority.
        time: When a delayed job is due, when a dead letter was given up, or else when it was put.
        attempts: How many have failed.
        error: Why the last one has.
        worker: The host and process ID of a running job's worker, unless that has died.
    """

    id: str
    state: JobState
    value: bytes
    priority: int
    time: datetime
    attempts: int
    error: str
    worker: str = ""


def _info(job: Stored, state: JobState, *, due: int = 0, worker: bytes = b"") -> JobInfo:
    record, time = job.record, datetime.fromtimestamp((due or job.time) / 1e9, UTC)
    return JobInfo(
        job.id.decode("utf-8", "surrogateescape"),
        state,
        record.value,
        job.priority,
        time,
        record.attempts + record.attempts_made,
        record.error,
        worker.decode(errors="replace"),
    )


def _stored_in(layout: Layout, pair: KeyValue) -> Stored:
    if pair.key.startswith(layout.ready):
        return Stored(pair.key[len(layout.ready) :], pair.value)
    if pair.key.startswith(layout.later):
        return Stored(layout.parse_later(pair.key)[1], pair.value)
    return Stored.of_old_release(pair.key[len(layout.old_job) :], pair.value)


async def counts(kv: KeyClient, layout: Layout) -> tuple[int, int, int, int]:
    """Return those of `QueueStats`, at one revision."""
    now, dead = layout.later_at(seams.clock.time_ns()), layout.dead
    counted = (
        *(count_of(layout.ready), count_of(layout.old_job), count_of(layout.later, now)),
        *(count_of(now, end_of(layout.later)), count_of(layout.then)),
        *(count_of(dead.ready), count_of(dead.old_job), count_of(dead.later)),
    )
    found = await kv.txn(then=[keys_of(layout.run), op.get(layout.settled, prefix=True), *counted])
    sizes = [each.count for each in found.responses[2:] if isinstance(each, RangeResponse)]
    claimed = sum(runs.owner_and_size(layout, pair.key)[1] for pair in found.found(0))
    running = claimed - sum(len(runs.positions_in(pair)) for pair in found.found(1))
    return sum(sizes[:3]), sum(sizes[3:5]), running, sum(sizes[5:])


async def stats(kv: KeyClient, layout: Layout) -> QueueStats:
    now = seams.clock.time_ns()
    others = keys_of(layout.old_job, limit=1), keys_of(layout.later, layout.later_at(now), limit=1)
    found = await kv.txn(then=others)
    times = [_stored_in(layout, pair).time for pair in found.found(0)]
    times += [layout.parse_later(pair.key)[0] or now for pair in found.found(1)]
    start = layout.ready
    while heads := (await kv.txn(then=[keys_of(start, end_of(layout.ready), limit=1)])).found(0):
        head = _stored_in(layout, heads[0])
        times.append(head.time)
        start = end_of(layout.ready + head.place[:2])  # Each priority has its own oldest job.
    return QueueStats(*await counts(kv, layout), max(0, now - min(times, default=now)) / 1e9)


async def list_jobs(
    kv: KeyClient, layout: Layout, state: JobState | None
) -> AsyncIterator[JobInfo]:
    now = layout.later_at(seams.clock.time_ns())
    if state in (None, "running"):
        async for info in _running(kv, layout):
            yield info
    for wanted, owner, start, end in (
        ("ready", layout, layout.old_job, end_of(layout.old_job)),
        ("ready", layout, layout.ready, end_of(layout.ready)),
        ("ready", layout, layout.later, now),
        ("delayed", layout, now, end_of(layout.later)),
        *(("dead", layout.dead, each, end_of(each)) for each in _waiting_prefixes(layout.dead)),
    ):
        if state in (None, wanted):
            async for pair in kv.range(start, end):
                due = owner.parse_later(pair.key)[0] if wanted == "delayed" else 0
                yield _info(_stored_in(owner, pair), wanted, due=due)  # type: ignore[arg-type]
    if state in (None, "delayed"):
        async for pair in kv.range(layout.then, prefix=True):
            yield _info(runs.read_successor(pair.value)[0], "delayed")


def check_state(state: object) -> None:
    if state not in (None, *get_args(JobState)):
        raise ValueError(f"`state` must be one of {', '.join(get_args(JobState))}, not {state!r}")


async def _running(kv: KeyClient, layout: Layout) -> AsyncIterator[JobInfo]:
    found = await kv.txn(then=[op.get(each, prefix=True) for each in (layout.live, layout.settled)])
    others = {pair.key: pair for pair in (*found.found(0), *found.found(1))}
    async for pair in kv.range(layout.run, prefix=True, revision=found.revision):
        run = Run.read(layout, pair, others.get(layout.settled + pair.key[len(layout.run) :]))
        live = others.get(layout.live + runs.owner_and_size(layout, pair.key)[0])
        for position in run.unsettled():
            yield _info(run.jobs[position], "running", worker=live.value if live else b"")


def _waiting_prefixes(layout: Layout) -> tuple[bytes, ...]:
    """In the order in which a job passes through them, so that a search does not miss it."""
    return layout.old_job, layout.later, layout.ready


async def _find(kv: KeyClient, layout: Layout, job_id: bytes) -> AsyncIterator[KeyValue]:
    """Yield the waiting jobs with an ID. This reads all keys, since most IDs have no index."""
    for prefix in _waiting_prefixes(layout):
        async for pair in kv.range(prefix, prefix=True, keys_only=True):
            if _stored_in(layout, pair).id == job_id and (whole := await kv.get(pair.key)):
                yield whole


def _deleting(layout: Layout, pair: KeyValue) -> list[Operation]:
    if not pair.key.startswith(layout.old_job):
        return [op.delete(pair.key)]
    return [op.delete(pair.key), op.delete(layout.old_attempts + pair.key[len(layout.old_job) :])]


async def remove(kv: KeyClient, layout: Layout, job_id: str) -> bool:
    name, is_removed = to_bytes(job_id), False
    for owner in (layout, layout.dead):
        async for pair in _find(kv, owner, name):
            operations = _deleting(owner, pair)
            if _stored_in(owner, pair).record.is_named:
                operations += [op.delete(owner.marker + name), op.delete(owner.then + name)]
            is_unchanged = op.mod_revision(pair.key) == pair.mod_revision
            is_removed |= (await kv.txn_once(when=[is_unchanged], then=operations)).succeeded
    successor = layout.then + name
    found = await kv.txn_once(when=[op.exists(successor)], then=[op.delete(successor)])
    return is_removed or found.succeeded


async def retry(kv: KeyClient, layout: Layout, job_id: str) -> bool:
    name = to_bytes(job_id)
    async for pair in kv.range(layout.later, prefix=True, keys_only=True):
        if _stored_in(layout, pair).id == name and (whole := await kv.get(pair.key)):
            job = _stored_in(layout, whole)
            job = job.with_record(job.record, time=min(job.time, seams.clock.time_ns()))
            is_unchanged = op.mod_revision(pair.key) == whole.mod_revision
            moving: list[Operation] = [layout.put_ready(job), op.delete(pair.key)]
            return (await kv.txn_once(when=[is_unchanged], then=moving)).succeeded
    async for pair in _find(kv, layout.dead, name):
        return await revive(kv, layout, pair)
    return False


async def revive(kv: KeyClient, layout: Layout, pair: KeyValue) -> bool:
    """Give a dead letter new attempts, unless another job has its ID by now."""
    letter = _stored_in(layout.dead, pair)
    job = letter.with_record(Record(letter.record.value, is_named=True), time=seams.clock.time_ns())
    marker = layout.marker + job.id
    result = await kv.txn_once(
        when=[op.mod_revision(pair.key) == pair.mod_revision, op.missing(marker)],
        then=[layout.put_ready(job), op.put(marker, WAITING), *_deleting(layout.dead, pair)],
    )
    return result.succeeded


async def retry_dead(kv: KeyClient, layout: Layout) -> int:
    revived = 0
    for prefix in _waiting_prefixes(layout.dead):
        async for pair in kv.range(prefix, prefix=True):
            revived += await revive(kv, layout, pair)
    return revived


async def remove_dead(kv: KeyClient, layout: Layout) -> int:
    prefixes = (*_waiting_prefixes(layout.dead), layout.dead.old_attempts, layout.dead.marker)
    found = await kv.txn(then=[op.delete(prefix, prefix=True) for prefix in prefixes])
    return sum(getattr(each, "deleted", 0) for each in found.responses[:3])
