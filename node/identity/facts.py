"""The three inputs of `decide`: the flags, the data directory, and what the peers say."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, StrEnum, auto
from ipaddress import ip_address
from typing import Annotated, NamedTuple
from urllib.parse import urlsplit

import msgspec

from esker.node.apply.lineage import Summary, conflict
from esker.node.apply.members import Past, first_members, new_cluster_id, urls_of
from esker.node.config.peer_urls import check_peer_urls
from esker.node.config.settings import DEFAULT_TOKEN, NodeConfig
from esker.node.files.etcd_files.directory import EtcdProgress
from esker.protocol.errors import ApplyError
from esker.protocol.messages import Member
from esker.raft.core.types import Position
from esker.raft.net.handshake import ETCD_GREETING

Urls = frozenset[str]
Id = Annotated[int, msgspec.Meta(ge=0)]

RUNS_ETCD = EtcdProgress(*[2**63 - 1] * 5)
"""A running etcd does not say how far it has come, so it may be ahead of anyone."""


class Flags(NamedTuple):
    """What the settings say about who this member is.

    - `peers`: the other members in the cluster spec or `--initial-cluster`, by name.
    - `cluster_id`: the ID that founding a cluster would give.
    - `may_found`: it may be the one that gives birth to an empty cluster.
    - `listens`: before it serves alone, it gives an existing cluster time to make contact.
    - `is_listed`: a cluster spec lists it.
    - `had_files`: this process has seen a member's files in its data directory.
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
    had_files: bool = False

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
        is_local = {*config.listen_peer_urls} in (urls, set()) and all(map(_is_loopback, urls))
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
        )


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class Order(msgspec.Struct, frozen=True):
    """A step of the recovery to `origin`, for one `process`. Without a `past`, that seals itself.

    With one, it becomes the only voter, beside `seats`. `restores` says to use the staged snapshot.
    `revision` is the highest of any member. `quota` is the cluster's, which a restore keeps.
    """

    process: int
    origin: Id
    past: Past | None = None
    seats: list[Member] = []
    restores: bool = False
    revision: int = 0
    quota: int = 0


class Description(msgspec.Struct):
    """What a process says about itself and its cluster. A field that it does not know is zero.

    - `members`: the member list as of log entry `index`. To peers, only a process that runs Raft
      sends it under this name. One that waits speaks for no cluster, and sends it as `seats`.
    - `cluster`, `origin`, `past`, `adopted`: see `node.apply.members.Members`.
    - `repaired`: the IDs that repairs have added. `returning`: those that are to vote again.
    - `member`, `process`: its member ID, and a random number that identifies the process.
    - `token`, `source`: see `MemberIdentity`.
    - `position`: its Raft term and last entry. For `floor`, see `MemberIdentity`.
    - `is_damaged`: it has, or may soon have, files that it cannot vouch for.
    - `founds`: if it has never had files, the ID of the cluster that its flags describe.
    - `is_founder`: it is unborn, and may be the one that gives birth.
    - `new_id`, `replaces`: it asks the leader to replace one member ID with the other, or to add
      the first if the second is 0.
    - `etcd`: its directory still has etcd's files, which have come this far.
    - `unlisted`: the IDs of the members that its cluster spec does not list.
    - `sealed_for`: None unless it is sealed; see `Seal.origin`.
    - `is_busy`: it has not examined its files yet, or they are changing.
    - `around`: without IDs, the peers in its flags. If it waits, also the members that it hears of.
    - `staged`: the origins for which `esker recover` has put a snapshot beside its files.
    - `keys`, `users`: how many it has. `quota`: the one that was set for the whole cluster.
    - `is_listening`: it is about to run, unless it hears of a reason not to.
    - `version`: its protocol version. Version 3 does not send this field, or the later ones.
    """

    index: int = 0
    members: list[Member] = []
    origin: Id = 0
    cluster: int = 0
    repaired: list[int] = []
    lineage: Summary = Summary()
    member: int = 0
    process: int = 0
    token: str = ""
    source: str = ""
    revision: int = 0
    has_leader: bool = False
    position: Position = Position()
    has_auth: bool = False
    is_damaged: bool = False
    founds: int = 0
    new_id: Id = 0
    replaces: int = 0
    etcd: EtcdProgress | None = None
    unlisted: list[int] = []
    adopted: tuple[int, int] | None = None
    version: int = 3
    name: str = ""
    past: Past = Past()
    seats: list[Member] = []
    returning: list[int] = []
    is_founder: bool = False
    sealed_for: int | None = None
    order: Order | None = None
    is_busy: bool = False
    around: list[Member] = []
    staged: list[int] = []
    floor: Position = Position()
    keys: int = 0
    users: int = 0
    quota: int = 0
    is_listening: bool = False

    @property
    def urls(self) -> Urls:
        return urls_of(self.members)

    @property
    def listed(self) -> list[Member]:
        """Its member list, whether it runs or waits."""
        return self.members or self.seats

    @property
    def voters(self) -> list[Member]:
        return [member for member in self.members if not member.isLearner]

    @property
    def is_lone_voter(self) -> bool:
        return [each.ID for each in self.voters] == [self.member]

    @property
    def former_urls(self) -> Urls:
        """Where the clusters that this one replaces may still run."""
        return frozenset(self.past.at(self.urls).urls) - self.urls

    def get(self, number: int) -> Member | None:
        return next((each for each in self.members if number == each.ID), None)

    def member_at(self, urls: Collection[str]) -> Member | None:
        return next((m for m in self.members if any(url in urls for url in m.peerURLs)), None)

    def lists(self, urls: Urls) -> bool:
        """Whether its flags have a peer at one of these URLs."""
        return not urls.isdisjoint(urls_of(each for each in self.around if not each.ID))

    def is_quorum(self, ids: Collection[int]) -> bool:
        return sum(voter.ID in ids for voter in self.voters) > len(self.voters) // 2

    def has_started(self, member: Member) -> bool:
        """Whether a process may have used this member's ID. A repair's ID belongs to the process
        that drew it, even if that has not published its name yet.
        """
        return bool(member.name) or member.ID in self.repaired

    def is_same_cluster(self, other: Description) -> bool:
        """Files without an origin are unborn, or from a cluster's first moments under e7bb3e32."""
        if self.origin in other.past.origins or other.origin in self.past.origins:
            return False
        has_origins = self.origin and other.origin
        return self.cluster == other.cluster and (not has_origins or self.origin == other.origin)

    def is_kin(self, other: Description) -> bool:
        """Whether these have one origin, or one replaces the other, or both replace the same."""
        return bool({self.origin, *self.past.origins} & {other.origin, *other.past.origins} - {0})

    def contains(self, other: Description) -> bool:
        """Whether this log has every committed entry of `other`, by the rule of Raft elections."""
        end = self.past.origins.get(other.origin)
        if self.is_same_cluster(other):
            end = self.position.last
        is_ahead = end is not None and other.position.last <= end
        return is_ahead and not conflict(self.lineage, other.lineage)

    def is_offer_to(self, other: Description) -> bool:
        """Whether this process offers a new ID to `other`'s cluster."""
        return bool(self.new_id) and (self.cluster, self.origin) == (other.cluster, other.origin)


describe = msgspec.msgpack.Encoder().encode
_DECODE = msgspec.msgpack.Decoder(Description).decode


def read_description(data: bytes) -> Description:
    """Also accepts the request with which etcd opens a stream. Raises ValueError."""
    if data.startswith(ETCD_GREETING):
        cluster, member = _id_header(data, b"X-Etcd-Cluster-ID"), _id_header(data, b"X-Server-From")
        return Description(cluster=cluster, member=member, is_damaged=True, etcd=RUNS_ETCD)
    try:
        state = _DECODE(data)
        ordered = state.order.seats if state.order else []
        for seat in (*state.members, *state.seats, *state.around, *ordered):
            check_peer_urls(seat.peerURLs)
    except (RecursionError, ApplyError) as error:
        raise ValueError(f"sent an invalid description: {error!r}") from error
    return state


def _id_header(request: bytes, name: bytes) -> int:
    found = re.search(rb"\r\n%b: ([0-9a-f]{1,16})\r\n" % name, request, re.IGNORECASE)
    if found is None:
        raise ValueError(f"sent an HTTP request without {name.decode()}")
    return int(found[1], 16)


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
    state: Description = Description()
    finding: str = ""
    seal: Seal | None = None


class Report(NamedTuple):
    """What one process says. `url` is where it was asked, or empty if it made contact itself."""

    state: Description
    url: str = ""


class Cluster(NamedTuple):
    """A running cluster's newest description, and the URLs of the members that were heard."""

    state: Description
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

    def at(self, urls: Collection[str]) -> Description | None:
        """What the process at one of these URLs says, or None if it is silent."""
        return next((report.state for report in self.reports if report.url in urls), None)

    def clusters(self) -> list[Cluster]:
        """The clusters that are running: first those with a leader, then the longer logs."""
        groups: list[list[Report]] = []
        for report in sorted(self.reports, key=lambda each: -each.state.index):
            if report.state.members:
                same = (group for group in groups if group[0].state.is_same_cluster(report.state))
                if (group := next(same, None)) is None:
                    groups.append(group := [])
                group.append(report)
        return sorted(map(_merged, groups), key=lambda cluster: not cluster.has_leader)

    def imminent_clusters(self) -> list[Cluster]:
        """The lone voters that are about to run. Each will be its own leader in a moment."""
        starting = (
            Cluster(msgspec.structs.replace(state, members=state.seats), True, frozenset([url]))
            for state, url in self.reports
            if state.is_listening and state.origin and not state.is_damaged
        )
        return [each for each in starting if each.state.is_lone_voter]


def _merged(reports: Sequence[Report]) -> Cluster:
    senders, newest = {report.state.member for report in reports}, reports[0].state
    urls = urls_of(member for member in newest.members if member.ID in senders)
    has_leader = any(report.state.has_leader for report in reports)
    return Cluster(newest, has_leader, urls.union(report.url for report in reports))


def as_seats(peers: Mapping[str, Urls]) -> list[Member]:
    return [Member(0, name, sorted(urls)) for name, urls in peers.items()]


def by_name(members: Iterable[Member]) -> dict[str, Urls]:
    return {each.name or f"{each.ID:x}": frozenset(each.peerURLs) for each in members}


def are_different_tokens(one: str, other: str) -> bool:
    """Only explicit tokens count: an operator may leave the flag out after the first start."""
    return one != other and {one, other}.isdisjoint(("", DEFAULT_TOKEN))
