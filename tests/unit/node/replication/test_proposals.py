"""Proposals: IDs are unique, each waiter is woken once, and late ones time out."""

from __future__ import annotations

import pytest

from esker.node.api.errors import LeaderFailed, NoLeader, RequestTimedOut
from esker.node.replication.proposals import Proposals


def test_ids_carry_the_member_and_never_repeat() -> None:
    proposals = Proposals(0xABCD1234, first_id=5)
    ids = [proposals.next_id() for _ in range(1000)]
    assert len(set(ids)) == 1000
    assert {request_id >> 48 for request_id in ids} == {0x1234}


def test_take_gives_the_decoded_request_once() -> None:
    proposals = Proposals(1, first_id=0)
    request = object()
    proposals.register(9, request, [].append, 1.0)
    taken = proposals.take(9)
    assert taken is not None
    assert taken.request is request
    assert proposals.take(9) is None


def test_an_id_registered_twice_is_a_bug() -> None:
    proposals = Proposals(1, first_id=0)
    proposals.register(9, None, [].append, 1.0)
    with pytest.raises(AssertionError, match="registered twice"):
        proposals.register(9, None, [].append, 1.0)


def test_expire_forgets_only_what_is_due() -> None:
    proposals = Proposals(1, first_id=0)
    early, late = [], []
    proposals.register(1, None, early.append, 1.0)
    proposals.register(2, None, late.append, 2.0)
    proposals.expire(1.5)
    assert ([type(error) for error in early], late) == ([RequestTimedOut], [])
    assert proposals.failed_total == 1
    assert proposals.take(1) is None
    assert proposals.take(2) is not None


def test_take_all_empties_the_registry() -> None:
    proposals = Proposals(1, first_id=0)
    proposals.register(1, None, [].append, 1.0)
    assert len(proposals.take_all()) == 1
    assert len(proposals) == 0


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
