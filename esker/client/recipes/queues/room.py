"""Refuses new jobs while the database still has room for everything else.

Working off a backlog writes about as much as it holds, until that history is compacted. So a queue
is full when the data, with the queue's share counted twice, reaches `_FULL_SHARE` of the quota.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from math import inf

from esker.client import probes
from esker.client.errors import Error, PermissionDenied, QueueFull, Unimplemented
from esker.client.keys import KeyClient
from esker.client.recipes.queues.layout import Layout, end_of
from esker.client.runtime import seams
from esker.protocol import rpcs, status
from esker.protocol.messages import RangeRequest, RangeResponse

_FULL_SHARE = 0.85
_ROW_BYTES = 150
"""What a job takes in the database, besides its payload and its ID."""
_CHECK_SECONDS = 10.0
_PERIODS_MAX = 500
_PRODUCERS = 64
"""A producer checks again once it has taken this fraction of the room, as others may do too."""
_UNCOMMITTED_BYTES = 64 << 20
"""The size that a member reports may lag by this much."""


class Room:
    """What one client may still put into one queue before it checks again.

    `_periods` has the jobs and bytes that it has put between those checks, the latest first.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._allowance, self._check_at = 0.0, -inf
        self._periods = deque([[0, 0]], _PERIODS_MAX)
        self._etcd_quota: int | None = None

    async def take(self, kv: KeyClient, jobs: int, size: int) -> None:
        """Raises QueueFull."""
        size += jobs * _ROW_BYTES
        if size > self._allowance or seams.clock.monotonic() >= self._check_at:
            self._allowance = 0
            room = await self._measure(kv, size / jobs)
            if room < size:
                raise QueueFull(
                    f"the queue {self._layout.name!r} is full, because the database is close to its"
                    " quota. Let the workers catch up, remove dead letters, or raise the quota",
                    status.RESOURCE_EXHAUSTED,
                )
            self._allowance = room / _PRODUCERS
            self._check_at = seams.clock.monotonic() + _CHECK_SECONDS
            self._periods.appendleft([0, 0])
        self._allowance -= size
        self._periods[0][0] += jobs
        self._periods[0][1] += size

    async def _measure(self, kv: KeyClient, job_bytes: float) -> float:
        used, quota = await self._sizes(kv)
        if not quota:
            return inf
        if (room := _FULL_SHARE * quota / 2 - used) > _UNCOMMITTED_BYTES:
            return room
        layout = self._layout
        prefixes = layout.ready, layout.later, layout.dead.ready
        heads = await kv.txn(then=[RangeRequest(each, end_of(each), 1) for each in prefixes])
        found = [each for each in heads.responses if isinstance(each, RangeResponse)]
        # The queue is taken to hold our latest jobs, and others like them. If that would be more
        # than is in use, which lags, the others must be as large in a sample too.
        others, ours, usual = sum(each.count for each in found), 0.0, job_bytes
        for jobs, size in self._periods:
            if waiting := min(others, jobs):
                others, ours, usual = others - waiting, ours + size * waiting / jobs, size / jobs
        sample = max((len(pair.value) for each in found for pair in each.kvs), default=0)
        likely = ours + others * min(usual, sample + _ROW_BYTES)
        at_most = used + min(_UNCOMMITTED_BYTES, quota / 2)
        own = min(ours + others * usual, max(used, likely), at_most)
        return (_FULL_SHARE * quota - max(used, own) - own) / 2

    async def _sizes(self, kv: KeyClient) -> tuple[int, int]:
        """Return the bytes in use and the quota, which is 0 if it is unknown."""
        if self._etcd_quota is None:
            with suppress(Unimplemented):
                found = await kv.call(rpcs.QUOTA)
                return found.used, found.quota
        try:
            state = await kv.call(rpcs.STATUS)
        except PermissionDenied:
            return 0, 0
        if self._etcd_quota is None:
            self._etcd_quota = state.dbSizeQuota or await asyncio.to_thread(_quota_in_metrics, kv)
        return state.dbSizeInUse or state.dbSize, state.dbSizeQuota or self._etcd_quota


def _quota_in_metrics(kv: KeyClient) -> int:
    """Before 3.6, etcd has it nowhere else."""
    for endpoint in kv.endpoints:
        with suppress(Error):
            return probes.reported_quota(0, probes.read_page(kv.settings, endpoint, "/metrics"))
    return 0
