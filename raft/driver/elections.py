"""Election triggers that the core cannot see, because it has neither connections nor a disk.

- A cluster starts faster if the first election begins as soon as a quorum is connected.
- A leader whose disk has stalled must transfer leadership.
"""

from __future__ import annotations

import asyncio
import logging

from esker.raft.core.raw_node import RawNode
from esker.raft.core.types import NONE
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.wal_queue import WalQueue
from esker.raft.net.transport import Transport

log = logging.getLogger("esker.raft")


class Elections:
    """Starts the first election early, and transfers leadership when the disk stalls.

    _hastens          True until the first election has started or a leader is known
    _next_stall_at    the earliest time to react to a stalled disk again
    """

    def __init__(
        self,
        node: RawNode,
        transport: Transport,
        wal: WalQueue,
        checkpoints: Checkpoints,
        config: DriverConfig,
    ) -> None:
        self._node = node
        self._transport = transport
        self._wal = wal
        self._checkpoints = checkpoints
        self._now = asyncio.get_running_loop().time
        self._member = config.core.id
        self._timeout_seconds = config.core.election_ticks * config.tick_seconds
        self._hastens = config.hasten_first_election
        self._next_stall_at = 0.0

    def start(self) -> None:
        """Campaign immediately if this member is the only voter."""
        if self._checkpoints.conf_state.voters == (self._member,):
            self._node.campaign()

    def tick(self) -> None:
        """Check the connections and the disk. Call this on every tick."""
        if self._hastens:
            self._hasten()
        self._watch_wal()

    def successor(self) -> int:
        """The best target for a leadership transfer, or NONE if no other voter is connected.

        This is the longest-connected voter; one that has just connected may still be catching up.
        """
        since = [
            (started, voter)
            for voter in self._checkpoints.conf_state.voters
            if voter != self._member
            and (started := self._transport.active_since(voter)) is not None
        ]
        return min(since)[1] if since else NONE

    def _hasten(self) -> None:
        """Skip the first election timeout once a quorum is connected, unless there is a leader."""
        voters = self._checkpoints.conf_state.voters
        active_since = self._transport.active_since
        reached = sum(voter == self._member or active_since(voter) is not None for voter in voters)
        if self._node.raft.leader != NONE or reached > len(voters) // 2:
            self._hastens = False
            self._node.hasten_election()

    def _watch_wal(self) -> None:
        """Transfer leadership if a WAL write has been pending for a whole election timeout.

        A leader that cannot write cannot acknowledge proposals.
        """
        waiting = self._wal.waiting_seconds()
        now = self._now()
        if waiting < self._timeout_seconds or now < self._next_stall_at:
            return
        self._next_stall_at = now + self._timeout_seconds
        log.warning("WAL write stalled for %.1f s", waiting)
        leads = self._node.raft.leader == self._member
        target = self.successor() if leads else NONE
        if target != NONE:
            log.warning("transferring leadership to member %x", target)
            self._node.transfer_leader(target)
