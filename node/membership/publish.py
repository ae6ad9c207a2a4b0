"""Replicates this member's name, client URLs and protocol version."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from esker.node.api import errors
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.lineage import context_of
from esker.node.apply.requests import decode, is_of_type
from esker.node.config.settings import NodeConfig
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.raft.core.types import NONE, EntryType
from esker.raft.core.versions import PROTOCOL_VERSION
from esker.raft.wal.replay import WalState

log = logging.getLogger("esker.member")

_RETRY_SECONDS = 0.05


def origin_in(wal: WalState) -> int:
    """The cluster's origin according to the WAL alone, or 0. Its entry may not be committed.

    It may be wrong if a build before 0.2.0 wrote the marker, or forced the cluster since.
    Raises ValueError if this version cannot decode a publication.
    """
    if origin := context_of(wal.snapshot).origin:
        return origin
    for entry in wal.entries:
        if entry.type == EntryType.NORMAL and is_of_type(entry.data, MemberAttributesRequest):
            _, request = decode(entry.data)
            assert isinstance(request, MemberAttributesRequest)
            if request.origin:
                return request.origin
    return 0


async def publish(
    config: NodeConfig,
    consensus: Consensus,
    replica: Replica,
    published: Callable[[], None],
    *,
    new_origin: Callable[[], int],
) -> None:
    """Propose this member's attributes whenever the applied ones differ, and after its peer URLs
    have changed. Never returns.

    `published` is called whenever they match. `new_origin()` stamps each proposal with its time,
    and the first stamp becomes the cluster's origin.
    """
    own, urls = consensus.member_id, list(config.advertise_client_urls)
    members, changed = replica.applier.members, asyncio.Event()
    replica.role_observers.append(lambda leads, term: changed.set())
    members.observe(changed.set)

    def is_known() -> bool:
        member = members.get(own)
        if member is None or not members.origin or members.has_moved(member):
            return False
        version = members.versions().get(own, PROTOCOL_VERSION)
        return (member.name, member.clientURLs, version) == (config.name, urls, PROTOCOL_VERSION)

    while True:
        changed.clear()
        if is_known():
            published()
        elif consensus.leader != NONE:
            request = MemberAttributesRequest(
                own, config.name, urls, new_origin(), PROTOCOL_VERSION
            )
            try:
                await consensus.ask(request)
            except errors.ApplyError as error:
                log.info("failed to publish this member; retrying", extra={"error": repr(error)})
                await asyncio.sleep(_RETRY_SECONDS)
            continue
        await changed.wait()
