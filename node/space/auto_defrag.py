"""Defragments the members' databases automatically, returning free pages to the file system.

Compaction frees pages but does not shrink the file. Defragmentation loads the disk, so the leader
visits one member at a time, and a quorum always writes at full speed. It copies no more than it
frees, so even a busy cluster spends less on it than on the writes.

Writes wait in memory during the copy, and would block clients if they did not fit. Under such a
load the file is left as it is, and its free pages are reused.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass

from esker.mvcc.backend import BackendSize
from esker.mvcc.lmdb.backend import OVERLAY_BYTES_MAX
from esker.node.apply.members import Members
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.membership.forward import MemberForwarder
from esker.node.net.peer_rpc import PeerMethod
from esker.node.replication.consensus import Consensus
from esker.node.runtime.feature import Feature
from esker.protocol.errors import ApplyError
from esker.protocol.messages import EmptyMessage, StatusResponse

log = logging.getLogger("esker.space")

CHECK_SECONDS = 5.0
FREE_BYTES_MIN = 16 << 20
FREE_SHARE = 0.5
"""Defragment when at least this share of the file, and at least FREE_BYTES_MIN, is free."""
STATUS_SECONDS = 2.0
BYTES_PER_SECOND = 50 << 20
"""How fast a busy member copies."""
BYTES_PER_SECOND_MIN = 10 << 20
"""The next member does not wait for one that copies more slowly, because it may be hanging."""
RETRY_SECONDS = 60.0
"""The pause after a member has failed, usually because its disk has no room for the copy."""


@dataclass(eq=False)
class AutoDefrag(Feature):
    """The leader's periodic check.

    - `_retry_at`: when to try again, for the members that have failed recently.
    - `_applied`: the applied index at the last check. A member that is still before it is skipped,
      because it may be receiving a snapshot, which needs the disk and replaces the file anyway.
    - `_written`, `_checked_at`: the database's count of bytes at the last check, and when that was.
    """

    consensus: Consensus
    members: Members
    database: MaintenanceOperations
    others: MemberForwarder

    def __post_init__(self) -> None:
        self._retry_at: dict[int, float] = {}
        self._applied, self._written = 0, 0
        self._checked_at: float | None = None

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            await self.check()

    async def check(self) -> None:
        now = asyncio.get_running_loop().time
        applied, self._applied = self._applied, self.consensus.applied_index
        seconds = max(CHECK_SECONDS, 0 if self._checked_at is None else now() - self._checked_at)
        rate = (self.database.written - self._written) / seconds
        self._written, self._checked_at = self.database.written, now()
        self._retry_at = {member: at for member, at in self._retry_at.items() if at > now()}
        for member in [each.ID for each in self.members.list() if each.ID not in self._retry_at]:
            if not self.consensus.is_leader:
                return
            size = await self._size_of(member, applied)
            if size is None or size.size - size.in_use < max(
                FREE_BYTES_MIN, FREE_SHARE * size.size
            ):
                continue
            if rate * size.in_use / BYTES_PER_SECOND > OVERLAY_BYTES_MAX:
                continue
            try:
                await self._defragment(member, size.in_use)
            except ApplyError as error:
                self._retry_at[member] = now() + RETRY_SECONDS
                fields = {"member": f"{member:x}", "error": str(error)}
                log.warning("automatic defragmentation failed", extra=fields)

    async def _size_of(self, member: int, applied: int) -> BackendSize | None:
        """Return None if the member is down, or has not reached the index `applied`."""
        if member == self.consensus.member_id:
            return self.database.size()
        try:
            status = await self.others.ask(
                member, PeerMethod.STATUS, StatusResponse, STATUS_SECONDS
            )
        except ApplyError:
            return None
        is_current = status.raftAppliedIndex >= applied
        return BackendSize(status.dbSize, status.dbSizeInUse) if is_current else None

    async def _defragment(self, member: int, data_bytes: int) -> None:
        if member == self.consensus.member_id:
            await self.database.defragment()
        else:
            seconds = RETRY_SECONDS + data_bytes / BYTES_PER_SECOND_MIN
            await self.others.ask(member, PeerMethod.DEFRAGMENT, EmptyMessage, seconds)
