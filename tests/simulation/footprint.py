"""Checks the formulas of docs/limits.md for a member's memory and disk, at a small scale.

The limits that make up their constants are scaled down with the log's, so that a run of a few
seconds reaches them. The sizes are measured here, without the member's own accounting.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from esker.mvcc.lmdb import backend, readers
from esker.node.member.build import Builder
from esker.protocol.messages import PutRequest
from esker.raft.driver.checkpoints import ENTRY_OBJECT_BYTES
from esker.raft.driver.config import LOG_BYTES_MAX, DriverConfig
from tests.simulation.history import Violation
from tests.simulation.sim_cluster import RESERVE_BYTES, SimCluster, SimMember
from tests.simulation.workload import KvClient

_PERIOD_SECONDS = 0.1
_BURST_BYTES = 8 << 10
"""What may arrive between two checks of a limit: a tick's entries, or one message or commit. This
does not scale, because the workload does not.
"""


class Ballast(KvClient):
    """Overwrites a key and compacts it, so that much is written and little is kept."""

    async def run(self) -> None:
        while self.running:
            member = self.pick()
            for _ in range(5):
                self._learn(await self._put(member))
                await self.random_sleep(0.02)
            await self.compact(member, physical=False)

    def _a_put(self, key: bytes) -> PutRequest:
        return PutRequest(key, self._unique() + bytes(1000))


class Footprint:
    """`_data_bytes` is the most that any member's database has had in use."""

    def __init__(self, cluster: SimCluster, log_bytes: int, segment_bytes: int) -> None:
        self._cluster = cluster
        self._log_bytes = log_bytes
        self._segment_bytes = segment_bytes
        self._configs: list[DriverConfig] = []
        self._data_bytes = 0

    @contextmanager
    def scaled(self) -> Iterator[None]:
        """Scale the limits of the members that start in this block."""
        real = Builder._driver_config

        def driver_config(*arguments: Any) -> DriverConfig:
            config, limit = real(*arguments), self._log_bytes
            core = replace(
                config.core,
                max_inflight_bytes=limit // 8,
                max_message_bytes=min(limit // 8, config.core.max_message_bytes),
                max_apply_bytes=min(limit // 8, config.core.max_apply_bytes),
            )
            config = replace(config, core=core, log_bytes_max=limit, catch_up_bytes=limit // 2)
            self._configs.append(config)
            return config

        with (
            patch.object(Builder, "_driver_config", driver_config),
            patch.object(backend, "OVERLAY_BYTES_MAX", self._log_bytes // 4),
            patch.object(readers, "SPARE_BYTES_MIN", self._log_bytes // 4),
        ):
            yield

    def lift(self) -> None:
        """End the scaling. Otherwise the clients could outrun every snapshot."""
        self._log_bytes = limit = LOG_BYTES_MAX
        backend.OVERLAY_BYTES_MAX = readers.SPARE_BYTES_MIN = limit // 4
        for config in self._configs:
            object.__setattr__(config, "log_bytes_max", limit)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_PERIOD_SECONDS)
            for member in self._cluster.living():
                self._check_memory(member)
                self._check_disk(member)

    def _check_memory(self, member: SimMember) -> None:
        parts, limit = member.parts, self._log_bytes
        entries = parts.driver._node.raft.log.storage._entries
        log = sum(len(entry.data) + ENTRY_OBJECT_BYTES for entry in entries)
        _check(member, "memory for the log", log, limit + _BURST_BYTES)
        rows = parts.replica.backend.pending_bytes()
        _check(member, "memory for rows", rows, limit // 4 + self._data_bytes + _BURST_BYTES)
        budget = parts.budget
        _check(member, "memory for clients", budget.data + budget.overhead, budget.limit)

    def _check_disk(self, member: SimMember) -> None:
        database: Any = member.parts.replica.backend
        self._data_bytes = data = max(self._data_bytes, database.size().in_use)
        limit = self._log_bytes
        wal = sum(_sizes(member, "wal"))
        segments = 5 * self._segment_bytes + RESERVE_BYTES
        _check(member, "disk for the WAL", wal, limit + segments + _BURST_BYTES)
        files = [*database.file_sizes(), *_sizes(member, "snap")]
        _check(member, "database files", len(files), 2)
        _check(member, "disk for a database", max(files), 2 * data + limit // 4 + _BURST_BYTES)


def _sizes(member: SimMember, folder: str) -> list[int]:
    disk, path = member.disk, f"/{member.name}/member/{folder}"
    paths = disk.files_below(path) if disk.exists(path) else []
    return [disk.size(each) for each in paths]


def _check(member: SimMember, what: str, used: int, limit: int) -> None:
    if used > limit:
        raise Violation(f"footprint: {member.name} has {used} of {what}, and may have {limit}")
