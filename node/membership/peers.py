"""Peers: the other members, to which this member connects. It implements
`raft.net.transport.Membership`.

This member finds the members and their URLs in the log. But its log may be old, if the member did
not run for a while. Perhaps the cluster has new members since, or members have new URLs, and only
these members can send it the missing entries. So the members send each other a description: the
list of members, and the index of the log entry that it belongs to. This member uses a description
as long as its own log has not reached that index.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from esker.node.api.messages import Member
from esker.node.apply.members import Members
from esker.node.storage.bootstrap import MemberIdentity


class Description(msgspec.Struct):
    """The members of the cluster after the log entry `index`. `origin` is the random number of
    the cluster (`node.apply.members.Members`).
    """

    index: int
    members: list[Member]
    origin: int = 0


read_description = msgspec.msgpack.Decoder(Description).decode


class Peers:
    """The peers of this member.

    - `_newer`: the newest description, until this member's log has reached its index. A member that
      joins a running cluster begins with the members that it has found.
    - `applied()`: the index of the newest entry that `members` contains.
    """

    def __init__(
        self,
        members: Members,
        identity: MemberIdentity,
        applied: Callable[[], int],
        *,
        removed_by_log: Callable[[], None],
        removed_by_peer: Callable[[], None],
    ) -> None:
        """Begin with the members that are known at the start.

        `removed_by_log` is called when an entry of the log has removed this member, and
        `removed_by_peer` when another member says that this member was removed.
        """
        self.peers: dict[int, list[str]] = {}
        self.was_removed = removed_by_peer
        self._members = members
        self._own = identity.member_id
        self._applied = applied
        self._removed_by_log = removed_by_log
        self._newer = Description(0, [Member(ID, peerURLs=urls) for ID, urls in identity.peers])
        self._observers: list[Callable[[], None]] = []
        members.observe(self._follow)
        self._follow()

    def knows(self, member: int) -> bool:
        return member in self.peers

    def is_removed(self, member: int) -> bool:
        return self._members.is_removed(member)

    def observe(self, changed: Callable[[], None]) -> None:
        self._observers.append(changed)

    def describe(self) -> bytes:
        members = self._members
        return msgspec.msgpack.encode(Description(self._applied(), members.list(), members.origin))

    def learn(self, sender: int, description: bytes) -> None:
        """Use the description that the member `sender` has sent, if it is newer than this member's
        log.

        Raises ValueError if the sender has another origin. It then belongs to an older cluster with
        the same settings, and its connection must be closed. A new cluster has no origin at first,
        so its members cannot recognise such a sender. Until the cluster has an origin, they ignore
        the descriptions of unknown members.
        """
        if not description:
            return
        newer, own = read_description(description), self._members.origin
        if newer.origin and own and newer.origin != own:
            raise ValueError(
                "belongs to another cluster, which was started with the same URLs and token"
            )
        if not own and self._members.list() and sender not in self.peers:
            return
        if newer.index > max(self._applied(), self._newer.index):
            self._newer = newer
            self._follow()

    def _follow(self) -> None:
        """Compute the peers again, because the membership or the description has changed."""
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
        for changed in self._observers:
            changed()
        if members.is_removed(self._own):
            self._removed_by_log()
