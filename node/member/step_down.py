"""The last steps before a shutdown. A leader transfers leadership, so that clients need not wait
for an election. A removed member lingers, so that its peers learn of the removal.
"""

from __future__ import annotations

import asyncio
import logging

from esker.node.apply.members import Members
from esker.node.config.settings import NodeConfig
from esker.node.member.shutdown import Shutdown
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_until_true
from esker.protocol import errors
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

    A member that applies its own removal must not stop immediately. A peer may not know yet that
    the removal is committed, or may have forgotten it in a crash, and needs this member's messages
    to find out. So the member stops when a peer confirms the removal, or after a timeout.

    - `_timer`: that timeout; None until the removal is applied.
    - `is_confirmed`: a peer has confirmed the removal, or the timeout has passed.
    """

    def __init__(self, config: NodeConfig, shutdown: Shutdown) -> None:
        elections = _WAIT_ELECTIONS * config.election_timeout / 1e3
        self._wait_seconds = max(_WAIT_SECONDS, elections)
        self._shutdown = shutdown
        self.is_confirmed = False
        self._timer: asyncio.TimerHandle | None = None

    @property
    def begun(self) -> bool:
        """Whether this member has applied its own removal, and so no longer serves clients."""
        return self._timer is not None

    def removed_by_log(self) -> None:
        """This member has applied its own removal: start the timeout."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._wait_seconds, self.removed_by_peer)

    def removed_by_peer(self) -> None:
        """A peer has confirmed the removal, or the timeout has passed: stop."""
        # These are etcd's words, which its wrappers wait for.
        log.warning("the member has been permanently removed from the cluster; stopping")
        self.is_confirmed = True
        self._shutdown.stop()

    async def hand_over(self, consensus: Consensus, members: Members, driver: RaftDriver) -> None:
        """Transfer leadership to another voter, so that clients need not wait for an election.

        A removed leader does not pick a successor, which would need the vote of a member that may
        be gone by then. Instead it waits until it has lost leadership, which means that its peers
        know of the removal.
        """

        def is_removed_leader() -> bool:
            return consensus.is_leader and (
                self.is_confirmed or members.is_removed(consensus.member_id)
            )

        if not await wait_until_true(lambda: not is_removed_leader(), _TRANSFER_SECONDS):
            log.warning("stopping as leader: peers are not responding")
            return
        target = driver.successor() if consensus.is_leader else NONE
        if target == NONE:
            return
        try:
            async with asyncio.timeout(_TRANSFER_SECONDS):
                await consensus.transfer_leadership(target)
        except (errors.ApplyError, TimeoutError) as error:
            log.warning(
                "stopping as leader: leadership transfer failed", extra={"error": repr(error)}
            )

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
