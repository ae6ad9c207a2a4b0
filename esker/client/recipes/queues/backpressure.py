"""Refuses new jobs while the database still has room for everything else.

Working off a backlog can write as much again as it holds, in results, errors and history. So a
queue is full when the data, with the queue's share counted twice, reaches `_FULL_SHARE` of the
quota.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

from esker.client import probes
from esker.client.errors import Error, PermissionDenied, QueueFull, Unimplemented
from esker.client.keys import KeyClient
from esker.client.recipes.queues.layout import Layout, keys_of, size_in
from esker.client.runtime import seams
from esker.protocol import rpcs, status

_FULL_SHARE = 0.85
_ROWS_BYTES = 300
"""What a job takes in the database, besides its payload and its ID."""
_SAMPLE_JOBS = 256
_CHECK_SECONDS = 10.0
_PRODUCERS = 64
"""A producer checks again once it has used this fraction of the room, as others may do too."""
_UNCOMMITTED_BYTES = 64 << 20
"""The size that a member reports may lag by this much."""
_QUEUES_MAX = 1000


class Backpressure:
    """What one client may still put.

    - `_allowances`: for each queue, the bytes that need no new check, and until when.
    - `_admitted`: the bytes that it has ever allowed.
    """

    def __init__(self) -> None:
        self._allowances: dict[bytes, tuple[float, float]] = {}
        self._admitted = 0
        self._etcd_quota: int | None = None

    async def admit(self, kv: KeyClient, layout: Layout, jobs: int, size: int) -> None:
        """Raises QueueFull."""
        size += jobs * _ROWS_BYTES
        allowance, until = self._allowances.get(layout.name, (0, -inf))
        if size > allowance or seams.clock.monotonic() >= until:
            self._allowances.pop(layout.name, None)
            admitted = self._admitted
            room = await self._measure(kv, layout, size / jobs)
            room -= self._admitted - admitted  # Concurrent callers have all measured the same room.
            if room < size:
                raise QueueFull(
                    f"the queue {layout.name!r} is full, because the database is close to its"
                    " quota. Let the workers catch up, remove dead letters, or raise the quota",
                    status.RESOURCE_EXHAUSTED,
                )
            allowance, until = room / _PRODUCERS, seams.clock.monotonic() + _CHECK_SECONDS
            if len(self._allowances) >= _QUEUES_MAX:
                self._allowances.clear()
        self._allowances[layout.name] = allowance - size, until
        self._admitted += size

    async def _measure(self, kv: KeyClient, layout: Layout, job_bytes: float) -> float:
        used, quota = await self._sizes(kv)
        if not quota:
            return inf
        room_at_worst = _FULL_SHARE * quota / 2 - used
        if room_at_worst > _UNCOMMITTED_BYTES:
            return room_at_worst
        # The member reports its size with a delay, so estimate the queue's from a sample.
        sample = await kv.call(rpcs.RANGE, keys_of(layout.payload, limit=_SAMPLE_JOBS))
        sampled = sum(size_in(pair.key) + len(pair.key) + _ROWS_BYTES for pair in sample.kvs)
        others = sample.count - len(sample.kvs)
        if_like_sample = sampled + others * sampled / _SAMPLE_JOBS
        if_like_new_jobs = sampled + others * job_bytes
        lag = min(_UNCOMMITTED_BYTES, quota / 2)
        own = max(min(if_like_sample, used + lag), min(if_like_new_jobs, used))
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
