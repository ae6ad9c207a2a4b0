"""Proposals: the order in which they reach the log, and their fate when the leader dies."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from esker.node.api.errors import LeaderFailed, NoLeader, RequestTimedOut, TooManyRequests
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.api.messages import LeaseGrantRequest, LeaseRevokeRequest, PutRequest
from esker.node.apply.requests import Identity
from esker.node.replication.proposals import Proposals
from esker.raft.core.errors import ProposalDropped
from tests.unit.node.lone_member import LoneMember


async def test_a_new_proposal_does_not_overtake_a_held_one(member: LoneMember) -> None:
    consensus = member.parts.consensus
    responses: list[object] = []
    with patch.object(member.driver, "propose", side_effect=ProposalDropped("a transfer")):
        consensus.propose(PutRequest(b"key", b"first"), lambda _: responses.append("first"))
    consensus.propose(PutRequest(b"key", b"second"), lambda _: responses.append("second"))
    consensus.sweep()
    member.driver.apply()
    assert responses == ["first", "second"]


@pytest.mark.parametrize(("backlog", "admitted"), [(5000, 3), (5001, 2), (10_000, 2), (10_001, 0)])
async def test_revocations_are_admitted_behind_twice_the_backlog(
    member: LoneMember, backlog: int, admitted: int
) -> None:
    member.driver.commit_index = member.parts.replica.applied_index + backlog
    rejections: list[object] = []
    with patch.object(member.driver, "propose") as propose:
        for request in (PutRequest(b"key"), LeaseRevokeRequest(1), LeaseExpireRequest(1)):
            member.parts.consensus.propose(request, rejections.append)
    assert propose.call_count == admitted
    assert list(map(type, rejections)) == [TooManyRequests] * (3 - admitted)


async def test_unapplied_requests_count_whatever_the_present_permissions(
    member: LoneMember,
) -> None:
    """An entry before them may grant the permission."""
    consensus, auth = member.parts.consensus, member.parts.replica.applier.auth
    consensus.propose(LeaseRevokeRequest(7), lambda _: None, Identity("nobody", auth.revision))
    with patch.object(auth, "enabled", True):
        assert consensus.unapplied(LeaseRevokeRequest) == [LeaseRevokeRequest(7)]
    assert consensus.unapplied(LeaseGrantRequest) == []


def test_proposals_forwarded_to_a_dead_leader_are_lost() -> None:
    proposals = Proposals(1, first_id=0)
    responses: list[object] = []
    for number in (1, 2):
        proposals.register(number, None, responses.append, 1.0)
    proposals.fail_lost()
    assert responses == []
    proposals.leader_gone()
    proposals.register(3, None, responses.append, 1.0)
    assert proposals.take(1) is not None, "it was committed after all"
    for _ in range(2):
        proposals.fail_lost()
        assert [type(error) for error in responses] == [LeaderFailed]
    assert proposals.take(2) is None
    assert proposals.take(3) is not None, "it went to the next leader"


def test_a_held_proposal_outlives_a_dead_leader_but_not_its_deadline() -> None:
    proposals = Proposals(1, first_id=0)
    responses: list[object] = []
    for number in (1, 2, 3):
        proposals.register(number, None, responses.append, float(number))
        proposals.hold(number, b"entry")
    proposals.leader_gone()
    proposals.fail_lost()
    proposals.expire(1.5)
    proposals.withdraw(2)
    assert [type(error) for error in responses] == [RequestTimedOut, NoLeader]
    assert proposals.release_held() == {3: b"entry"}
    proposals.withdraw(3)
    assert proposals.take(3) is not None, "Raft has the entry, so it cannot be withdrawn"
