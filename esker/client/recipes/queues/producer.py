"""Makes new jobs, and adds them in batches."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timedelta

from esker.client.errors import Compacted, OutcomeUnknown, RequestTooLarge
from esker.client.keys import KeyClient
from esker.client.op import Data, to_bytes
from esker.client.recipes import batches
from esker.client.recipes.batches import settle, waiting_in
from esker.client.recipes.expiry import check_ttl
from esker.client.recipes.queues import transactions
from esker.client.recipes.queues.backpressure import Backpressure
from esker.client.recipes.queues.layout import (
    JOB_BYTES_MAX,
    LATER,
    PRIORITY_MAX,
    READY,
    Entry,
    Layout,
    ascending_time,
    name_of,
)
from esker.client.recipes.queues.records import Payload, Stored
from esker.client.recipes.queues.transactions import nested
from esker.client.runtime import seams
from esker.protocol import status

_BATCH_JOBS = 64
_BATCH_BYTES = JOB_BYTES_MAX // 4
_DUE_MAX = (1 << 63) - 1


def new_job(
    layout: Layout,
    value: Data,
    job_id: str | None,
    *,
    priority: int,
    delay: float | timedelta,
    at: datetime | None,
    keep: float | None,
) -> Stored:
    """Check the arguments of `Queue.put`."""
    if not (job_id is None or (job_id and isinstance(job_id, str))):
        raise ValueError(f"a job's `id` must be a string that is not empty, not {job_id!r}")
    if not (isinstance(priority, int) and abs(priority) <= PRIORITY_MAX):
        raise ValueError(f"`priority` must be a whole number from -100 to 100, not {priority!r}")
    if keep is not None:
        check_ttl(keep, "keep")
    payload, now = to_bytes(value), ascending_time()
    due, unique = _due(delay, at) if delay or at else 0, seams.random.getrandbits(48)
    if job_id is None:  # Neighbors in a list are then neighbors among the payloads too.
        name, token = (
            b"%d%02x%016x%012x" % (bool(due), PRIORITY_MAX - priority, due or now, unique),
            b"",
        )
    else:
        name, token = to_bytes(job_id), b"%016x%012x" % (now, unique)
    if (size := len(payload) + 8 * len(name)) > JOB_BYTES_MAX:
        problem = f"the job is larger than {JOB_BYTES_MAX} bytes ({size}, with its keys)"
        raise RequestTooLarge(problem, status.RESOURCE_EXHAUSTED)
    entry = Entry.of(
        LATER if due else READY,
        name_of(name, token, len(payload)),
        priority=priority,
        time=due or now,
        is_named=job_id is not None,
        has_record=False,
    )
    return Stored(entry, Payload(payload, layout.location_of(entry), keep or 0))


def _due(delay: float | timedelta, at: datetime | None) -> int:
    """Return 0 if the time has come."""
    if at is None:
        wait = delay.total_seconds() if isinstance(delay, timedelta) else delay
        seconds = seams.clock.time() + wait
    elif delay:
        raise ValueError("give either `delay` or `at`, not both")
    elif not isinstance(at, datetime) or at.utcoffset() is None:
        raise ValueError(f"`at` must be a datetime with a time zone, not {at!r}")
    else:
        seconds = at.timestamp()
    if not seconds * 1e9 < _DUE_MAX:
        raise ValueError("a job cannot be delayed past the year 2262")
    return int(seconds * 1e9) if seconds > seams.clock.time() else 0


class Producer:
    """Writes the batches of new jobs for one queue. A job's result is whether it was added."""

    def __init__(self, backpressure: Backpressure, kv: KeyClient, name: bytes) -> None:
        self._backpressure, self._kv, self._layout = backpressure, kv, Layout(name)

    def weight(self, item: Stored) -> float:
        return 1 / _BATCH_JOBS + _size_of(item) / _BATCH_BYTES

    async def send(self, batch: list[batches.Entry[Stored]]) -> None:
        layout, size = self._layout, sum(_size_of(each.item) for each in batch)
        await self._backpressure.admit(self._kv, layout, len(batch), size)
        calls, fences = waiting_in(batch)
        if not calls:
            return
        kv = self._kv.fenced_by(*fences) if fences else self._kv
        named = [call for call in calls if call.item.entry.is_named]
        unnamed = [call for call in calls if not call.item.entry.is_named]
        puts = [put for call in unnamed for put in transactions.putting(layout, call.item)]
        result = await kv.txn_once(
            then=[*(transactions.adding(layout, call.item) for call in named), *nested(puts)]
        )
        for call in unnamed:
            settle(call, True)
        for position, call in enumerate(named):
            if result.responses:
                settle(call, getattr(result.responses[position], "succeeded", False))
            else:
                settle(call, await self._was_added(call.item, result.revision))

    async def _was_added(self, job: Stored, revision: int) -> bool | OutcomeUnknown:
        """Find out what a transaction has done whose response was lost."""
        kv = self._kv.with_options(retry_timeout=None)
        with suppress(Compacted):
            return bool(await kv.get(self._layout.payload + job.entry.name, revision=revision))
        return OutcomeUnknown("the put's response was lost, and its revision has been compacted")


def _size_of(job: Stored) -> int:
    return len(job.payload.value) + 2 * len(job.entry.place)
