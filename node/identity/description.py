"""What processes send to each other's peer ports outside of Raft.

    State           what a member's files hold. Every description has these fields
      Running       from a member that runs Raft, and so speaks for its cluster
      Waiting       from one that does not
      RunningEtcd   what etcd's request for a stream reveals
    Order           from `esker recover`

The names of the fields are part of the protocol.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Annotated, Any

import msgspec

from esker.node.apply.lineage import Summary, conflict
from esker.node.apply.members import Past, urls_of
from esker.node.config.peer_urls import check_peer_urls
from esker.node.files.etcd_files.directory import EtcdProgress
from esker.protocol.errors import ApplyError
from esker.protocol.messages import Member
from esker.protocol.unix_sockets import NO_PEER_URL
from esker.raft.core.types import Position
from esker.raft.net.handshake import ETCD_GREETING

Urls = frozenset[str]
Id = Annotated[int, msgspec.Meta(ge=0)]


class State(msgspec.Struct):
    """What a member's files hold. If they are empty or damaged, what cannot be read is zero.

    - `members`: the member list as of log entry `index`. `member` is this member's ID.
    - `cluster`, `origin`, `past`, `adopted`: see `node.apply.members.Members`.
    - `repaired`: the IDs that repairs have added. `returning`: those that are to vote again.
    - `token`, `source`, `floor`: see `MemberIdentity`.
    - `position`: its Raft term and last entry.
    - `etcd`: the files are still etcd's, and have come this far.
    - `keys`, `users`: how many there are. `quota`: the one that was set for the whole cluster.
    """

    index: int = 0
    members: list[Member] = []
    origin: Id = 0
    cluster: int = 0
    member: int = 0
    past: Past = Past()
    adopted: tuple[int, int] | None = None
    repaired: list[int] = []
    returning: list[int] = []
    token: str = ""
    source: str = ""
    floor: Position = Position()
    position: Position = Position()
    lineage: Summary = Summary()
    etcd: EtcdProgress | None = None
    revision: int = 0
    keys: int = 0
    users: int = 0
    has_auth: bool = False
    quota: int = 0

    def state_fields(self) -> dict[str, Any]:
        """The arguments with which to build a description of these files."""
        return {name: getattr(self, name) for name in State.__struct_fields__}

    @property
    def urls(self) -> Urls:
        return urls_of(self.members)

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

    def is_quorum(self, ids: Collection[int]) -> bool:
        return sum(voter.ID in ids for voter in self.voters) > len(self.voters) // 2

    def has_started(self, member: Member) -> bool:
        """Whether a process may have used this member's ID. A repair's ID belongs to the process
        that drew it, even if that has not published its name yet.
        """
        return bool(member.name) or member.ID in self.repaired

    def is_same_cluster(self, other: State) -> bool:
        """Files without an origin are unborn, or from a cluster's first moments under e7bb3e32."""
        if self.origin in other.past.origins or other.origin in self.past.origins:
            return False
        has_origins = self.origin and other.origin
        return self.cluster == other.cluster and (not has_origins or self.origin == other.origin)

    def is_kin(self, other: State) -> bool:
        """Whether these have one origin, or one replaces the other, or both replace the same."""
        return bool({self.origin, *self.past.origins} & {other.origin, *other.past.origins} - {0})

    def contains(self, other: State) -> bool:
        """Whether this log has every committed entry of `other`, by the rule of Raft elections."""
        end = self.past.origins.get(other.origin)
        if self.is_same_cluster(other):
            end = self.position.last
        is_ahead = end is not None and other.position.last <= end
        return is_ahead and not conflict(self.lineage, other.lineage)


class _Process(State, tag_field="kind"):
    """What every process adds.

    - `process`: a random number that identifies it. `version`: its protocol version.
    - `around`: without IDs, the peers in its flags. If it waits, also the members that it hears of.
    - `staged`: the origins for which `esker recover` has put a snapshot beside its files.
    """

    process: int = 0
    version: int = 0
    name: str = ""
    around: list[Member] = []
    staged: list[int] = []

    def lists(self, urls: Urls) -> bool:
        """Whether its flags have a peer at one of these URLs."""
        return not urls.isdisjoint(urls_of(each for each in self.around if not each.ID))


class Running(_Process, tag="running"):
    """It sends no `members` until it has a copy of the data, since it knows them only by hearsay.

    `unlisted` has the IDs of the members that its cluster spec does not list. `is_starting`
    means that it accepts no clients yet.
    """

    has_leader: bool = False
    unlisted: list[int] = []
    is_starting: bool = False


class Waiting(_Process, tag="waiting"):
    """It speaks for no cluster. Its member list may be out of date, or from another cluster.

    - `is_busy`: it has not examined its files yet, or they are changing.
    - `is_damaged`: it has, or may soon have, files that it cannot vouch for.
    - `sealed_for`: None unless it is sealed; see `Seal.origin`.
    - `is_listening`: it is about to run, unless it hears of a reason not to.
    - `founds`: if it has never had files, the ID of the cluster that its flags describe.
    - `is_founder`: it is unborn, and may be the one that gives birth.
    - `new_id`, `replaces`: it asks the leader to replace one member ID with the other, or to add
      the first if the second is 0.
    """

    members: list[Member] = msgspec.field(default_factory=list, name="seats")
    is_busy: bool = False
    is_damaged: bool = False
    sealed_for: int | None = None
    is_listening: bool = False
    founds: int = 0
    is_founder: bool = False
    new_id: Id = 0
    replaces: int = 0

    def is_offer_to(self, other: State) -> bool:
        """Whether this process offers a new ID to `other`'s cluster."""
        return bool(self.new_id) and (self.cluster, self.origin) == (other.cluster, other.origin)


class RunningEtcd(_Process, tag="etcd"):
    """It does not say how far it has come, so it may be ahead of anyone."""

    etcd: EtcdProgress | None = EtcdProgress(*[2**63 - 1] * 5)


Description = Running | Waiting | RunningEtcd


class Order(msgspec.Struct, frozen=True, tag_field="kind", tag="order"):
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


def is_damaged(state: Description) -> bool:
    """Whether this process cannot vouch for the files that it describes."""
    return state.is_damaged if isinstance(state, Waiting) else isinstance(state, RunningEtcd)


def sealed_for(state: Description) -> int | None:
    return state.sealed_for if isinstance(state, Waiting) else None


encode = msgspec.msgpack.Encoder().encode


def read_message(data: bytes) -> Description | Order:
    """Also accepts the request with which etcd opens a stream. Raises ValueError."""
    if data.startswith(ETCD_GREETING):
        cluster, member = _id_header(data, b"X-Etcd-Cluster-ID"), _id_header(data, b"X-Server-From")
        return RunningEtcd(cluster=cluster, member=member)
    try:
        message: Running | Waiting | Order = msgspec.msgpack.decode(
            data, type=Running | Waiting | Order
        )
        for seat in (
            message.seats if isinstance(message, Order) else message.members + message.around
        ):
            if seat.peerURLs != [NO_PEER_URL]:
                check_peer_urls(seat.peerURLs)
    except (RecursionError, ApplyError) as error:
        raise ValueError(f"sent an invalid description: {error!r}") from error
    return message


def read_description(data: bytes) -> Description:
    """Raises ValueError."""
    if isinstance(message := read_message(data), Order):
        raise ValueError("sent an order in place of a description")
    return message


def _id_header(request: bytes, name: bytes) -> int:
    found = re.search(rb"\r\n%b: ([0-9a-f]{1,16})\r\n" % name, request, re.IGNORECASE)
    if found is None:
        raise ValueError(f"sent an HTTP request without {name.decode()}")
    return int(found[1], 16)
