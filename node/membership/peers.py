"""The set of peers to connect to. Implements `raft.net.transport.Membership`.

The member list normally comes from the log, but after downtime the local log is stale: the only
members that can send the missing entries may be new, or have new URLs. Members therefore exchange a
description: their member list and the log index it reflects. A member uses a received description
until its own log reaches that index.

A description also summarizes the sender's log (`node.apply.lineage`). Members whose logs conflict
reject each other, so neither can depose the other or overwrite it with a snapshot. A member that
conflicts with a quorum stops.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from esker.node.apply.lineage import Lineage, conflict
from esker.node.apply.members import Members
from esker.node.files.bootstrap import MemberIdentity
from esker.node.identity.description import Running, State, encode, read_description
from esker.protocol.messages import Member
from esker.raft.core.errors import Diverged


@dataclass(eq=False)
class Peers:
    """This member's peers.

    - `_newer`: the most recent description, kept until the local log reaches its index. A joining
      member starts with the members that it discovered.
    - `_heard`: each peer's latest description.
    - `applied()`: the index of the last entry reflected in `members`.
    - `told`: gets the descriptions of processes that want no stream.

    `removed_by_log` is called when this member applies its own removal, and
    `removed_by_peer` when a peer reports that removal. `diverged` is called when descriptions
    show that this member must stop.
    """

    members: Members
    identity: MemberIdentity
    applied: Callable[[], int]
    description: Callable[[], Running]
    lineage: Lineage
    diverged: Callable[[Diverged], None]
    told: Callable[[bytes], None]
    removed_by_log: Callable[[], None]
    removed_by_peer: Callable[[], None]

    def __post_init__(self) -> None:
        self.peers: dict[int, list[str]] = {}
        self._own = self.identity.member_id
        self._joined_origin = self.identity.origin
        self._newer = State(0, [Member(ID, peerURLs=urls) for ID, urls in self.identity.peers])
        self._observers: list[Callable[[], None]] = []
        self._heard: dict[int, State] = {}
        self.lineage.observers.append(self._term_begins)
        self.members.observe(self._update)
        self._update()

    def knows(self, member: int) -> bool:
        return member in self.peers

    def is_removed(self, member: int) -> bool:
        return self.members.is_removed(member)

    def observe(self, changed: Callable[[], None]) -> None:
        self._observers.append(changed)

    def describe(self) -> bytes:
        return encode(self.description())

    def was_removed(self, description: bytes) -> None:
        """A recovered cluster has removed all its former members, and has the same ID."""
        with suppress(ValueError):
            if self.description().is_same_cluster(read_description(description)):
                self.removed_by_peer()

    def learn(self, sender: int, description: bytes) -> None:
        """Adopt `sender`'s description if it is newer than the local log.

        Raises ValueError, and the connection must be closed, if the sender has a different origin:
        it belongs to an earlier cluster with the same flags. A new cluster has no origin at first
        and cannot detect such senders, so until then it ignores descriptions from unknown members.
        Also raises ValueError if the sender's log conflicts with ours.
        """
        if not description:
            return
        newer, own = read_description(description), self.members.origin
        expected = own if self.members.list() else self._joined_origin
        if newer.origin and expected and newer.origin != expected:
            problem = "belongs to another cluster, which was started with the same URLs and token"
            advice = (
                ". This member has no data from its own cluster yet. To join the other one instead,"
                " stop this member, move its data directory and any --wal-dir away, and start it"
            )
            raise ValueError(problem if own else problem + advice)
        if not own and self.members.list() and sender not in self.peers:
            return
        if newer.origin == own:
            self._compare(sender, newer)
        if newer.index > max(self.applied(), self._newer.index):
            self._newer = newer
            self._update()

    def _compare(self, sender: int, theirs: State) -> None:
        self._heard[sender] = theirs
        if index := conflict(self.lineage.summary(), theirs.lineage):
            if error := self._outvoted():
                self.diverged(error)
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
        own, heard = self.lineage.summary(), self._heard
        against = {peer: at for peer in heard if (at := conflict(own, heard[peer].lineage))}
        for members in (self.members.list(), *(heard[peer].members for peer in against)):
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
        members = self.members
        if members.get(self._own) is not None and self.applied() >= self._newer.index:
            self._newer = State(0, [])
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
            self.removed_by_log()
