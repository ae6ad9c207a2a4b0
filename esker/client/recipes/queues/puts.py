"""Adds jobs. One with an ID of the caller's choice either waits, or follows the one that runs."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timedelta
from typing import NamedTuple

from esker.client import op
from esker.client.errors import Compacted, OutcomeUnknown, RequestTooLarge
from esker.client.keys import KeyClient
from esker.client.op import Data, Operation, to_bytes
from esker.client.recipes.batches import Entry, settle, waiting_in
from esker.client.recipes.queues import runs
from esker.client.recipes.queues.layout import (
    JOB_BYTES_MAX,
    PRIORITY_MAX,
    RUNNING,
    WAITING,
    Layout,
    Stored,
)
from esker.client.runtime import seams
from esker.protocol import status
from esker.protocol.messages import PutRequest, TxnRequest, TxnResponse

_BATCH_JOBS = 64
_BATCH_BYTES = JOB_BYTES_MAX // 4
_DUE_MAX = (1 << 63) - 1


class NewJob(NamedTuple):
    """`due` is 0 if it is ready now."""

    layout: Layout
    job: Stored
    due: int
    is_named: bool

    @classmethod
    def of(
        cls,
        layout: Layout,
        value: Data,
        job_id: str | None,
        *,
        priority: int,
        delay: float | timedelta,
        at: datetime | None,
    ) -> NewJob:
        if not (job_id is None or (job_id and isinstance(job_id, str))):
            raise ValueError(f"a job's `id` must be a string that is not empty, not {job_id!r}")
        if not (isinstance(priority, int) and abs(priority) <= PRIORITY_MAX):
            raise ValueError(
                f"`priority` must be a whole number from -100 to 100, not {priority!r}"
            )
        payload, name = to_bytes(value), to_bytes(job_id or seams.random.randbytes(12).hex())
        if (size := len(payload) + 8 * len(name)) > JOB_BYTES_MAX:
            problem = f"the job is larger than {JOB_BYTES_MAX} bytes ({size}, with its keys)"
            raise RequestTooLarge(problem, status.RESOURCE_EXHAUSTED)
        due, is_named = _due(delay, at) if delay or at else 0, job_id is not None
        job = Stored.new(name, payload, priority=priority, is_named=is_named, due=due)
        return cls(layout, job, due, is_named)

    @property
    def put(self) -> PutRequest:
        layout = self.layout
        return layout.put_later(self.job, self.due) if self.due else layout.put_ready(self.job)

    def ways(self) -> tuple[TxnRequest, TxnRequest]:
        """Return how it is added if its ID is free, and how if a job with that ID runs."""
        marker, then = self.layout.marker + self.job.id, self.layout.then + self.job.id
        return (
            op.txn(when=[op.missing(marker)], then=[self.put, op.put(marker, WAITING)]),
            op.txn(
                when=[op.value(marker) == RUNNING, op.missing(then)],
                then=[op.put(then, runs.successor_value(self.job, self.due))],
            ),
        )


def _due(delay: float | timedelta, at: datetime | None) -> int:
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


def either(first: TxnRequest, second: TxnRequest) -> TxnRequest:
    return TxnRequest(first.compare, first.success, op.txn(then=[second]).success)


class Put(NamedTuple):
    """`key` is written if it adds the job."""

    operation: Operation
    key: bytes
    size: int


class Puts:
    """Writes the batches of new jobs for one queue.

    An entry's result is whether its job was added, or None if the other way should be tried.
    """

    def __init__(self, kv: KeyClient, name: bytes) -> None:
        self._kv = kv

    def weight(self, item: Put) -> float:
        return 1 / _BATCH_JOBS + item.size / _BATCH_BYTES

    async def send(self, batch: list[Entry[Put]]) -> None:
        entries, fences = waiting_in(batch)
        if not entries:
            return
        kv = self._kv.fenced_by(*fences) if fences else self._kv
        result = await kv.txn_once(then=[entry.item.operation for entry in entries])
        for position, entry in enumerate(entries):
            if isinstance(entry.item.operation, PutRequest):
                settle(entry, True)
            elif result.responses:
                settle(entry, _outcome(result.responses[position]))
            else:
                settle(entry, await self._was_written(entry.item.key, result.revision) or None)

    async def _was_written(self, key: bytes, revision: int) -> bool | OutcomeUnknown:
        """Find out what a transaction has done whose response was lost."""
        with suppress(Compacted):
            pair = await self._kv.with_options(retry_timeout=None).get(key, revision=revision)
            return pair is not None and pair.mod_revision == revision
        return OutcomeUnknown("the put's response was lost, and its revision has been compacted")


def _outcome(response: object) -> bool | None:
    assert isinstance(response, TxnResponse)
    if response.succeeded:
        return True
    other = response.responses[0]
    assert isinstance(other, TxnResponse)
    return None if other.succeeded else False
