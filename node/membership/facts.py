"""The three inputs of `decision.decide`: the flags, the data directory, and what the peers say."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from esker.node.api.messages import Member
from esker.node.apply.members import first_members, new_cluster_id, new_id
from esker.node.config.settings import DEFAULT_TOKEN, NodeConfig
from esker.node.membership.peers import Description

Urls = frozenset[str]
"""The peer URLs of one member."""


class Flags(NamedTuple):
    """What the flags say about who this member is.

    - `peers`: the other members in `--initial-cluster`, by name.
    - `founder_id`, `cluster_id`: the IDs that founding a cluster would give.
    - `listens`: before it founds a cluster or leads one alone, the member gives an existing
      cluster time to make contact.
    """

    name: str
    urls: Urls
    peers: Mapping[str, Urls]
    token: str
    founder_id: int
    cluster_id: int
    is_existing: bool
    force_new_cluster: bool
    may_repair: bool
    listens: bool

    @classmethod
    def of(cls, config: NodeConfig) -> Flags:
        """A member that has data may have any `--initial-cluster`, even one without itself."""
        listed, token = config.initial_cluster, config.initial_cluster_token
        first_urls = listed.get(config.name, config.initial_advertise_peer_urls)
        urls = frozenset(config.own_peer_urls)
        others = {name: frozenset(each) for name, each in listed.items() if name != config.name}
        peers = {name: each for name, each in others.items() if urls.isdisjoint(each)}
        # Tests and trials should not pay for the delay. kubeadm's first member lists itself.
        is_local = urls == {*config.listen_peer_urls} and all(map(_is_loopback, urls))
        return cls(
            config.name,
            urls,
            peers,
            token,
            founder_id=new_id(first_urls, token),
            cluster_id=new_cluster_id(first_members(listed, token)),
            is_existing=config.initial_cluster_state == "existing",
            force_new_cluster=config.force_new_cluster,
            may_repair=config.self_repair and not config.force_new_cluster,
            listens=not is_local or (config.has_initial_cluster and not peers),
        )


def are_different_tokens(one: str, other: str) -> bool:
    """Only explicit tokens count: an operator may leave the flag out after the first start."""
    return one != other and {one, other}.isdisjoint(("", DEFAULT_TOKEN))


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class Condition(Enum):
    EMPTY = auto()
    EMPTIED = auto()
    """It is empty, but this process has seen files in it. Others may soon take their place."""
    TAKEN = auto()
    """The directory itself has vanished while this process was waiting or restarting."""
    INTACT = auto()
    RESTORED = auto()
    """It is intact, and no member has run on it since it was restored."""
    SUSPECT = auto()
    """It passes every check now, but the member has just restarted because of damage."""
    DAMAGED = auto()
    REMOVED = auto()
    """It is intact, but the cluster has removed its member."""
    DIVERGED = auto()
    RESTORING = auto()
    ETCD = auto()
    """It has etcd's files."""


class Directory(NamedTuple):
    """What the data directory holds.

    `state` has as much as could be read, and zeros otherwise. `finding` says what is wrong.
    `removed` lists the IDs of former members. With `has_lost_record`, `state.recoveries` may lack
    requests that were carried out. `logged_origin` is the origin that the WAL had when it was
    opened (`publish.origin_in`).
    """

    condition: Condition
    state: Description = Description(0, [])
    finding: str = ""
    removed: Collection[int] = ()
    has_lost_record: bool = False
    logged_origin: int = 0

    @property
    def origin(self) -> int:
        """The database's origin, or else the WAL's. 0 if neither has one."""
        return self.state.origin or self.logged_origin

    @property
    def is_empty(self) -> bool:
        return self.condition in (Condition.EMPTY, Condition.EMPTIED)

    @property
    def can_be_forced(self) -> bool:
        """Whether it has a member's data, which could become a cluster of its own."""
        is_intact = self.condition in (Condition.INTACT, Condition.RESTORED, Condition.SUSPECT)
        return is_intact and self.lists_itself

    @property
    def lists_itself(self) -> bool:
        return any(self.state.member == each.ID for each in self.state.members)

    @property
    def is_unidentified(self) -> bool:
        """Whether it holds a one-member cluster whose database has no origin yet.

        The WAL may have the origin, and acknowledged writes too. Such files seem to belong to any
        cluster with the same ID, so they are never given up automatically.
        """
        return self.can_be_forced and len(self.state.members) == 1 and not self.state.origin


class Report(NamedTuple):
    """What one process says. `url` is where it was asked, or empty if it made contact itself."""

    state: Description
    url: str = ""


class Cluster(NamedTuple):
    """A cluster's newest description. `heard_at` has the URLs of the members that were heard.
    `dialed` has the IDs of the members that they were looking for when they reached this process.
    """

    state: Description
    has_leader: bool = False
    heard_at: Urls = frozenset()
    dialed: Collection[int] = ()

    def get(self, number: int) -> Member | None:
        return next((each for each in self.state.members if number == each.ID), None)

    def member_at(self, urls: Collection[str]) -> Member | None:
        """The member that has one of these peer URLs."""
        return next((m for m in self.state.members if any(url in urls for url in m.peerURLs)), None)

    def seat_of(self, flags: Flags) -> Member | None:
        """The member at this process's address. The flags may no longer have that address, because
        they matter only at the first start.
        """
        named = (m for m in self.state.members if m.ID in self.dialed and m.name == flags.name)
        return self.member_at(flags.urls) or next(named, None)

    def has_started(self, member: Member) -> bool:
        """Whether a process may have used this member's ID. A repair's ID belongs to the process
        that drew it, even if that has not published its name yet.
        """
        return bool(member.name) or member.ID in self.state.repaired


def clusters_in(reports: Iterable[Report]) -> list[Cluster]:
    """Merge the reports of each cluster. Those with a leader come first, then the longer logs."""
    groups: list[list[Report]] = []
    for report in sorted(reports, key=lambda report: -report.state.index):
        if report.state.members:
            same = (group for group in groups if group[0].state.is_same_cluster(report.state))
            if (group := next(same, None)) is None:
                groups.append([report])
            else:
                group.append(report)
    return sorted(map(_merged, groups), key=lambda cluster: not cluster.has_leader)


def _merged(reports: Sequence[Report]) -> Cluster:
    senders, newest = {report.state.member for report in reports}, reports[0].state
    urls = [url for member in newest.members if member.ID in senders for url in member.peerURLs]
    return Cluster(
        newest,
        has_leader=any(report.state.has_leader for report in reports),
        heard_at=frozenset((*urls, *(report.url for report in reports))),
        dialed={report.state.to for report in reports},
    )


class Heard(NamedTuple):
    """What the peers say at present, and what this process has told them.

    - `seconds`: how long it has been listening.
    - `former`: the last description of its own cluster that it has heard, however long ago.
    - `process`: the random number that identifies this process.
    - `new_id`: the member ID that it offers for a repair.
    - `is_dialed_by_etcd`: a running etcd has a peer at this process's address.
    - `is_claimed_by_etcd`: it has heard from etcd, or from a member with etcd's files, however long
      ago. Such a peer falls silent while it is being switched.
    - `was_reached`: it has been dialed at some time, by a peer or by itself.
    - `last`: by URL, the latest response, however long ago, and the value of `seconds` then.
    """

    reports: Sequence[Report] = ()
    seconds: float = 0.0
    former: Description | None = None
    process: int = 0
    new_id: int = 0
    is_dialed_by_etcd: bool = False
    is_claimed_by_etcd: bool = False
    was_reached: bool = False
    last: Mapping[str, tuple[Description, float]] = {}

    def at(self, urls: Urls) -> Description | None:
        """What the process at one of these URLs has said, or None if it is silent."""
        return next((report.state for report in self.reports if report.url in urls), None)

    def last_at(self, urls: Urls) -> tuple[Description | None, float]:
        """What the process at one of these URLs has said last, and how many seconds ago. If it has
        never responded, that is the time since this one began to listen.
        """
        if state := self.at(urls):
            return state, 0.0
        found = (self.last[url] for url in urls if url in self.last)
        state, at = max(found, key=lambda each: each[1], default=(None, 0.0))
        return state, self.seconds - at

    def has_leader(self, files: Description) -> bool:
        """Whether the cluster of these files has a leader, with or without their member."""
        states = (files, *(report.state for report in self.reports))
        return any(state.has_leader and files.is_same_cluster(state) for state in states)

    def logs_in(self, cluster: Cluster) -> dict[int, Description]:
        """By ID, the latest word of each member of `cluster` that responds and has its log."""
        states = sorted((report.state for report in self.reports), key=lambda each: each.position)
        return {
            state.member: state
            for state in states
            if state.is_same_cluster(cluster.state) and cluster.get(state.member)
            if not state.is_damaged
        }

    def peers(self, flags: Flags) -> dict[str, Urls]:
        """The peers in the flags by name, and the other members of `former` by URL."""
        peers, known = dict(flags.peers), flags.urls.union(*flags.peers.values())
        for member in self.former.members if self.former else ():
            if known.isdisjoint(member.peerURLs):
                peers[member.peerURLs[0]] = frozenset(member.peerURLs)
        return peers
