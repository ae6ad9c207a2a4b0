"""No message on the peer port can crash a member, either immediately or at its next start."""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Callable
from contextlib import ExitStack

import msgspec

from esker.raft.core.conf_change import ConfChangeType
from esker.raft.core.kinds import EntryType, MessageType
from esker.raft.core.types import Entry
from esker.raft.net.framing import FrameType, pack_frame
from esker.raft.net.handshake import StreamKind, Verdict
from tests.cluster.harness import Cluster, Member
from tests.cluster.node.peer import (
    PUT,
    Impostor,
    conf_change,
    request,
    silent,
    snapshot_message,
)

Play = Callable[..., Impostor]

UINT64_MAX = (1 << 64) - 1


def cluster_id(member: Member) -> int:
    return int(member.client.status()["header"]["cluster_id"])


def check_unharmed(cluster: Cluster) -> None:
    """Check that the running members accept writes, and agree with each other."""
    for member in cluster.running():
        member.wait_healthy()
        member.client.put(b"unharmed", member.name.encode())
    cluster.wait_same_history()


def test_a_member_of_an_older_cluster(cluster: Cluster) -> None:
    """It has a current member's IDs but a different origin. The real member stays connected."""
    first, second, _ = cluster
    ids = {"cluster": cluster_id(first), "sender": second.id, "receiver": first.id}
    older = msgspec.msgpack.encode({"index": 1, "members": [], "origin": 1})
    before = second.log().count("connection lost")
    for _ in range(5):
        with Impostor(first.peer_url, description=older, **ids) as impostor:
            assert impostor.reply.verdict == Verdict.ACCEPTED
            assert silent(impostor.connection) == b""
    check_unharmed(cluster)
    assert second.log().count("connection lost") == before


def undecodable_entries() -> dict[str, list[Entry]]:
    """Entries that no member can decode: corrupt, or from another version."""
    deep = b"\x91" * 500_000 + b"\x90"
    data = {
        "garbage": os.urandom(64),
        "too short": b"\x01",
        "an unknown kind": request(99, 1, {}),
        "no map": request(PUT, 1, 17),
        "cut off": request(PUT, 1, {"key": b"k", "value": b"v" * 99})[:-9],
        "a key that is a number": request(PUT, 1, {"key": 5}),
        "a field nested 500,000 times": request(PUT, 1, {})[:-1] + b"\x81\xa1x" + deep,
    }
    entries = {name: [Entry(0, 0, EntryType.NORMAL, each)] for name, each in data.items()}
    entries["an unknown entry type"] = [Entry(0, 0, 7, b"x")]
    entries["no change"] = [Entry(0, 0, EntryType.CONF_CHANGE, b"\xff\xff\xff")]
    of_no_kind = msgspec.msgpack.encode({"request_id": 1, "kind": 9, "member": {}})
    for name, context in (
        ("missing", b""),
        ("garbage", os.urandom(32)),
        ("of no kind", of_no_kind),
    ):
        change = (ConfChangeType.ADD_LEARNER, 99)
        entries[f"a change with context {name}"] = [conf_change(*change, context=context)]
    return entries


def undecodable_proposals_never_enter_the_log(cluster: Cluster, play: Play) -> None:
    survivors = cluster.running()
    leader = cluster.wait_leader()
    survivors[0].client.put(b"before", b"x")
    index = int(leader.client.status()["raftIndex"])
    before = leader.client.hash_kv()
    for member in survivors:
        impostor = play(member)
        for entries in undecodable_entries().values():
            impostor.propose(entries)
        impostor.settle()
    assert {member.client.hash_kv() for member in survivors} == {before}
    assert int(leader.client.status()["raftIndex"]) == index, "something entered the log"
    assert cluster.wait_leader() is leader


def frames_that_break_the_rules(cluster: Cluster, play: Play) -> None:
    member = cluster.running()[0]
    raw = [
        pack_frame(FrameType.MESSAGE, os.urandom(200)),
        pack_frame(FrameType.MESSAGE, b""),
        pack_frame(FrameType.PONG, b"12345678"),
        pack_frame(99, b"x"),
        pack_frame(FrameType.CALL, b"x"),
        struct.pack(">IB", 0, FrameType.MESSAGE),
        struct.pack(">IB", (1 << 32) - 1, FrameType.MESSAGE),
        pack_frame(FrameType.MESSAGE, msgspec.msgpack.encode([1, 2, 3, -4])),
        pack_frame(FrameType.MESSAGE, msgspec.msgpack.encode([77, *[1] * 11])),
    ]
    for data in raw:
        with play(member) as impostor:
            impostor.connection.sendall(data)
            silent(impostor.connection)


def invalid_rpcs(cluster: Cluster, play: Play) -> None:
    """Each invalid request gets its own error, and the member keeps running."""
    bodies = [
        b"",
        b"\x80",
        b"\xff" * 30,
        os.urandom(100),
        b"\x82\xa4kind\x00\xa8peerURLs\x91\xa2\xff\xfe",
        b"\x82\xa4kind\x01\xa2ID\xff",
        b"\x81\xa8revision\xcf" + b"\xff" * 8,
        b"\x81\xa3IDs\xdd\xff\xff\xff\xff",
        b"\x81\xa1x" + b"\x91" * 500_000 + b"\x90",
    ]
    for member in cluster.running():
        for kind in (*range(6), 0xFFFF):
            for body in bodies:
                with play(member) as impostor:
                    call = struct.pack(">IH", 1, kind) + body
                    impostor.connection.sendall(pack_frame(FrameType.CALL, call))
                    head = impostor.connection.recv(5)
                    assert head[4] == FrameType.REPLY, (kind, body[:40])
    deep = msgspec.msgpack.encode([2, *[0] * 5, [], 0, None, False, 0, 0, False])[1:]
    for member in cluster.running():
        with play(member) as impostor:
            later_field = b"\x91" * 500_000 + b"\x90"
            frame = pack_frame(FrameType.MESSAGE, b"\xdc\x00\x0e" + deep + later_field)
            impostor.connection.sendall(frame)
            silent(impostor.connection)


def terms_near_the_largest_number(cluster: Cluster, play: Play) -> None:
    """Terms only increase, so a term near the maximum would be the cluster's last."""
    kinds = (MessageType.VOTE, MessageType.PRE_VOTE_RESPONSE, MessageType.HEARTBEAT_RESPONSE)
    for member in cluster.running():
        impostor = play(member)
        for term in (UINT64_MAX, 1 << 63, 1 << 60):
            for kind in kinds:
                impostor.send(kind, term=term, context=1, reject=True)
        impostor.settle()
    assert max(int(member.client.status()["raftTerm"]) for member in cluster.running()) < 1000


def entries_of_a_forged_leader(cluster: Cluster, play: Play) -> None:
    """A follower rejects entries that it could not apply, which would put it in a crash loop."""
    leader = cluster.wait_leader()
    follower = next(member for member in cluster.running() if member is not leader)
    status = follower.client.status()
    index, term = int(status["raftIndex"]), int(status["raftTerm"])
    impostor = play(follower)
    for entries in undecodable_entries().values():
        forged = [Entry(term + 1, index + 1, each.type, each.data) for each in entries]
        impostor.send(
            MessageType.APPEND,
            term=term + 1,
            index=index,
            log_term=term,
            entries=forged,
            commit=index + 1,
        )
    impostor.settle()


def snapshot_stream(message: bytes, state: bytes) -> bytes:
    """A complete snapshot stream with a valid checksum."""
    return (
        pack_frame(FrameType.SNAPSHOT_HEADER, struct.pack(">Q", len(state)) + message)
        + pack_frame(FrameType.SNAPSHOT_CHUNK, state)
        + pack_frame(FrameType.SNAPSHOT_END, hashlib.sha256(state).digest())
    )


def forged_snapshots_are_not_installed(cluster: Cluster, play: Play) -> None:
    """Raft would start its log after the snapshot, and no later start could find the matching
    state.
    """
    leader = cluster.wait_leader()
    follower = next(member for member in cluster.running() if member is not leader)
    status = follower.client.status()
    index, term = int(status["raftIndex"]) + 1000, int(status["raftTerm"]) + 1
    for state in (b"", os.urandom(60_000), bytes(60_000)):
        with play(follower, StreamKind.SNAPSHOT) as impostor:
            ids = {"sender": impostor.sender, "receiver": impostor.receiver}
            message = snapshot_message(term=term, index=index, voters=(impostor.sender,), **ids)
            impostor.connection.sendall(snapshot_stream(message, state))
            assert b"damaged snapshot" in silent(impostor.connection)


def test_an_impostor_harms_no_member(cluster: Cluster) -> None:
    """It poses as a member that is down. `play(member)` connects it to one of the others."""
    actor = cluster.followers()[0]
    ids = {"cluster": cluster_id(actor), "sender": actor.id}
    receivers = {member.name: member.id for member in cluster}
    actor.kill()

    def play(member: Member, kind: int = StreamKind.MESSAGES) -> Impostor:
        impostor = Impostor(member.peer_url, receiver=receivers[member.name], kind=kind, **ids)
        assert stack.enter_context(impostor).reply.verdict == Verdict.ACCEPTED
        return impostor

    for attack in (
        undecodable_proposals_never_enter_the_log,
        frames_that_break_the_rules,
        invalid_rpcs,
        terms_near_the_largest_number,
        entries_of_a_forged_leader,
        forged_snapshots_are_not_installed,
    ):
        with ExitStack() as stack:
            attack(cluster, play)
        check_unharmed(cluster)
        assert len(cluster.running()) == 2, attack
    for member in cluster:
        member.kill()
    check_unharmed(cluster.start())
