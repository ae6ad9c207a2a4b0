"""AutoDefrag: returns free pages of this member's database to the disk.

A compaction makes pages free, but the file keeps its size. A defragmentation copies the pages in
use to a new file, and the old file is deleted. Clients can read and write meanwhile, but the copy
makes the disk busy. So each member waits until it has applied few entries for 30 seconds.

This happens only if the automatic compaction has the mode `space`, which is the default. In the
other modes, an operator starts the defragmentation, as in etcd.
"""

from __future__ import annotations

import asyncio
import logging

from esker.node.api.errors import ApplyError
from esker.node.config.settings import NodeConfig
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.replication.consensus import Consensus
from esker.node.space.alarm import SpaceAlarm
from esker.node.space.samples import SpaceSamples

log = logging.getLogger("esker.space")

CHECK_SECONDS = 5.0
FREE_BYTES_MIN = 16 << 20
FREE_SHARE = 0.5
"""A defragmentation begins when this share of the file is free, and at least FREE_BYTES_MIN."""
QUIET_CHECKS = 6
QUIET_ENTRIES = 50
"""A member is quiet when it has applied fewer entries than this between two checks, QUIET_CHECKS
times in a row.
"""


class AutoDefrag:
    """
    - `_defragments`: whether this member defragments its database without being asked.
    - `_quiet`: the number of quiet checks in a row.
    - `_applied`: the applied index at the last check.
    - `samples`: the size of the data in use during the last day.
    """

    def __init__(
        self,
        config: NodeConfig,
        consensus: Consensus,
        alarm: SpaceAlarm,
        database: MaintenanceOperations,
    ) -> None:
        self._consensus = consensus
        self._alarm = alarm
        self._database = database
        self._defragments = config.compaction[0] == "space"
        self._quiet = 0
        self._applied = 0
        self.samples = SpaceSamples()

    async def run(self) -> None:
        """Check the space regularly, until the task is cancelled."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            await self.check()

    async def check(self) -> None:
        """Clear the NOSPACE alarm if there is room again, record the size of the data, and
        defragment the database if this is useful now.
        """
        self._alarm.check()
        self.samples.add(asyncio.get_running_loop().time(), self._database.size().in_use)
        applied, self._applied = self._applied, self._consensus.applied_index
        self._quiet = self._quiet + 1 if self._applied - applied < QUIET_ENTRIES else 0
        if self._defragments and self._quiet >= QUIET_CHECKS and self._is_sparse():
            self._quiet = 0
            await self._defragment()

    def _is_sparse(self) -> bool:
        size = self._database.size()
        free = size.size - size.in_use
        return free >= FREE_BYTES_MIN and free >= FREE_SHARE * size.size

    async def _defragment(self) -> None:
        try:
            await self._database.defragment()
        except ApplyError as error:
            log.warning("free pages were not returned to the disk", extra={"error": repr(error)})
