"""Replicates this member's name, client URLs and protocol version."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.config.settings import NodeConfig
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.protocol import errors
from esker.raft.core.types import NONE
from esker.raft.core.versions import PROTOCOL_VERSION

log = logging.getLogger("esker.member")

_RETRY_SECONDS = 0.05
_FIRST_WAIT_SECONDS = 3.0
"""A forwarded request can be lost, and the member serves no client until one has arrived."""


async def publish(
    config: NodeConfig,
    consensus: Consensus,
    replica: Replica,
    published: Callable[[], None],
    *,
    new_origin: Callable[[], int],
) -> None:
    """Propose this member's attributes whenever the applied ones differ. Never returns.

    `published` is called whenever they match. `new_origin()` is for a cluster that has none.
    """
    own, urls = consensus.member_id, list(config.advertise_client_urls)
    members, changed = replica.applier.members, asyncio.Event()
    replica.role_observers.append(lambda leads, term: changed.set())
    members.observe(changed.set)

    def is_known() -> bool:
        member = members.get(own)
        if member is None or not members.origin:
            return False
        version = members.versions().get(own, PROTOCOL_VERSION)
        return (member.name, member.clientURLs, version) == (config.name, urls, PROTOCOL_VERSION)

    patience = _FIRST_WAIT_SECONDS
    while True:
        changed.clear()
        if is_known():
            published()
        elif consensus.leader != NONE:
            request = MemberAttributesRequest(
                own, config.name, urls, members.origin or new_origin(), PROTOCOL_VERSION
            )
            try:
                await asyncio.wait_for(consensus.ask(request), patience)
            except TimeoutError:
                patience = min(2 * patience, 2 * config.request_timeout)
            except errors.ApplyError as error:
                log.info("failed to publish this member; retrying", extra={"error": repr(error)})
                await asyncio.sleep(_RETRY_SECONDS)
            continue
        await changed.wait()
