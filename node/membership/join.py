"""Before its first start, a member without data asks its peers whether it belongs to their cluster.

A member that joins a running cluster learns its member ID and the cluster ID this way.

A member that has lost its disk must not come back under its old ID, because it has forgotten its
votes and the entries it acknowledged. It cannot tell that from a first start, so it founds a new
cluster only after all other initial members have said that they do not know it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import NamedTuple

from esker.node.api.messages import Member
from esker.node.apply.members import new_id
from esker.node.config.peer_urls import same_addresses
from esker.node.config.settings import NodeConfig
from esker.node.membership.peers import Description, describe, read_description
from esker.node.storage.bootstrap import BootstrapError, DataLost, Directories, MemberIdentity
from esker.raft.net.discovery import Discovery
from esker.raft.net.handshake import HelloReply
from esker.raft.wal.disk import Disk

log = logging.getLogger("esker.joining")

_ATTEMPTS = 20
_RETRY_SECONDS = 0.5
_FOUNDING_RETRY_SECONDS = 0.05
_REMINDER_SECONDS = (2.0, 30.0)
"""When to log the first time which members are missing, and how often after that."""


class RunningCluster(NamedTuple):
    """A running cluster, as described by the member with the most recent log."""

    cluster: int
    members: list[Member]
    repaired: list[int]

    def has_started(self, member: Member) -> bool:
        """Whether a process may have used this member's ID. A repair's ID belongs to the process
        that drew it, even if the responder has not seen it publish its name yet.
        """
        return bool(member.name) or member.ID in self.repaired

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


def other_urls(config: NodeConfig) -> list[str]:
    """The peer URLs of the other members in `--initial-cluster`."""
    return [
        url for name, urls in config.initial_cluster.items() if name != config.name for url in urls
    ]


async def find_cluster(
    config: NodeConfig, disk: Disk, discovery: Discovery
) -> MemberIdentity | None:
    """Return this member's identity in a running cluster, or None if it already has data or is
    bootstrapping a new cluster.

    Raises DataLost if the member has started before, BootstrapError if it is not in the cluster,
    and OSError if it cannot listen on its peer URLs.
    """
    if disk.exists(Directories.of(config).wal):
        return None
    # Listening also catches a wrong address in time. The first start persists every member's peer
    # URLs, so fixing the flag afterwards would have no effect.
    no_data = describe(Description(0, []))
    async with discovery.answering(config.listen_peer_urls, no_data, lambda told: None):
        if config.initial_cluster_state != "new":
            return await _join(config, discovery)
        await _meet_founders(config, discovery)
        return None


async def check_superseded(
    config: NodeConfig, discovery: Discovery, cluster: int, own: int, known: list[Member]
) -> None:
    """Raise DataLost if the removed member `own` has had a successor at its peer URLs. Its
    directory is then a copy from before a repair, and the successor's files are gone.

    `known` is the member list in that directory.
    """
    urls = {url for each in known if own == each.ID for url in each.peerURLs}
    urls.update(config.initial_cluster.get(config.name, ()))
    peers = {*other_urls(config), *(url for each in known for url in each.peerURLs)} - urls
    found = _newest([r for r in await discovery.ask(sorted(peers)) if r.cluster == cluster])
    if found is None:
        return
    for member in found.members:
        if own != member.ID and urls & {*member.peerURLs} and found.has_started(member):
            raise DataLost(
                f"{config.data_dir} is an older copy: it belongs to member {own:x}, which member"
                f" {member.ID:x} has replaced"
            )


async def _meet_founders(config: NodeConfig, discovery: Discovery) -> None:
    """Wait until every other initial member has responded. Raises DataLost if one of them knows
    this member from before, or is damaged and so may know it.
    """
    now = asyncio.get_running_loop().time
    own, token = set(config.initial_cluster[config.name]), config.initial_cluster_token
    missing = {name: urls for name, urls in config.initial_cluster.items() if name != config.name}
    started = now()
    remind_at = started + _REMINDER_SECONDS[0]
    while missing:
        answers = await asyncio.gather(*map(discovery.ask, missing.values()))
        replies = [reply for answer in answers for reply in answer]
        if found := _newest(replies):
            member = found.member_at(own, token)
            if member is not None and (member.name or new_id(own, token) != member.ID):
                raise _data_lost(config, found, member)
        if any(read_description(reply.description).new_id for reply in replies):
            raise DataLost(
                f"{Directories.of(config).wal} does not exist, and a peer is damaged too"
            )
        missing = {
            n: urls for (n, urls), got in zip(missing.items(), answers, strict=True) if not got
        }
        if missing and now() >= remind_at:
            remind_at = now() + _REMINDER_SECONDS[1]
            silent = (url for urls in missing.values() for url in urls)
            why = "; ".join(f"{url}: {discovery.failures.get(url, 'no reply')}" for url in silent)
            log.warning(
                "this member has no data, and waits for all initial members before it starts a new"
                " cluster, because one of them might hold an existing one",
                extra={"missing": ",".join(missing), "reason": why},
            )
        if missing:
            is_early = now() < started + _REMINDER_SECONDS[0]
            await asyncio.sleep(_FOUNDING_RETRY_SECONDS if is_early else _RETRY_SECONDS)


async def _join(config: NodeConfig, discovery: Discovery) -> MemberIdentity:
    own, token = set(config.initial_cluster[config.name]), config.initial_cluster_token
    others = other_urls(config)
    found = await _wait_for_cluster(others, discovery, own, token)
    member = found.member_at(own, token)
    if member is None:
        raise BootstrapError(
            f"cluster {found.cluster:x} has no member with the peer URLs"
            f" {', '.join(sorted(own))}: add it first, with `eskerctl member add`"
        )
    if found.has_started(member):
        raise _data_lost(config, found, member)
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
    urls: list[str], discovery: Discovery, own: set[str], token: str
) -> RunningCluster:
    """Poll `urls` until the cluster has a member at `own`, or the attempts run out, and return the
    cluster either way. Raises BootstrapError if no member ever responded.
    """
    found = None
    for _ in range(_ATTEMPTS):
        found = _newest(await discovery.ask(urls)) or found
        if found is not None and found.member_at(own, token) is not None:
            return found
        await asyncio.sleep(_RETRY_SECONDS)
    if found is None:
        raise BootstrapError(
            "--initial-cluster-state is existing, but no member responds at"
            f" {', '.join(urls) or 'any other URL of --initial-cluster'}"
        )
    return found


def _newest(replies: list[HelloReply]) -> RunningCluster | None:
    """Return the most recent description of a cluster, since some members may be lagging."""
    described = [(read_description(reply.description), reply.cluster) for reply in replies]
    newest, cluster = max(described, key=lambda each: each[0].index, default=(None, 0))
    if newest is None or not newest.members:
        return None
    return RunningCluster(cluster, newest.members, newest.repaired)


def _data_lost(config: NodeConfig, found: RunningCluster, member: Member) -> DataLost:
    return DataLost(
        f"member {member.ID:x} ({config.name}) of cluster {found.cluster:x} has started before, but"
        f" {Directories.of(config).wal} does not exist"
    )
