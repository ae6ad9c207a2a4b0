"""Publication: writes the name and the client URLs of this member to the log, so that clients
can learn them from any member.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from esker.node.api import errors
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.config.settings import NodeConfig
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.raft.core.types import NONE

log = logging.getLogger("esker.member")

_RETRY_SECONDS = 0.05


async def publish(
    config: NodeConfig, consensus: Consensus, replica: Replica, jitter: Callable[[int], int]
) -> None:
    """Return when this member has applied an entry with its present name and client URLs. Propose
    the entry as soon as there is a leader, and again until it is applied.

    The first member that is published also gives the whole cluster a random number, its origin
    (`node.apply.members.Members`). `jitter(n)` returns a random number below `n`.
    """
    urls, origin = list(config.advertise_client_urls), jitter(1 << 63) + 1
    request = MemberAttributesRequest(consensus.member_id, config.name, urls, origin)
    members, role_changed = replica.applier.members, asyncio.Event()
    replica.role_observers.append(lambda leads, term: role_changed.set())

    def is_known() -> bool:
        present = members.get(consensus.member_id)
        if present is None or not members.origin:
            return False
        return (present.name, present.clientURLs) == (config.name, urls)

    while not is_known():
        role_changed.clear()
        if consensus.leader == NONE:
            await role_changed.wait()
            continue
        try:
            await consensus.ask(request)
        except errors.ApplyError as error:
            log.info("could not publish this member yet", extra={"error": repr(error)})
            await asyncio.sleep(_RETRY_SECONDS)
