"""Joining: a member without data asks the other members, before it starts, whether it belongs to
their cluster.

A member that joins a running cluster learns its own id and the id of the cluster from the members
in its settings.

A member that was part of the cluster and has lost its disk must not start again with the same id.
It may have voted, and it may have acknowledged entries, but it no longer knows this. So the start
is refused. An operator has to remove the member and add it again, as a new member with a new id.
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

_ANSWER_SECONDS = 1.0
_TRIES = 20
_PAUSE_SECONDS = 0.5


class Found(NamedTuple):
    """The id and the members of a running cluster, as described by the member with the newest
    log.
    """

    cluster: int
    members: list[Member]

    def member_at(self, urls: set[str], token: str) -> Member | None:
        """Return the member that has one of these peer URLs, or None.

        The id of a first member is computed from its first URLs. So this also finds a first member
        that had these URLs when the cluster was new, and has other URLs now. If no URL is equal,
        the names of hosts are resolved, because an operator may have added an IP address.
        """
        first_id = new_id(urls, token)
        for each in self.members:
            if first_id == each.ID or urls.intersection(each.peerURLs):
                return each
        own = sorted(urls)
        return next((each for each in self.members if same_addresses(own, each.peerURLs)), None)


class _Refusal(asyncio.Protocol):
    """Closes each connection at once. The other member tries again."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.abort()


async def find_cluster(config: NodeConfig, sockets: Sockets) -> MemberIdentity | None:
    """Return the identity of this member in a running cluster. Return None when this member has
    data already, or when it is a member of a new cluster.

    Raises BootstrapError when this member does not belong to the cluster, or when it has lost its
    data. Raises OSError when a member without data cannot listen for its peers.
    """
    if os.path.exists(Directories.of(config).wal):  # noqa: ASYNC240 - nothing is served yet
        return None
    for url in config.listen_peer_urls:
        # Find a wrong address now. The first start writes the peer URLs of all members to the data
        # directory, so a later start with the right address would not replace the wrong one.
        (await listen(sockets, PeerUrl.parse(url), _Refusal)).close()
    own = set(config.initial_cluster[config.name])
    token = config.initial_cluster_token
    others = [
        url
        for urls in config.initial_cluster.values()
        for url in urls
        if not own.intersection(urls)
    ]
    if config.initial_cluster_state == "new":
        older = await _ask(others, sockets)
        if older is not None:
            _refuse_lost(config, older, older.member_at(own, token))
        return None
    found = await _wait_for_cluster(others, sockets, own, token)
    member = found.member_at(own, token)
    if member is None:
        raise BootstrapError(
            f"cluster {found.cluster:x} has no member with the peer URLs"
            f" {', '.join(sorted(own))}: add it first, with `eskerctl member add`"
        )
    _refuse_lost(config, found, member)
    known = {url for each in found.members for url in each.peerURLs}
    unknown = sorted(
        url
        for url in set(others) - known
        if not any(same_addresses([url], [other]) for other in known)
    )
    if unknown:
        raise BootstrapError(
            f"--initial-cluster names {', '.join(unknown)}, which no member of cluster"
            f" {found.cluster:x} has; its members have {', '.join(sorted(known))}"
        )
    log.info("joining", extra={"cluster": f"{found.cluster:x}", "member": f"{member.ID:x}"})
    peers = [(each.ID, each.peerURLs) for each in found.members]
    return MemberIdentity(member.ID, found.cluster, token, peers)


async def _wait_for_cluster(urls: list[str], sockets: Sockets, own: set[str], token: str) -> Found:
    """Return the cluster at `urls` as soon as it has a member at `own`. Return it without this
    member after the last try. Raises BootstrapError if no member has answered.
    """
    found = None
    for _ in range(_TRIES):
        found = await _ask(urls, sockets) or found
        if found is not None and found.member_at(own, token) is not None:
            return found
        await asyncio.sleep(_PAUSE_SECONDS)
    if found is None:
        raise BootstrapError(
            "--initial-cluster-state is existing, but no member answers at"
            f" {', '.join(urls) or 'any other URL of --initial-cluster'}"
        )
    return found


async def _ask(urls: list[str], sockets: Sockets) -> Found | None:
    """Ask the members at all URLs, and return the newest description of the cluster. The log of
    some members may be old.
    """
    answers = await discover(urls, sockets, seconds=_ANSWER_SECONDS)
    described = [(read_description(answer.description), answer.cluster) for answer in answers]
    if not described:
        return None
    newest, cluster = max(described, key=lambda each: each[0].index)
    return Found(cluster, newest.members)


def _refuse_lost(config: NodeConfig, found: Found, member: Member | None) -> None:
    if member is not None and member.name:
        raise BootstrapError(
            f"member {member.ID:x} ({member.name}) of cluster {found.cluster:x} has started"
            f" before, but {config.data_dir} is empty: its data are lost, and with them what it"
            " promised. Remove it (`eskerctl member remove`), add it again (`eskerctl member add`),"
            " and start it with --initial-cluster-state=existing"
        )
