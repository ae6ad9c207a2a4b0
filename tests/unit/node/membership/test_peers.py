"""Which peers a member connects to, including when its own log is stale."""

from __future__ import annotations

import msgspec
import pytest

from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.lineage import Lineage, Summary
from esker.node.apply.members import ChangeKind, MemberChange, Members
from esker.node.files.bootstrap import MemberIdentity
from esker.node.identity.description import Running, read_description
from esker.node.membership.peers import Peers
from esker.protocol.messages import Member, MemberUpdateRequest
from esker.raft.core.errors import Diverged
from tests.memory_backend import MemoryBackend

ORIGIN = 77


def member(number: int, *urls: str) -> Member:
    return Member(number, f"n{number}", list(urls or [f"http://n{number}:1"]))


def describe(index: int, *members: Member, origin: int = 0) -> bytes:
    return msgspec.msgpack.encode(Running(index, list(members), origin))


class Stage:
    """Member 1, whose log knows 2 and 3 and has been applied up to index 10."""

    def __init__(self, *, origin: int = ORIGIN, joins: bool = False) -> None:
        self.members = Members(MemoryBackend())
        self.lineage = Lineage(MemoryBackend())
        self.diverged: list[Exception] = []
        self.applied = 0
        self.removed: list[str] = []
        found = [(number, [f"http://n{number}:1"]) for number in (1, 2, 3)]
        if not joins:
            self.members.bootstrap([member(number) for number, _ in found])
            self.members.publish(MemberAttributesRequest(1, "n1", [], origin))
            self.applied = 10
        self.peers = Peers(
            self.members,
            MemberIdentity(1, 5, "token", found if joins else [], origin=origin),
            lambda: self.applied,
            description=lambda: Running(self.applied, self.members.list(), origin),
            lineage=self.lineage,
            diverged=self.diverged.append,
            told=print,
            removed_by_log=lambda: self.removed.append("log"),
            removed_by_peer=lambda: self.removed.append("peer"),
        )
        self.changes = 0
        self.peers.observe(self.changed)

    def changed(self) -> None:
        self.changes += 1

    @property
    def known(self) -> set[int]:
        return set(self.peers.peers)


ALL = tuple(member(number) for number in (1, 3, 4, 5))


def test_description_is_used_until_the_log_catches_up() -> None:
    stage = Stage()
    assert stage.known == {2, 3}
    stage.peers.learn(4, describe(10, *ALL))
    assert stage.known == {2, 3}, "it tells no more than the log"
    stage.peers.learn(4, describe(20, *ALL))
    assert stage.known == {2, 3, 4, 5}
    assert stage.changes == 1
    stage.peers.learn(3, describe(15, member(1), member(6)))
    assert stage.known == {2, 3, 4, 5}, "a newer one is known already"
    stage.applied = 19
    stage.members.apply(MemberChange(1, ChangeKind.ADD, member(4)))
    assert stage.known == {2, 3, 4, 5}
    stage.applied = 20
    stage.members.apply(MemberChange(1, ChangeKind.REMOVE, member(2)))
    assert stage.known == {3, 4}


def test_a_member_describes_its_own_log() -> None:
    stage = Stage()
    found = read_description(stage.peers.describe())
    assert (found.index, found.origin) == (10, ORIGIN)
    assert [each.ID for each in found.members] == [1, 2, 3]


def test_removed_members_stay_removed() -> None:
    stage = Stage()
    stage.members.apply(MemberChange(1, ChangeKind.REMOVE, member(3)))
    stage.peers.learn(2, describe(20, *ALL))
    assert stage.known == {2, 4, 5}
    assert stage.peers.is_removed(3)


def test_a_new_cluster_without_its_origin_ignores_unknown_members() -> None:
    """They may belong to an older cluster with the same ids, URLs and token."""
    stage = Stage(origin=0)
    stage.peers.learn(4, describe(20, *ALL))
    assert stage.known == {2, 3}
    stage.peers.learn(3, describe(20, *ALL))
    assert stage.known == {2, 3, 4, 5}


def test_members_of_an_older_cluster_are_rejected() -> None:
    """Until one of the two knows its origin, they cannot be told apart."""
    stage = Stage()
    with pytest.raises(ValueError, match="belongs to another cluster"):
        stage.peers.learn(2, describe(20, *ALL, origin=ORIGIN + 1))
    assert stage.known == {2, 3}
    stage.peers.learn(2, describe(20, *ALL, origin=ORIGIN))
    assert stage.known == {2, 3, 4, 5}
    Stage(origin=0).peers.learn(2, describe(20, *ALL, origin=ORIGIN + 1))


def test_joining_member_starts_with_the_discovered_peers() -> None:
    stage = Stage(joins=True)
    assert stage.known == {2, 3}
    stage.peers.learn(4, describe(20, member(1), member(2, "http://new:1"), member(4)))
    assert stage.peers.peers == {2: ["http://new:1"], 4: ["http://n4:1"]}
    stage.members.bootstrap([member(1), member(4)])
    stage.applied = 20
    stage.members.restore()
    assert stage.known == {4}


def test_joining_member_rejects_another_cluster_before_it_has_a_copy() -> None:
    """With its empty log, it would vote for any candidate there."""
    stage = Stage(joins=True)
    stage.peers.learn(2, describe(20, *ALL, origin=ORIGIN))
    with pytest.raises(ValueError, match="belongs to another cluster"):
        stage.peers.learn(2, describe(20, *ALL, origin=ORIGIN + 1))


def test_moved_member_is_tried_at_both_urls() -> None:
    stage = Stage()
    stage.peers.learn(2, describe(20, member(1), member(2, "http://new:1"), member(3)))
    assert stage.peers.peers[2] == ["http://n2:1", "http://new:1"]
    stage.applied = 20
    stage.members.update(MemberUpdateRequest(2, ["http://new:1"]))
    assert stage.peers.peers == {2: ["http://new:1"], 3: ["http://n3:1"]}


def test_a_member_learns_of_its_own_removal() -> None:
    stage = Stage()
    stage.members.apply(MemberChange(1, ChangeKind.REMOVE, member(3)))
    assert stage.removed == []
    stage.members.apply(MemberChange(2, ChangeKind.REMOVE, member(1)))
    assert (stage.known, stage.removed) == ({2}, ["log"])
    stage.peers.was_removed(describe(20, member(2), origin=ORIGIN + 1))
    assert stage.removed == ["log"], "another cluster has said so"
    stage.peers.was_removed(describe(20, member(2), origin=ORIGIN))
    assert stage.removed == ["log", "peer"]


def test_malformed_descriptions() -> None:
    stage = Stage()
    stage.peers.learn(2, b"")
    assert stage.known == {2, 3}
    for data in (b"\x90", b"\xc1", describe(20, member(2))[:-1]):
        with pytest.raises(ValueError):
            stage.peers.learn(2, data)


def conflicting(*members: Member) -> bytes:
    """The description of a member that is still in term 2 at index 20."""
    return msgspec.msgpack.encode(Running(20, list(members), ORIGIN, lineage=Summary(20, 2)))


def test_a_conflicting_member_is_rejected_and_a_conflicting_quorum_is_fatal() -> None:
    stage = Stage()
    stage.lineage.begin_term(10, 3, b"")
    for sender, fatal in ((2, 0), (2, 0), (3, 1)):
        with pytest.raises(ValueError, match="conflicts"):
            stage.peers.learn(sender, conflicting(*ALL))
        assert len(stage.diverged) == fatal
    assert stage.known == {2, 3}


def test_the_conflicting_quorum_may_be_one_of_new_members() -> None:
    stage = Stage()
    stage.lineage.begin_term(10, 3, b"")
    for sender, listed, fatal in ((4, (4,), 0), (5, (1, 4, 5), 1)):
        with pytest.raises(ValueError, match="conflicts"):
            stage.peers.learn(sender, conflicting(*map(member, listed)))
        assert len(stage.diverged) == fatal


def test_an_entry_that_contradicts_a_quorum_is_not_applied() -> None:
    stage = Stage()
    for sender in (2, 3):
        stage.peers.learn(sender, conflicting(*ALL))
    with pytest.raises(Diverged):
        stage.lineage.begin_term(11, 3, b"")
