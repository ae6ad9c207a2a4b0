"""The set of peers to connect to. Implements `raft.net.transport.Membership`.

The member list normally comes from the log, but after downtime the local log is stale: the only
members that can send the missing entries may be new, or have new URLs. Members therefore exchange a
`Description`: their member list and the log index it reflects. A member uses a received description
until its own log reaches that index.

A description also summarizes the sender's log (`node.apply.lineage`). Members whose logs conflict
reject each other, so neither can depose the other or overwrite it with a snapshot. A member that
conflicts with a quorum stops.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Annotated

import msgspec

from esker.node.api.errors import ApplyError
from esker.node.api.messages import Member
from esker.node.apply.lineage import Lineage, Summary, conflict
from esker.node.apply.members import NOT_STARTED, Members, listed, past_at, urls_of
from esker.node.config.peer_urls import check_peer_urls
from esker.node.files.bootstrap import MemberIdentity
from esker.node.files.etcd_files.directory import EtcdProgress
from esker.node.replication.replica import Replica
from esker.raft.core.errors import Diverged
from esker.raft.core.types import NONE, Position
from esker.raft.net.handshake import ETCD_GREETING

RUNS_ETCD = EtcdProgress(*[2**63 - 1] * 5)
"""A running etcd does not say how far it has come, so it may be ahead of anyone."""


class Description(msgspec.Struct):
    """What a process says about itself and its cluster. A field that it does not know is zero.

    - `members`: the member list as of log entry `index`. Empty unless it runs Raft and has a state.
    - `cluster`, `origin`: the cluster's ID and random identifier (`node.apply.members.Members`).
    - `repaired`: the IDs that repairs have added.
    - `member`, `process`: its member ID, and a random number that identifies the process.
    - `token`, `source`: see `MemberIdentity`.
    - `position`: its Raft term and last entry, or its floor where that is further.
    - `is_damaged`: it has, or may soon have, files that it cannot vouch for.
    - `founds`: if its directory is empty, the ID of the cluster that its flags describe.
    - `new_id`, `replaces`: it asks the leader to replace one member ID with the other, or to add
      the first if the second is 0.
    - `to`: in a probe, the member whose peer URL the sender has dialed.
    - `etcd`: its directory still has etcd's files, which have come this far.
    - `recoveries`: the requests of the cluster spec that its cluster has carried out.
    - `replaced`: the origins of the clusters that those recoveries have replaced.
    - `fence`: what the spec's fence said when its cluster was recovered or founded.
    - `withdrawn`: the requests for a restore that must no longer be carried out.
    - `has_diverged`: its log conflicts with its cluster's, so it would stay down but for a request.
    - `awaits`: the request for which it has stopped.
    - `unlisted`: the IDs of the members that its cluster spec does not list.
    - `former_urls` and the fields after it: its cluster's past; see `Members`. `restored_at` has
      only the URLs at which a member has started, which includes the sender's own.
    """

    index: int
    members: list[Member]
    origin: int = 0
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
    new_id: Annotated[int, msgspec.Meta(ge=0)] = 0
    replaces: int = 0
    to: int = 0
    etcd: EtcdProgress | None = None
    recoveries: list[str] = []
    awaits: str = ""
    unlisted: list[int] = []
    former_urls: list[str] = []
    ancestor: int = 0
    root: int = 0
    restored_at: dict[str, int] = {}
    started_at: dict[str, int] = {}
    adopted: tuple[int, int] | None = None
    replaced: list[int] = []
    has_diverged: bool = False
    fence: str = ""
    withdrawn: list[str] = []

    @property
    def urls(self) -> frozenset[str]:
        return urls_of(self.members)

    @property
    def voters(self) -> list[int]:
        return [member.ID for member in self.members if not member.isLearner]

    @property
    def dropped_urls(self) -> frozenset[str]:
        """The former URLs that are no member's now. Empty if the cluster has left all of them."""
        return past_at(self.urls, self.former_urls) - self.urls

    def is_same_cluster(self, other: Description) -> bool:
        """A cluster has no origin until its first member has published its name."""
        has_origins = self.origin and other.origin
        return self.cluster == other.cluster and (not has_origins or self.origin == other.origin)

    def has_replaced(self, origin: int) -> bool:
        """A restore onto empty directories knows its original only from the snapshot."""
        return origin != 0 and origin in (self.ancestor, *self.replaced)

    def is_offer_to(self, other: Description) -> bool:
        """Whether this process offers a new ID to `other`'s cluster. One that has no origin yet
        must not take an offer that was meant for its predecessor.
        """
        return bool(self.new_id) and (self.cluster, self.origin) == (other.cluster, other.origin)


def description_of(
    replica: Replica, identity: MemberIdentity, process: int, position: Position
) -> Description:
    applier, members = replica.applier, replica.applier.members
    own = members.get(identity.member_id)
    restored_at = {
        url: min(time, members.origin or NOT_STARTED)
        for url, time in members.restored_at.items()
        if time != NOT_STARTED or (own is not None and url in own.peerURLs)
    }
    return Description(
        replica.applied_index,
        listed(members),
        members.origin,
        identity.cluster_id,
        repaired=[each.ID for each in members.list() if members.repair_of(each.ID).count],
        lineage=applier.lineage.summary(),
        member=identity.member_id,
        process=process,
        token=identity.token,
        source=identity.source,
        revision=replica.store.current_rev,
        has_leader=replica.leader != NONE,
        position=Position.furthest(position, identity.floor),
        has_auth=applier.auth.enabled,
        former_urls=members.former_urls,
        ancestor=members.ancestor,
        root=members.root,
        restored_at=restored_at,
        started_at=members.started_at,
        adopted=members.adopted,
    )


describe = msgspec.msgpack.Encoder().encode
_DECODE = msgspec.msgpack.Decoder(Description).decode


def read_description(data: bytes) -> Description:
    """Raises ValueError if `data` is not a description."""
    try:
        description = _DECODE(data)
        for member in description.members:
            check_peer_urls(member.peerURLs)
    except RecursionError as error:
        raise ValueError("sent a description that is nested too deeply") from error
    except ApplyError as error:
        raise ValueError(f"sent a description with invalid peer URLs: {error!r}") from error
    return description


def read_told(data: bytes) -> Description:
    """Like `read_description`, but also accepts the request with which etcd opens a stream."""
    if not data.startswith(ETCD_GREETING):
        return read_description(data)
    cluster, member = _id_header(data, b"X-Etcd-Cluster-ID"), _id_header(data, b"X-Server-From")
    return Description(0, [], cluster=cluster, member=member, is_damaged=True, etcd=RUNS_ETCD)


def _id_header(request: bytes, name: bytes) -> int:
    found = re.search(rb"\r\n%b: ([0-9a-f]{1,16})\r\n" % name, request, re.IGNORECASE)
    if found is None:
        raise ValueError(f"sent an HTTP request without {name.decode()}")
    return int(found[1], 16)


class Peers:
    """This member's peers.

    - `_newer`: the most recent description, kept until the local log reaches its index. A joining
      member starts with the members that it discovered.
    - `_heard`: each peer's latest description.
    - `applied()`: the index of the last entry reflected in `members`.
    - `told_observers`: get the descriptions of processes that want no stream.
    """

    def __init__(
        self,
        members: Members,
        identity: MemberIdentity,
        applied: Callable[[], int],
        *,
        description: Callable[[], Description],
        lineage: Lineage,
        diverged: Callable[[Diverged], None],
        removed_by_log: Callable[[], None],
        removed_by_peer: Callable[[], None],
    ) -> None:
        """`removed_by_log` is called when this member applies its own removal, and
        `removed_by_peer` when a peer reports that removal. `diverged` is called when descriptions
        show that this member must stop.
        """
        self.peers: dict[int, list[str]] = {}
        self.was_removed = removed_by_peer
        self.told_observers: list[Callable[[bytes], None]] = []
        self._description = description
        self._members = members
        self._own = identity.member_id
        self._joined_origin = identity.origin
        self._applied = applied
        self._removed_by_log = removed_by_log
        self._newer = Description(0, [Member(ID, peerURLs=urls) for ID, urls in identity.peers])
        self._observers: list[Callable[[], None]] = []
        self._lineage = lineage
        self._diverged = diverged
        self._heard: dict[int, Description] = {}
        lineage.observers.append(self._term_begins)
        members.observe(self._update)
        self._update()

    def knows(self, member: int) -> bool:
        return member in self.peers

    def is_removed(self, member: int) -> bool:
        return self._members.is_removed(member)

    def observe(self, changed: Callable[[], None]) -> None:
        self._observers.append(changed)

    def describe(self) -> bytes:
        return describe(self._description())

    def told(self, description: bytes) -> None:
        for observer in self.told_observers:
            observer(description)

    def learn(self, sender: int, description: bytes) -> None:
        """Adopt `sender`'s description if it is newer than the local log.

        Raises ValueError, and the connection must be closed, if the sender has a different origin:
        it belongs to an earlier cluster with the same flags. A new cluster has no origin at first
        and cannot detect such senders, so until then it ignores descriptions from unknown members.
        Also raises ValueError if the sender's log conflicts with ours.
        """
        if not description:
            return
        newer, own = read_description(description), self._members.origin
        expected = own if self._members.list() else self._joined_origin
        if newer.origin and expected and newer.origin != expected:
            problem = "belongs to another cluster, which was started with the same URLs and token"
            advice = (
                ". This member has no data from its own cluster yet. To join the other one instead,"
                " stop this member, move its data directory and any --wal-dir away, and start it"
            )
            raise ValueError(problem if own else problem + advice)
        if not own and self._members.list() and sender not in self.peers:
            return
        if newer.origin == own:
            self._compare(sender, newer)
        if newer.index > max(self._applied(), self._newer.index):
            self._newer = newer
            self._update()

    def _compare(self, sender: int, theirs: Description) -> None:
        self._heard[sender] = theirs
        if index := conflict(self._lineage.summary(), theirs.lineage):
            if error := self._outvoted():
                self._diverged(error)
            raise ValueError(
                f"has a log that conflicts with this member's at or before entry {index}:"
                " the cluster has lost writes"
            )

    def _term_begins(self) -> None:
        """Raise Diverged rather than apply an entry that contradicts a quorum. Otherwise send the
        new description, which makes a conflicting peer disconnect.
        """
        if error := self._outvoted():
            raise error
        for changed in self._observers:
            changed()

    def _outvoted(self) -> Diverged | None:
        """The error to stop with if a quorum conflicts with this member.

        The voters may have changed since the logs diverged, so the other side's member list counts
        too, if this member is on it.
        """
        own, heard = self._lineage.summary(), self._heard
        against = {peer: at for peer in heard if (at := conflict(own, heard[peer].lineage))}
        for members in (self._members.list(), *(heard[peer].members for peer in against)):
            voters = {each.ID for each in members if not each.isLearner}
            quorum = sorted(voters & against.keys())
            if len(quorum) > len(voters) // 2 and any(self._own == each.ID for each in members):
                return Diverged(
                    "this member's log conflicts with that of a quorum (members"
                    f" {', '.join(f'{peer:x}' for peer in quorum)}) at or before entry"
                    f" {min(against[peer] for peer in quorum)}"
                )
        return None

    def _update(self) -> None:
        """Recompute the peers after the member list or the description has changed."""
        members = self._members
        if members.get(self._own) is not None and self._applied() >= self._newer.index:
            self._newer = Description(0, [])
        peers = {each.ID: list(each.peerURLs) for each in members.list()}
        for each in self._newer.members:
            if not members.is_removed(each.ID):
                urls = peers.setdefault(each.ID, [])
                urls += [url for url in each.peerURLs if url not in urls]
        peers.pop(self._own, None)
        self.peers = peers
        self._heard = {peer: heard for peer, heard in self._heard.items() if peer in peers}
        for changed in self._observers:
            changed()
        if members.is_removed(self._own):
            self._removed_by_log()
