"""Members: ids, the first configuration, rejected changes, and the rows."""

from __future__ import annotations

import pytest

from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.downgrade import Downgrade
from esker.node.apply.members import (
    ChangeKind,
    MemberChange,
    Members,
    decode_change,
    first_members,
    new_cluster_id,
)
from esker.node.apply.responses import MembersResponse
from esker.node.replication.validate import check
from esker.node.services.maintenance import downgrade_target
from esker.protocol import errors
from esker.protocol.errors import (
    DowngradeInProgress,
    DowngradeVersionFormat,
    DowngradeVersionInvalid,
    InvalidArgument,
    NoDowngrade,
)
from esker.protocol.messages import DowngradeAction, DowngradeRequest, Member, MemberUpdateRequest
from tests.memory_backend import MemoryBackend

ADD, REMOVE, PROMOTE = ChangeKind
CLUSTER = {"a": ["http://a:1", "http://a:2"], "b": ["http://b:1"], "c": ["http://c:1"]}
A_LEARNER = Member(101, peerURLs=["http://l:1"], isLearner=True)


@pytest.fixture
def backend() -> MemoryBackend:
    return MemoryBackend()


@pytest.fixture
def members(backend: MemoryBackend) -> Members:
    """Three first voters and one learner that has not started."""
    members = Members(backend)
    members.bootstrap(first_members(CLUSTER, "token"))
    members.apply(change(ADD, A_LEARNER))
    return members


def change(kind: ChangeKind, member: Member) -> MemberChange:
    return MemberChange(1, kind, member)


def same_after_restart(members: Members, backend: MemoryBackend) -> bool:
    again = Members(backend)
    again.restore()
    again.check_invariants()
    return (again.list(), again.cluster_id, again.conf_state) == (
        members.list(),
        members.cluster_id,
        members.conf_state,
    )


# -- ids


def test_the_ids_are_etcds() -> None:
    """These are in the log of every etcd that is started without flags."""
    (member,) = first_members({"default": ["http://localhost:2380"]}, "etcd-cluster")
    assert (member.ID, new_cluster_id([member])) == (0x8E9E05C52164694D, 0xCDF818194E3A8C32)


# -- rejected changes


def test_check_and_changes_nothing(members: Members) -> None:
    voter = next(member for member in members.list() if not member.isLearner)
    before = members.list()
    rejections: list[tuple[MemberChange, type[Exception]]] = [
        (change(ADD, Member(voter.ID, peerURLs=["http://n:1"])), errors.MemberExists),
        (change(ADD, Member(0, peerURLs=["http://n:1"])), errors.InvalidArgument),
        (change(ADD, Member(2**64, peerURLs=["http://n:1"])), errors.InvalidArgument),
        (change(ADD, Member(100, peerURLs=["http://a:2"])), errors.PeerUrlExists),
        (change(ADD, Member(100, peerURLs=["http://n:1"] * 2)), errors.PeerUrlExists),
        (change(ADD, Member(100)), errors.MemberUrlsInvalid),
        (change(REMOVE, Member(100)), errors.MemberNotFound),
        (change(PROMOTE, Member(100)), errors.MemberNotFound),
        (change(PROMOTE, Member(voter.ID)), errors.NotLearner),
        (change(PROMOTE, A_LEARNER), errors.LearnerNotReady),
    ]
    for each, error in rejections:
        with pytest.raises(error):
            members.check(each)
    assert members.list() == before
    members.check_invariants()


def test_new_urls_leave_a_learner_a_learner(members: Members, backend: MemoryBackend) -> None:
    """In etcd such an update once promoted a learner."""
    members.update(MemberUpdateRequest(A_LEARNER.ID, ["http://l:9"]))
    assert members.is_learner(A_LEARNER.ID)
    assert members.get(A_LEARNER.ID) == Member(
        A_LEARNER.ID, peerURLs=["http://l:9"], isLearner=True
    )
    assert same_after_restart(members, backend)


def test_an_update_may_keep_urls_but_not_take_others(members: Members) -> None:
    members.update(MemberUpdateRequest(A_LEARNER.ID, ["http://l:1", "http://l:2"]))
    with pytest.raises(errors.PeerUrlExists):
        members.update(MemberUpdateRequest(A_LEARNER.ID, ["http://l:1", "http://b:1"]))
    with pytest.raises(errors.MemberUrlsInvalid):
        members.update(MemberUpdateRequest(A_LEARNER.ID))
    with pytest.raises(errors.MemberNotFound):
        members.update(MemberUpdateRequest(5, ["http://x:1"]))
    with pytest.raises(errors.MemberNotFound):
        members.publish(MemberAttributesRequest(5, "x"))


def test_a_removed_id_never_returns_but_its_urls_may(
    members: Members, backend: MemoryBackend
) -> None:
    gone = members.list()[0]
    assert members.apply(change(REMOVE, gone)) == MembersResponse(members.list())
    assert members.get(gone.ID) is None
    for each in (members, Members(backend)):
        each.restore()
        assert each.is_removed(gone.ID)
        assert not each.is_voter(gone.ID)
        assert not each.is_learner(gone.ID)
        with pytest.raises(errors.MemberExists):
            each.check(change(ADD, gone))
        each.check(change(ADD, Member(100, peerURLs=gone.peerURLs)))


# -- bytes


@pytest.mark.parametrize("context", [b"\xc1", b"\x80", b"\x93\x01\x02\x03", b"junk"])
def test_bytes_that_are_no_change(context: bytes) -> None:
    with pytest.raises(ValueError, match="malformed membership change"):
        decode_change(context)


def test_the_version_is_the_lowest_of_the_started_members(
    members: Members, backend: MemoryBackend
) -> None:
    a, b, c = (member.ID for member in first_members(CLUSTER, "token"))
    for number, version in ((a, 3), (b, 2), (c, 1)):
        members.publish(MemberAttributesRequest(number, "m", version=version))
    assert members.version == 1
    members.apply(change(REMOVE, Member(c)))
    assert members.version == 2, "the learner has not started, and does not count"
    members.publish(MemberAttributesRequest(b, "m", version=3))
    again = Members(backend)
    again.restore()
    assert again.version == members.version == 3


# -- downgrades: the row of an announced one, and the versions that may be announced


VALIDATE, ENABLE, CANCEL = DowngradeAction


def test_only_the_release_before_is_a_target() -> None:
    assert downgrade_target("3.6") == downgrade_target("3.6.31") == "3.6.0"
    for version in ("3", "v3.5", "3.5.0.1", "03.5", "3.5.0\n"):
        with pytest.raises(DowngradeVersionFormat):
            downgrade_target(version)
    for version in ("3.7.0", "3.5.0", "4.6.0"):
        with pytest.raises(DowngradeVersionInvalid):
            downgrade_target(version)


def test_announced_once_until_it_is_cancelled() -> None:
    backend = MemoryBackend()
    downgrade = Downgrade(backend)
    with pytest.raises(NoDowngrade):
        downgrade.apply(DowngradeRequest(CANCEL))
    downgrade.apply(DowngradeRequest(VALIDATE, "3.5.0"))
    assert downgrade.target == ""
    downgrade.apply(DowngradeRequest(ENABLE, "3.5.0"))
    for action in (VALIDATE, ENABLE):
        with pytest.raises(DowngradeInProgress):
            downgrade.apply(DowngradeRequest(action, "3.5.0"))
    again = Downgrade(backend)
    again.restore()
    assert again.target == downgrade.target == "3.5.0"
    again.apply(DowngradeRequest(CANCEL))
    assert again.target == ""
    downgrade.restore()
    assert downgrade.target == ""


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (DowngradeRequest(3, "3.5.0"), InvalidArgument),
        (DowngradeRequest(ENABLE), DowngradeVersionFormat),
        (DowngradeRequest(ENABLE, "3.5"), DowngradeVersionFormat),
    ],
)
def test_requests_that_are_not_proposed(request_: DowngradeRequest, error: type[Exception]) -> None:
    with pytest.raises(error):
        check(request_)
