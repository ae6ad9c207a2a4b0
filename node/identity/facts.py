"""The three inputs of `decide`: the flags, the data directory, and what the peers say."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, StrEnum, auto
from typing import NamedTuple

import msgspec

from esker.node.apply.members import first_members, new_cluster_id, urls_of
from esker.node.config.settings import DEFAULT_TOKEN, NodeConfig
from esker.node.config.values import is_loopback
from esker.node.identity.description import Description, Running, State, Urls, Waiting
from esker.protocol.messages import Member


class Flags(NamedTuple):
    """What the settings say about who this member is.

    - `peers`: the other members in the cluster spec or `--initial-cluster`, by name.
    - `cluster_id`: the ID that founding a cluster would give.
    - `may_found`: it may be the one that gives birth to an empty cluster.
    - `listens`: before it serves alone, it gives an existing cluster time to make contact.
    - `is_listed`: a cluster spec lists it.
    - `may_grow`: a lone member's files may take a new name and address, to get peers.
    - `had_files`: this process has seen a member's files in its data directory.
    - `ran_alone`: the origin in this machine's `AloneNote`, or 0.
    """

    name: str
    urls: Urls
    peers: Mapping[str, Urls] = {}
    token: str = DEFAULT_TOKEN
    cluster_id: int = 0
    may_found: bool = True
    may_repair: bool = True
    force: bool = False
    listens: bool = True
    is_listed: bool = False
    may_grow: bool = False
    had_files: bool = False
    ran_alone: int = 0

    @classmethod
    def of(cls, config: NodeConfig, spec: Mapping[str, Sequence[str]] | None = None) -> Flags:
        """A spec of new machines looks the same whether it describes a new cluster or has dropped
        the old members too early. So founding takes `--initial-cluster` too.
        """
        listed, token = spec or config.initial_cluster, config.initial_cluster_token
        urls = frozenset(config.own_peer_urls)
        peers = {name: frozenset(each) for name, each in listed.items() if name != config.name}
        peers = {name: each for name, each in peers.items() if urls.isdisjoint(each)}
        # Tests and trials should not pay for the delay. kubeadm's first member lists itself.
        is_local = {*config.listen_peer_urls} in (urls, set()) and all(map(is_loopback, urls))
        is_new = config.initial_cluster_state == "new" and config.name in listed
        return cls(
            config.name,
            urls,
            peers,
            token,
            cluster_id=new_cluster_id(first_members(listed, token)),
            may_found=is_new and (config.has_initial_cluster or not config.cluster_spec),
            may_repair=config.self_repair,
            listens=not is_local or (config.has_initial_cluster and not peers),
            is_listed=spec is not None and config.name in spec,
            may_grow=config.is_embedded,
        )


class Cause(StrEnum):
    """Why a member is sealed. These names are stored."""

    RECOVERY = "recovery"
    REPLACED = "replaced"
    RIVAL = "rival"
    LOST_WRITES = "lost-writes"
    UNKNOWN = "unknown"


class Seal(msgspec.Struct, frozen=True):
    """Forbids Raft and clients. `origin` is that of the recovery for which the member has agreed
    to give up its files, or 0. `finding` is only for the operator.
    """

    cause: Cause
    finding: str = ""
    origin: int = 0


class Condition(Enum):
    CHANGING = auto()
    """Somebody is moving, copying or restoring the files."""
    EMPTY = auto()
    RESTORED = auto()
    """It has a snapshot's data, and no origin yet."""
    ETCD = auto()
    INTACT = auto()
    DAMAGED = auto()
    REMOVED = auto()
    """It is intact, but the cluster has removed its member."""


class Files(NamedTuple):
    """What the data directory holds: as much as could be read, and what is wrong with it."""

    condition: Condition
    state: State = State()
    finding: str = ""
    seal: Seal | None = None


class Report(NamedTuple):
    """What one process says. `url` is where it was asked, or empty if it made contact itself."""

    state: Description
    url: str = ""


class Cluster(NamedTuple):
    """A running cluster's newest description, and the URLs of the members that were heard."""

    state: Running
    has_leader: bool = False
    heard_at: Urls = frozenset()


class Heard(NamedTuple):
    """What other processes say at present.

    - `seconds`: how long this one has been listening.
    - `new_id`: the member ID that it offers for a repair.
    - `met`: the peer URLs of the clusters that have claimed it, however long ago.
    - `has_met_etcd`: so has etcd, or a member with etcd's files. Those fall silent for the switch.
    - `was_reached`: it has been dialed at some time, by a peer or by itself.
    """

    reports: Sequence[Report] = ()
    seconds: float = 0.0
    new_id: int = 0
    met: Urls = frozenset()
    has_met_etcd: bool = False
    was_reached: bool = False

    @property
    def states(self) -> list[Description]:
        return [report.state for report in self.reports]

    @property
    def running(self) -> list[Running]:
        """Those that speak for a cluster."""
        return [state for state in self.states if isinstance(state, Running) and state.members]

    @property
    def waiting(self) -> list[Waiting]:
        return [state for state in self.states if isinstance(state, Waiting)]

    def at(self, urls: Collection[str]) -> Description | None:
        """What the process at one of these URLs says, or None if it is silent."""
        return next((report.state for report in self.reports if report.url in urls), None)

    def clusters(self) -> list[Cluster]:
        """The clusters that are running: first those with a leader, then the longer logs."""
        groups: list[list[tuple[Running, str]]] = []
        for state, url in sorted(self.reports, key=lambda each: -each.state.index):
            if isinstance(state, Running) and state.members:
                same = (group for group in groups if group[0][0].is_same_cluster(state))
                if (group := next(same, None)) is None:
                    groups.append(group := [])
                group.append((state, url))
        return sorted(map(_merged, groups), key=lambda cluster: not cluster.has_leader)

    def imminent_clusters(self) -> list[Cluster]:
        """The lone voters that are about to run. Each will be its own leader in a moment."""
        return [
            Cluster(
                Running(**state.state_fields(), name=state.name, around=state.around),
                True,
                frozenset([url]),
            )
            for state, url in self.reports
            if isinstance(state, Waiting) and state.is_listening and not state.is_damaged
            if state.origin and state.is_lone_voter
        ]


def _merged(reports: Sequence[tuple[Running, str]]) -> Cluster:
    senders, newest = {state.member for state, _ in reports}, reports[0][0]
    urls = urls_of(member for member in newest.members if member.ID in senders)
    has_leader = any(state.has_leader for state, _ in reports)
    return Cluster(newest, has_leader, urls.union(url for _, url in reports))


def as_seats(peers: Mapping[str, Urls]) -> list[Member]:
    return [Member(0, name, sorted(urls)) for name, urls in peers.items()]


def by_name(members: Iterable[Member]) -> dict[str, Urls]:
    return {each.name or f"{each.ID:x}": frozenset(each.peerURLs) for each in members}


def are_different_tokens(one: str, other: str) -> bool:
    """Only explicit tokens count: an operator may leave the flag out after the first start."""
    return one != other and {one, other}.isdisjoint(("", DEFAULT_TOKEN))
