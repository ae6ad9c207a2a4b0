"""Starts elections for reasons that the core (`raft/core`) cannot know, because the core has
neither connections nor a disk.

- A cluster starts faster if the first election begins as soon as enough members are connected.
- A leader whose disk does not answer must hand its leadership to another member.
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
    """Begins the first election early, and makes a leader hand over when its disk does not answer.

    _hastens          True until the first election has begun or a leader is known
    _next_stall_at    the time before which a disk that does not answer is not logged again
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
        """Campaign at once if this member is the only voter, because no other member can lead."""

        if self._checkpoints.conf_state.voters == (self._member,):
            self._node.campaign()

    def tick(self) -> None:
        """Check the connections and the disk. Call this at each tick of the clock."""
        if self._hastens:
            self._hasten()
        self._watch_wal()

    def successor(self) -> int:
        """The voter to which this member should hand leadership, or NONE if no stream to a voter is
        open.

        This is the voter whose stream has been open for the longest time. A member that has just
        connected may have to catch up first.
        """
        since = [
            (started, voter)
            for voter in self._checkpoints.conf_state.voters
            if voter != self._member
            and (started := self._transport.active_since(voter)) is not None
        ]
        return min(since)[1] if since else NONE

    def _hasten(self) -> None:
        """Begin the first election as soon as this member is connected to a majority of the voters,
        instead of after the election timeout. Do nothing if a leader is known by then.
        """
        voters = self._checkpoints.conf_state.voters
        active_since = self._transport.active_since
        reached = sum(voter == self._member or active_since(voter) is not None for voter in voters)
        if self._node.raft.leader != NONE or reached > len(voters) // 2:
            self._hastens = False
            self._node.hasten_election()

    def _watch_wal(self) -> None:
        """Hand over leadership if the disk has not answered for as long as an election timeout.

        A leader that cannot write cannot acknowledge any proposal.
        """
        waiting = self._wal.waiting_seconds()
        now = self._now()
        if waiting < self._timeout_seconds or now < self._next_stall_at:
            return
        self._next_stall_at = now + self._timeout_seconds
        log.warning("the WAL has not answered for %.1f s", waiting)
        leads = self._node.raft.leader == self._member
        target = self.successor() if leads else NONE
        if target != NONE:
            log.warning("handing leadership to member %x", target)
            self._node.transfer_leader(target)
