"""Raises the NOSPACE alarm when a write does not fit, and clears it as soon as that write would.

The quota counts bytes in use, not free pages. The alarm is replicated: while it is raised, every
member rejects requests that grow the database. Deletes and compactions still work.

Each member clears its own alarm. The leader clears that of a member which is down, by its own free
space; if the member is still full when it returns, it raises the alarm again. An alarm that an
operator has raised stays until an operator clears it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass

from esker.node.apply.alarm import Alarms
from esker.node.apply.requests import CLUSTER
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.node.replication.admission import Admission
from esker.node.replication.consensus import Consensus
from esker.node.replication.quota import Quota
from esker.node.runtime.feature import Feature
from esker.protocol.messages import AlarmAction, AlarmRequest, AlarmType, EmptyMessage
from esker.raft.net.transport import CallFailed, PeerUnavailable

log = logging.getLogger("esker.alarm")

CHECK_SECONDS = 0.5
DOWN_SECONDS = 2.0
"""A member that does not respond within this time counts as down."""
ROOM_SHARE_MIN, ROOM_SHARE_MAX = 0.01, 0.2
"""Bounds on the fraction of the quota that must be free to clear the alarm. Without the first, the
alarm would flap with every write. Without the second, one oversized write would raise it forever.
"""


@dataclass(eq=False)
class SpaceAlarm(Feature):
    """Proposes raising and clearing alarms.

    - `_proposed`: a proposal is in flight.
    - `_needed`: the bytes of the write that raised this member's alarm; 0 if unknown.
    """

    quota: Quota
    consensus: Consensus
    alarms: Alarms
    admission: Admission
    peer_rpc: PeerRpc

    def __post_init__(self) -> None:
        self._proposed = False
        self._needed = 0
        self.admission.full_observers.append(self._raise)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            await self.check()

    async def check(self) -> None:
        """Clear the alarms that this member is responsible for, if there is room."""
        consensus = self.consensus
        for member in self.alarms.out_of_space():
            is_own = member == consensus.member_id
            if not self._has_room(self._needed if is_own else 0) or self._proposed:
                continue
            if is_own or (consensus.is_leader and await self._is_down(member)):
                reason = "there is room again" if is_own else "the member that raised it is down"
                log.info("clearing the NOSPACE alarm: %s", reason, extra={"member": f"{member:x}"})
                self._propose(AlarmAction.DEACTIVATE, member)

    def _has_room(self, needed: int) -> bool:
        quota = self.quota.bytes
        wanted = min(max(needed, ROOM_SHARE_MIN * quota), ROOM_SHARE_MAX * quota)
        return self.admission.room() > wanted

    async def _is_down(self, member: int) -> bool:
        """Ask the member, because its connection stays open if it hangs or loses power."""
        try:
            with suppress(CallFailed):  # A rejection is a response too.
                call = self.peer_rpc.call
                await call(member, PeerMethod.STATUS, EmptyMessage(), object, DOWN_SECONDS)
        except PeerUnavailable:
            return True
        return False

    def _raise(self, needed: int) -> None:
        member = self.consensus.member_id
        if not self._proposed and not self.alarms.raised(member, AlarmType.NOSPACE):
            log.warning(
                "quota exceeded; raising the NOSPACE alarm", extra={"member": f"{member:x}"}
            )
            self._needed = needed
            self._propose(AlarmAction.ACTIVATE, member)

    def _propose(self, action: AlarmAction, member: int) -> None:
        self._proposed = True
        request = AlarmRequest(action, member, AlarmType.NOSPACE)
        self.consensus.propose(request, self._proposal_done, CLUSTER)

    def _proposal_done(self, result: object) -> None:
        self._proposed = False
        if isinstance(result, Exception):
            log.warning("failed to update the NOSPACE alarm", extra={"error": repr(result)})
        elif not self.alarms.nospace:
            self._needed = 0
