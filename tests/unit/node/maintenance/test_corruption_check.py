"""Corruption checks: which hashes are comparable, and which member is blamed."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.hash_kv import HashKV
from esker.node.maintenance.corruption_check import (
    CorruptionCheck,
    CorruptMember,
    HashReply,
    HashRequest,
    differing,
)
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.protocol.messages import AlarmAction, AlarmRequest, AlarmType
from esker.raft.net.transport import CallFailed, PeerUnavailable

OWN, B, C = 1, 2, 3


@pytest.mark.parametrize(
    ("hashes", "members", "suspects"),
    [
        ({1: 5}, 3, []),
        ({1: 5, 2: 5}, 3, []),
        ({1: 5, 2: 5, 3: 6}, 3, [3]),
        ({1: 6, 2: 5, 3: 5}, 3, [1]),
        ({1: 5, 2: 6}, 3, [0]),
        ({1: 5, 2: 5, 3: 6, 4: 7}, 5, [0]),
        ({1: 5, 2: 5, 3: 5, 4: 6, 5: 7}, 5, [4, 5]),
        ({1: 5, 2: 5, 3: 6, 4: 6}, 4, [0]),
    ],
)
def test_members_that_differ(hashes: dict[int, int], members: int, suspects: list[int]) -> None:
    """The majority is counted over all members, not only those that responded."""
    assert differing(hashes, members) == suspects


class FakeCluster:
    """The leader of three members, at revision 20. `replies` holds its peers' responses."""

    def __init__(self) -> None:
        self.member_id, self.is_leader = OWN, True
        rows = [SimpleNamespace(ID=number) for number in (OWN, B, C)]
        self.members = SimpleNamespace(list=lambda: rows)
        self.raised: list[AlarmRequest] = []
        self.alarms = SimpleNamespace(raised=lambda member, alarm: member in self.old_alarms)
        self.old_alarms: set[int] = set()
        self.store = SimpleNamespace(current_rev=20, compact_rev=10, compaction_hashes=[])
        self.applier = SimpleNamespace(members=self.members, alarms=self.alarms)
        self.config = SimpleNamespace()
        self.own: Any = [HashKV(5, 20, 10, 20)]
        self.transport = SimpleNamespace(call=self._call)
        self.peer_rpc = PeerRpc(self.transport)  # type: ignore[arg-type]
        self.replies: dict[int, HashReply | Exception] = {
            B: HashReply(5, 10, 20, 10),
            C: HashReply(5, 10, 20, 10),
        }
        self.queried: list[int] = []

    async def hash_kv(self, revision: int, compact_revision: int | None) -> HashKV:
        value = self.own.pop(0) if len(self.own) > 1 else self.own[0]
        if isinstance(value, Exception):
            raise value
        return value

    async def _call(self, member: int, kind: int, body: bytes, seconds: float) -> bytes:
        assert kind == PeerMethod.HASH_KV
        self.queried.append(msgspec.msgpack.decode(body, type=HashRequest).revision)
        reply = self.replies[member]
        if isinstance(reply, Exception):
            raise reply
        return msgspec.msgpack.encode(reply)

    def linearizable(self, done: Any) -> None:
        done(None)

    def propose(self, request: AlarmRequest, done: Any, caller: Any) -> None:
        self.raised.append(request)

    @property
    def suspects(self) -> list[int]:
        for request in self.raised:
            assert (request.action, request.alarm) == (AlarmAction.ACTIVATE, AlarmType.CORRUPT)
        return [request.memberID for request in self.raised]


def check_of(cluster: FakeCluster) -> CorruptionCheck:
    fake: Any = cluster
    return CorruptionCheck(fake.config, fake, fake, fake, fake.peer_rpc)


async def checked(cluster: FakeCluster) -> list[int]:
    await check_of(cluster).check_now()
    return cluster.suspects


@pytest.mark.parametrize(
    ("reply", "suspects"),
    [
        (HashReply(6, 10, 20, 10), [C]),
        (HashReply(6, 11, 20, 11), [C]),  # not comparable, but ahead in compactions
        (HashReply(6, 9, 20, 9), []),
        (HashReply(5, 10, 21, 10), [C]),
        (HashReply(None, 0, 19, 10), []),
        (PeerUnavailable("no"), []),
        (CallFailed("no"), []),
    ],
)
async def test_one_odd_response_among_good_ones(
    reply: HashReply | Exception, suspects: list[int]
) -> None:
    cluster = FakeCluster()
    cluster.replies[C] = reply
    assert await checked(cluster) == suspects


async def test_an_alarm_is_raised_once() -> None:
    cluster = FakeCluster()
    cluster.replies[C] = HashReply(6, 10, 20, 10)
    cluster.old_alarms = {C}
    assert await checked(cluster) == []


async def test_unstable_hash_blames_its_own_member() -> None:
    cluster = FakeCluster()
    cluster.own = [HashKV(5, 20, 10, 20), HashKV(6, 20, 10, 20)]
    assert await checked(cluster) == [OWN]


@pytest.mark.parametrize("error", [Compacted(20, 21), FutureRevision(20, 19)])
async def test_compaction_between_hashes_is_not_a_failure(error: Exception) -> None:
    cluster = FakeCluster()
    cluster.own = [HashKV(5, 20, 10, 20), error]
    assert await checked(cluster) == []
    cluster = FakeCluster()
    cluster.own = [error]
    assert await checked(cluster) == []


async def test_only_the_leader_checks() -> None:
    cluster = FakeCluster()
    cluster.is_leader = False
    assert await checked(cluster) == []
    assert cluster.queried == []


async def test_initial_check_fails_on_any_mismatch() -> None:
    cluster = FakeCluster()
    await check_of(cluster).check_at_start()
    cluster = FakeCluster()
    cluster.replies[B] = HashReply(6, 10, 20, 10)
    with pytest.raises(CorruptMember, match=r"revision 20 .* 2 \(hash"):
        await check_of(cluster).check_at_start()


async def test_the_newest_compaction_hash_is_compared_once() -> None:
    cluster = FakeCluster()
    check = check_of(cluster)
    cluster.store.compaction_hashes += [HashKV(111, 11, 10, 20), HashKV(112, 12, 11, 20)]
    with pytest.raises(CallFailed):
        await cluster.peer_rpc.serve(B, PeerMethod.HASH_KV, msgspec.msgpack.encode(HashRequest(0)))
    cluster.replies = {B: HashReply(112, 11, 20, 10), C: HashReply(7, 11, 20, 10)}
    await check.check_compactions()
    await check.check_compactions()
    assert cluster.suspects == [C]
    assert cluster.queried == [12, 12], "each compaction is compared once"


async def test_a_compaction_may_end_while_others_are_compared() -> None:
    """Compaction 4 finishes between the queries about compactions 3 and 2."""
    cluster = FakeCluster()
    check = check_of(cluster)
    cluster.store.compaction_hashes.extend(
        HashKV(100 + number, number, number, 20) for number in (2, 3)
    )
    cluster.replies = {B: HashReply(None, 0, 20, 10), C: PeerUnavailable("down")}
    calling = cluster.transport.call

    async def call(*arguments: object) -> bytes:
        cluster.store.compaction_hashes.append(HashKV(104, 4, 4, 20))
        return await calling(*arguments)

    cluster.transport.call = call
    await check.check_compactions()
    assert (cluster.queried, cluster.suspects) == ([3, 3, 2, 2], [])
