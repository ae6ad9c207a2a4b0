"""StepDown: the steps that a member takes before it stops. A leader hands its leadership over,
so that clients need not wait for an election. A member that was removed from the cluster goes on
for a while, so that the other members learn of the removal.
"""

from __future__ import annotations

import asyncio
import logging

from esker.node.api import errors
from esker.node.apply.members import Members
from esker.node.config.settings import NodeConfig
from esker.node.member.shutdown import Shutdown
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_until_true
from esker.raft.core.types import NONE
from esker.raft.driver.driver import RaftDriver

log = logging.getLogger("esker.member")

_WAIT_SECONDS = 5.0
_WAIT_ELECTIONS = 5
"""A removed member stops after _WAIT_SECONDS or after _WAIT_ELECTIONS election timeouts,
whichever is longer.
"""
_TRANSFER_SECONDS = 2.0


class StepDown:
    """Stops this member after its removal from the cluster.

    A member learns from the log that it is removed. It must not stop at once. Another member may
    not know yet that the removal is committed, or may have lost this knowledge in a crash, and can
    learn it from the messages of this member. So this member stops when another member says that it
    is removed, or after a while.

    - `_timer`: stops the member after that while. It is None until the log removes this member.
    - `_told`: whether another member has said that this member is removed.
    """

    def __init__(self, config: NodeConfig, shutdown: Shutdown) -> None:
        elections = _WAIT_ELECTIONS * config.election_timeout / 1e3
        self._wait_seconds = max(_WAIT_SECONDS, elections)
        self._shutdown = shutdown
        self._told = False
        self._timer: asyncio.TimerHandle | None = None

    @property
    def begun(self) -> bool:
        """Whether the log has removed this member. Then it no longer serves clients."""
        return self._timer is not None

    def removed_by_log(self) -> None:
        """Start the timer that stops this member, because this member has applied its own
        removal.
        """
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._wait_seconds, self.removed_by_peer)

    def removed_by_peer(self) -> None:
        """Stop this member, because another member says that it is removed, or because the timer
        has ended.
        """
        log.error("this member was removed from the cluster and stops")
        self._told = True
        self._shutdown.stop()

    async def hand_over(self, consensus: Consensus, members: Members, driver: RaftDriver) -> None:
        """Make another voter the leader, so that clients need not wait for an election.

        A removed leader does not choose the next leader. The chosen member would need the vote of
        this member, which may have stopped by then. So a removed leader waits until it is no longer
        the leader. By then the other members know of its removal.
        """

        def is_removed_leader() -> bool:
            return consensus.is_leader and (self._told or members.is_removed(consensus.member_id))

        if not await wait_until_true(lambda: not is_removed_leader(), _TRANSFER_SECONDS):
            log.warning("stopping as leader: the others do not answer")
            return
        target = driver.successor() if consensus.is_leader else NONE
        if target == NONE:
            return
        try:
            async with asyncio.timeout(_TRANSFER_SECONDS):
                await consensus.transfer_leadership(target)
        except (errors.ApplyError, TimeoutError) as error:
            log.warning("stopping as leader", extra={"error": repr(error)})

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
