"""Before its first start, a member without data asks its peers whether it belongs to their cluster.

A member that joins a running cluster learns its member ID and the cluster ID this way.

A member that has lost its disk must not come back under its old ID, because it has forgotten its
votes and the entries it acknowledged. Startup fails, and the operator has to remove the member and
add it again under a new ID.
"""

from __future__ import annotations

import asyncio
import logging
import os
from typing import NamedTuple

from esker.node.api.messages import Member
from esker.node.apply.members import new_id
from esker.node.config.peer_urls import same_addresses
from esker.node.config.settings import NodeConfig
from esker.node.membership.peers import read_description
from esker.node.storage.bootstrap import BootstrapError, Directories, MemberIdentity
from esker.raft.net.discovery import discover
from esker.raft.net.sockets import PeerUrl, Sockets, listen

log = logging.getLogger("esker.joining")

_TIMEOUT_SECONDS = 1.0
_ATTEMPTS = 20
_RETRY_SECONDS = 0.5


class RunningCluster(NamedTuple):
    """A running cluster, as described by the member with the most recent log."""

    cluster: int
    members: list[Member]

    def member_at(self, urls: set[str], token: str) -> Member | None:
        """Return the member that has one of these peer URLs, or None.

        An initial member's ID is derived from its original URLs, so it is found even if its URLs
        have changed since. As a last resort host names are resolved, because the operator may have
        added the member by IP address.
        """
        first_id = new_id(urls, token)
        for each in self.members:
            if first_id == each.ID or urls.intersection(each.peerURLs):
                return each
        own = sorted(urls)
        return next((each for each in self.members if same_addresses(own, each.peerURLs)), None)


class _AbortConnection(asyncio.Protocol):
    """Aborts every connection. The peer will retry."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.abort()


async def find_cluster(config: NodeConfig, sockets: Sockets) -> MemberIdentity | None:
    """Return this member's identity in a running cluster, or None if it already has data or is
    bootstrapping a new cluster.

    Raises BootstrapError if the member is not in the cluster or has lost its data, and OSError if
    it cannot listen on its peer URLs.
    """
    if os.path.exists(Directories.of(config).wal):  # noqa: ASYNC240 - nothing is served yet
        return None
    for url in config.listen_peer_urls:
        # Catch a wrong address now. The first start persists every member's peer URLs, so fixing
        # the flag afterwards would have no effect.
        (await listen(sockets, PeerUrl.parse(url), _AbortConnection)).close()
    own = set(config.initial_cluster[config.name])
    token = config.initial_cluster_token
    others = [
        url
        for urls in config.initial_cluster.values()
        for url in urls
        if not own.intersection(urls)
    ]
    if config.initial_cluster_state == "new":
        existing = await _discover(others, sockets)
        if existing is not None:
            _reject_lost_data(config, existing, existing.member_at(own, token))
        return None
    found = await _wait_for_cluster(others, sockets, own, token)
    member = found.member_at(own, token)
    if member is None:
        raise BootstrapError(
            f"cluster {found.cluster:x} has no member with the peer URLs"
            f" {', '.join(sorted(own))}: add it first, with `eskerctl member add`"
        )
    _reject_lost_data(config, found, member)
    known = {url for each in found.members for url in each.peerURLs}
    unknown = sorted(
        url
        for url in set(others) - known
        if not any(same_addresses([url], [other]) for other in known)
    )
    if unknown:
        raise BootstrapError(
            f"--initial-cluster lists {', '.join(unknown)}, but cluster {found.cluster:x} has no"
            f" such peer URL; its members are at {', '.join(sorted(known))}"
        )
    log.info("joining", extra={"cluster": f"{found.cluster:x}", "member": f"{member.ID:x}"})
    peers = [(each.ID, each.peerURLs) for each in found.members]
    return MemberIdentity(member.ID, found.cluster, token, peers)


async def _wait_for_cluster(
    urls: list[str], sockets: Sockets, own: set[str], token: str
) -> RunningCluster:
    """Poll `urls` until the cluster has a member at `own`, or the attempts run out, and return the
    cluster either way. Raises BootstrapError if no member ever responded.
    """
    found = None
    for _ in range(_ATTEMPTS):
        found = await _discover(urls, sockets) or found
        if found is not None and found.member_at(own, token) is not None:
            return found
        await asyncio.sleep(_RETRY_SECONDS)
    if found is None:
        raise BootstrapError(
            "--initial-cluster-state is existing, but no member responds at"
            f" {', '.join(urls) or 'any other URL of --initial-cluster'}"
        )
    return found


async def _discover(urls: list[str], sockets: Sockets) -> RunningCluster | None:
    """Query all URLs and return the most recent description, since some members may be lagging."""
    replies = await discover(urls, sockets, seconds=_TIMEOUT_SECONDS)
    described = [(read_description(reply.description), reply.cluster) for reply in replies]
    if not described:
        return None
    newest, cluster = max(described, key=lambda each: each[0].index)
    return RunningCluster(cluster, newest.members)


def _reject_lost_data(config: NodeConfig, found: RunningCluster, member: Member | None) -> None:
    if member is not None and member.name:
        raise BootstrapError(
            f"member {member.ID:x} ({member.name}) of cluster {found.cluster:x} has started"
            f" before, but {config.data_dir} is empty. It cannot safely rejoin without its data."
            " Remove it (`eskerctl member remove`), add it again (`eskerctl member add`),"
            " and start it with --initial-cluster-state=existing"
        )
