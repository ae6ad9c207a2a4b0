"""Replicates this member's name and client URLs, so that clients can get them from any member."""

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
    """Propose this member's name and client URLs, retrying until the entry is applied locally.

    The first member to publish also sets the cluster's random origin (see
    `node.apply.members.Members`). `jitter(n)` returns a random number below `n`.
    """
    urls, origin = list(config.advertise_client_urls), jitter(1 << 63) + 1
    request = MemberAttributesRequest(consensus.member_id, config.name, urls, origin)
    members, role_changed = replica.applier.members, asyncio.Event()
    replica.role_observers.append(lambda leads, term: role_changed.set())

    def is_known() -> bool:
        member = members.get(consensus.member_id)
        if member is None or not members.origin:
            return False
        return (member.name, member.clientURLs) == (config.name, urls)

    while not is_known():
        role_changed.clear()
        if consensus.leader == NONE:
            await role_changed.wait()
            continue
        try:
            await consensus.ask(request)
        except errors.ApplyError as error:
            log.info("failed to publish this member; retrying", extra={"error": repr(error)})
            await asyncio.sleep(_RETRY_SECONDS)
