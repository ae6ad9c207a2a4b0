"""Defragments this member's database automatically, returning free pages to the file system.

Compaction frees pages but does not shrink the file. Defragmentation does not block clients, but it
loads the disk, so a member waits until it has been quiet for 30 seconds.

An operator who has disabled auto-compaction also defragments by hand, as in etcd.
"""

from __future__ import annotations

import asyncio
import logging

from esker.node.config.settings import NodeConfig
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.replication.consensus import Consensus
from esker.node.runtime.feature import Feature
from esker.protocol.errors import ApplyError

log = logging.getLogger("esker.space")

CHECK_SECONDS = 5.0
FREE_BYTES_MIN = 16 << 20
FREE_SHARE = 0.5
"""Defragment when at least this share of the file, and at least FREE_BYTES_MIN, is free."""
QUIET_CHECKS = 6
QUIET_ENTRIES = 50
"""A member is quiet after QUIET_CHECKS consecutive intervals with fewer entries than this."""


class AutoDefrag(Feature):
    """The periodic space check.

    - `_enabled`: whether to defragment automatically.
    - `_quiet`: the number of consecutive quiet checks.
    - `_applied`: the applied index at the last check.
    """

    def __init__(
        self, config: NodeConfig, consensus: Consensus, database: MaintenanceOperations
    ) -> None:
        self._consensus = consensus
        self._database = database
        self._enabled = config.auto_compacts
        self._quiet = 0
        self._applied = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            await self.check()

    async def check(self) -> None:
        applied, self._applied = self._applied, self._consensus.applied_index
        self._quiet = self._quiet + 1 if self._applied - applied < QUIET_ENTRIES else 0
        if self._enabled and self._quiet >= QUIET_CHECKS and self._is_sparse():
            self._quiet = 0
            try:
                await self._database.defragment()
            except ApplyError as error:
                log.warning("automatic defragmentation failed", extra={"error": repr(error)})

    def _is_sparse(self) -> bool:
        size = self._database.size()
        free = size.size - size.in_use
        return free >= FREE_BYTES_MIN and free >= FREE_SHARE * size.size
