"""Proposals: their order in the log, their fate when the leader dies, and their execution."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from esker.mvcc.steps import keys_in_slice
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.members import ChangeKind, MemberChange
from esker.node.apply.requests import Identity, encode
from esker.node.replication.proposals import Proposals
from esker.protocol import messages as m
from esker.protocol.errors import LeaderFailed, NoLeader, RequestTimedOut, TooManyRequests
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.types import ConfState
from esker.raft.driver.state_machine import CommittedEntry
from tests.unit.node.apply_fixture import put_op
from tests.unit.node.lone_member import LoneMember


async def test_a_new_proposal_does_not_overtake_a_held_one(member: LoneMember) -> None:
    consensus = member.parts.consensus
    responses: list[object] = []
    with patch.object(member.driver, "propose", side_effect=ProposalDropped("a transfer")):
        consensus.propose(m.PutRequest(b"key", b"first"), lambda _: responses.append("first"))
    consensus.propose(m.PutRequest(b"key", b"second"), lambda _: responses.append("second"))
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
        for request in (m.PutRequest(b"key"), m.LeaseRevokeRequest(1), LeaseExpireRequest(1)):
            member.parts.consensus.propose(request, rejections.append)
    assert propose.call_count == admitted
    assert list(map(type, rejections)) == [TooManyRequests] * (3 - admitted)


async def test_unapplied_requests_count_whatever_the_present_permissions(
    member: LoneMember,
) -> None:
    """An entry before them may grant the permission."""
    consensus, auth = member.parts.consensus, member.parts.replica.applier.auth
    consensus.propose(m.LeaseRevokeRequest(7), lambda _: None, Identity("nobody", auth.revision))
    with patch.object(auth, "enabled", True):
        assert consensus.unapplied(m.LeaseRevokeRequest) == [m.LeaseRevokeRequest(7)]
    assert consensus.unapplied(m.LeaseGrantRequest) == []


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


# -- entries are executed in order, and a long one over several loop iterations


KEYS = 3 * keys_in_slice()


async def test_only_the_member_with_the_client_reads_the_ranges_of_a_txn(
    member: LoneMember,
) -> None:
    """A hundred ranges over all keys may be more than fits into memory. That may end one member,
    but not all of them, and not when they start again.
    """
    parts = member.parts
    everything = m.RequestOp(request_range=m.RangeRequest(b"\0", b"\0"))
    request = m.TxnRequest([], [put_op(b"k", b"v"), everything])
    data = encode(1 << 60, request)
    assert parts.replica.apply([CommittedEntry(1, 2, data, request)]) == 1
    assert (parts.replica.store.counts.puts, parts.replica.store.counts.ranges) == (1, 0)
    member.driver.commit_index = 1
    response = await parts.consensus.ask(request)
    assert [kv.key for kv in response.responses[1].kvs] == [b"k"]
    assert (parts.replica.store.counts.puts, parts.replica.store.counts.ranges) == (2, 1)


async def member_with_keys() -> LoneMember:
    member = LoneMember()
    await member.change(*(m.PutRequest(b"%05d" % number) for number in range(KEYS)))
    return member


async def test_a_long_entry_takes_several_loop_iterations_and_is_one_revision() -> None:
    member = await member_with_keys()
    parts = member.parts
    revision, index = parts.replica.store.current_rev, parts.replica.applied_index
    results: list[Any] = []
    parts.consensus.propose(m.PutRequest(b"a"), results.append)
    parts.consensus.propose(m.DeleteRangeRequest(b"0", b"1"), results.append)
    parts.consensus.propose(m.PutRequest(b"b"), results.append)
    turns = 0
    while len(results) < 3:
        await asyncio.sleep(0)
        count = parts.replica.store.view().range(b"0", b"1").count
        if len(results) == 1:
            turns += 1
            assert count == KEYS and parts.replica.applied_index == index + 1
    assert turns >= 3 and count == 0
    assert [result.revision for result in results] == [revision + 1, revision + 2, revision + 3]
    assert results[1].deleted == KEYS
    assert parts.replica.backend.applied() == (index + 3, 2)


async def test_a_change_of_the_configuration_is_committed_without_a_later_entry(
    member: LoneMember,
) -> None:
    """Hashes, copies and compactions wait for such a commit, also when no client writes."""
    replica, committed = member.parts.replica, list[int]()
    entry = CommittedEntry(1, 2, b"", MemberChange(1, ChangeKind.ADD, m.Member(6, peerURLs=["u"])))
    replica.apply_conf_change(entry, lambda accepted: ConfState(voters=(5, 6)))
    replica.backend.force_commit(lambda: committed.append(replica.backend.durable_index))
    assert committed == [1]


async def test_many_entries_take_several_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of them is short, but together they would stop the event loop for too long."""
    monkeypatch.setattr("esker.node.replication.replica.ITERATION_SECONDS", 0.0)
    replica = LoneMember().parts.replica
    requests = [m.PutRequest(b"%d" % number) for number in range(3)]
    entries = [
        CommittedEntry(index, 2, encode(index, request), request)
        for index, request in enumerate(requests, 1)
    ]
    assert replica.apply(entries) == 1
    assert replica.applied_index == 1 and replica.store.view().range(b"0", b"9").count == 1
    assert replica.backend.applied() == (0, 0)
    assert replica.apply(entries[1:2]) == 1
    assert replica.backend.applied() == (2, 2)
