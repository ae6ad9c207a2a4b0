"""No message on the peer port can crash a member, either immediately or at its next start."""

from __future__ import annotations

import hashlib
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence

import msgspec
import pytest

from tests.cluster.harness import Cluster, Member, wait_until
from tests.cluster.peer import (
    HELLO_BYTES,
    PUT,
    ConfChangeType,
    Entry,
    EntryType,
    FrameType,
    Impostor,
    MessageType,
    Recorder,
    StreamKind,
    Verdict,
    conf_change,
    connect,
    hello,
    pack_frame,
    request,
    silent,
    snapshot_message,
)

NewCluster = Callable[..., Cluster]
Play = Callable[..., Impostor]

UINT64_MAX = (1 << 64) - 1


def cluster_id(member: Member) -> int:
    return int(member.client.status()["header"]["cluster_id"])


def check_unharmed(cluster: Cluster, members: list[Member]) -> None:
    """Check that these members are running, agree with each other, and accept writes."""
    assert [member.name for member in members if not member.running] == []
    for number, member in enumerate(members):
        member.wait_healthy()
        member.client.put(b"unharmed/%d" % number, member.name.encode())
    cluster.wait_same_history()


# Unknown callers


def test_unknown_callers_are_rejected(cluster: Cluster) -> None:
    first, second, third = cluster
    ids = {"cluster": cluster_id(first), "sender": second.id, "receiver": first.id}
    greeting = hello(**ids)
    silenced = [
        os.urandom(4096),
        b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + os.urandom(100),
        b"ESKX" + greeting[4:],
    ]
    for data in silenced:
        with connect(first.peer_url) as connection:
            connection.sendall(data)
            assert silent(connection) == b"", data[:20]
    rejected = {
        Verdict.WRONG_CLUSTER: hello(**{**ids, "cluster": 7}),
        Verdict.WRONG_MEMBER: hello(**{**ids, "receiver": third.id}),
        Verdict.UNKNOWN_SENDER: hello(**{**ids, "sender": 7}),
        Verdict.WRONG_VERSION: greeting[:4] + b"\x00\x09" + greeting[6:],
        Verdict.WRONG_KIND: greeting[:6] + b"\x77" + greeting[7:],
    }
    for verdict, data in rejected.items():
        with connect(first.peer_url) as connection:
            # Nothing is read after a rejected hello.
            connection.sendall(data + pack_frame(FrameType.MESSAGE, b"\xff" * 64))
            reply = silent(connection)
            assert reply[6] == verdict, (verdict.name, reply)
            assert struct.unpack(">Q", reply[8:16]) == (ids["cluster"],)
    check_unharmed(cluster, list(cluster))


def test_half_handshakes_are_ended(cluster: Cluster) -> None:
    first = cluster[0]
    greeting = hello(cluster=cluster_id(first), sender=cluster[1].id, receiver=first.id)
    waiting = [connect(first.peer_url) for _ in range(100)]
    for size, connection in enumerate(waiting):
        connection.sendall(greeting[: size % HELLO_BYTES])
    for connection in waiting:
        silent(connection)
        connection.close()
    check_unharmed(cluster, list(cluster))


def test_a_member_of_another_cluster(new_cluster: NewCluster) -> None:
    """Two clusters that each list a member of the other."""
    one, two = new_cluster(3).start(), new_cluster(3).start()
    for ours, theirs in ((one, two), (two, one)):
        moved = {"ID": ours[2].id, "peerURLs": [theirs[0].peer_url]}
        ours[0].client.call("cluster/member/update", moved)
        ours.members.pop().end()
    for cluster in (one, two):
        cluster.wait_healthy()
        cluster[0].client.put(b"key", cluster[0].peer_url.encode())
    names = {f"{cluster_id(cluster[0]):x}" for cluster in (one, two)}
    assert len(names) == 2
    for cluster in (one, two):
        logs = "\n".join(member.log() for member in cluster)
        wait_until("both ids are named", lambda c=cluster: all(name in _logs(c) for name in names))
        assert "belongs to cluster" in _logs(cluster), logs
        value = cluster[1].client.get(b"key")
        assert value is not None and value.value == cluster[0].peer_url.encode()


def _logs(cluster: Cluster) -> str:
    return "\n".join(line for m in cluster for line in m.log().splitlines() if "peer" in line)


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
    assert "belongs to another cluster" in first.log()
    check_unharmed(cluster, list(cluster))
    assert second.log().count("connection lost") == before


# Callers with the id of a member


@pytest.fixture
def stage(new_cluster: NewCluster) -> Iterator[tuple[Cluster, Play]]:
    """Two of three members are up. `play(member)` connects to one of them, posing as the third."""
    cluster = new_cluster().start()
    actor = cluster.followers()[0]
    ids = {"cluster": cluster_id(actor), "sender": actor.id}
    receivers = {member.name: member.id for member in cluster}
    actor.kill()
    open_ones: list[Impostor] = []

    def play(member: Member, kind: int = StreamKind.MESSAGES) -> Impostor:
        impostor = Impostor(member.peer_url, receiver=receivers[member.name], kind=kind, **ids)
        assert impostor.reply.verdict == Verdict.ACCEPTED
        open_ones.append(impostor)
        return impostor

    yield cluster, play
    for impostor in open_ones:
        impostor.connection.close()


def restart_all(cluster: Cluster) -> None:
    for member in cluster:
        if member.running:
            member.kill()
    cluster.start()
    check_unharmed(cluster, list(cluster))


def undecodable_entries() -> dict[str, list[Entry]]:
    """Entries that no member can decode: corrupt, or from another version."""
    deep = b"\x91" * 50_000 + b"\x90"
    data = {
        "garbage": os.urandom(64),
        "too short": b"\x01",
        "an unknown kind": request(99, 1, {}),
        "no map": request(PUT, 1, 17),
        "cut off": request(PUT, 1, {"key": b"k", "value": b"v" * 99})[:-9],
        "a key that is a number": request(PUT, 1, {"key": 5}),
        "a field nested 50,000 times": request(PUT, 1, {})[:-1] + b"\x81\xa1x" + deep,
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


def test_undecodable_proposals_never_enter_the_log(
    stage: tuple[Cluster, Play],
) -> None:
    cluster, play = stage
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
    check_unharmed(cluster, survivors)
    logs = "\n".join(member.log() for member in survivors)
    assert "rejected a message from member" in logs
    restart_all(cluster)


def test_good_proposals_beside_bad_ones(
    stage: tuple[Cluster, Play],
) -> None:
    """The stream stays open after a rejected proposal."""
    cluster, play = stage
    leader = cluster.wait_leader()
    impostor = play(leader)
    impostor.propose_data(b"\xff" * 20)
    impostor.propose_data(request(PUT, 1 << 60, {"key": b"forwarded", "value": b"v"}))
    impostor.settle()
    wait_until("the good one is there", lambda: leader.client.get(b"forwarded") is not None)
    check_unharmed(cluster, cluster.running())


def test_frames_that_break_the_rules(
    stage: tuple[Cluster, Play],
) -> None:
    cluster, play = stage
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
    assert "closing the connection of member" in member.log()
    check_unharmed(cluster, cluster.running())


def test_invalid_rpcs(stage: tuple[Cluster, Play]) -> None:
    """Each invalid request gets its own error, and the member keeps running."""
    cluster, play = stage
    bodies = [
        b"",
        b"\x80",
        b"\xff" * 30,
        os.urandom(100),
        b"\x82\xa4kind\x00\xa8peerURLs\x91\xa2\xff\xfe",
        b"\x82\xa4kind\x01\xa2ID\xff",
        b"\x81\xa8revision\xcf" + b"\xff" * 8,
        b"\x81\xa3IDs\xdd\xff\xff\xff\xff",
        b"\x81\xa1x" + b"\x91" * 50_000 + b"\x90",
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
            later_field = b"\x91" * 50_000 + b"\x90"
            frame = pack_frame(FrameType.MESSAGE, b"\xdc\x00\x0e" + deep + later_field)
            impostor.connection.sendall(frame)
            silent(impostor.connection)
    said = "".join(member.log() for member in cluster.running())
    assert "Traceback" not in said and "Fatal error" not in said
    check_unharmed(cluster, cluster.running())


def test_terms_near_the_largest_number(stage: tuple[Cluster, Play]) -> None:
    """Terms only increase, so a term near the maximum would be the cluster's last."""
    cluster, play = stage
    kinds = (MessageType.VOTE, MessageType.PRE_VOTE_RESPONSE, MessageType.HEARTBEAT_RESPONSE)
    for member in cluster.running():
        impostor = play(member)
        for term in (UINT64_MAX, 1 << 63, 1 << 60):
            for kind in kinds:
                impostor.send(kind, term=term, context=1, reject=True)
        impostor.settle()
    check_unharmed(cluster, cluster.running())
    assert max(int(member.client.status()["raftTerm"]) for member in cluster.running()) < 1000
    restart_all(cluster)


def test_entries_of_a_forged_leader(stage: tuple[Cluster, Play]) -> None:
    """A follower rejects entries that it could not apply, which would put it in a crash loop."""
    cluster, play = stage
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
    check_unharmed(cluster, cluster.running())
    restart_all(cluster)


def recorded(cluster: Cluster) -> Recorder:
    """Records what the peers send to the first member. `cluster` is not started yet."""
    first = cluster[0]
    recorder = Recorder(first.peer_url)
    first.flags["initial-advertise-peer-urls"] = recorder.url
    for member in cluster:
        known = member.flags["initial-cluster"].replace(first.peer_url, recorder.url)
        member.flags["initial-cluster"] = known
    return recorder


def replay(member: Member, streams: Sequence[bytes]) -> None:
    """Replay recorded connections, each over a new one."""
    for stream in streams:
        with connect(member.peer_url) as connection:
            connection.sendall(stream)
            connection.shutdown(socket.SHUT_WR)
            silent(connection)


def test_a_recorded_write_is_not_committed_again(new_cluster: NewCluster) -> None:
    """A follower forwards a put to the leader. An attacker records the connection and replays it
    after the key has been overwritten.
    """
    cluster = new_cluster()
    recorder = recorded(cluster)
    cluster.start()
    first, follower = cluster[0], cluster[1]
    if not first.leads:
        cluster.wait_leader().client.call("maintenance/transfer-leadership", {"targetID": first.id})
        wait_until("the first member leads", lambda: first.leads)
    follower.client.put(b"key", b"old value")
    streams = [bytes(stream) for stream in recorder.streams]
    assert any(b"old value" in stream for stream in streams)
    follower.client.put(b"key", b"new value")
    revision = first.client.revision()
    replay(first, streams)
    check_unharmed(cluster, list(cluster))
    found = first.client.get(b"key")
    assert found is not None and found.value == b"new value"
    assert first.client.revision() == revision + len(cluster.members)
    recorder.close()


def test_recorded_connections_of_several_terms(new_cluster: NewCluster) -> None:
    """Replaying votes, appends and forwarded writes is harmless."""
    cluster = new_cluster()
    recorder = recorded(cluster)
    cluster.start()
    for turn in range(3):
        leader = cluster.wait_leader()
        for member in cluster:
            for number in range(20):
                member.client.put(b"key/%d" % number, b"%d" % turn)
        leader.kill()
        cluster.start()
    streams = [bytes(stream) for stream in recorder.streams]
    assert len(streams) >= 4
    assert sum(map(len, streams)) > 5000
    replay(cluster[0], streams * 2)
    check_unharmed(cluster, list(cluster))
    restart_all(cluster)
    recorder.close()


def test_a_removed_member_is_notified(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    gone = cluster.followers()[0]
    ids = {"cluster": cluster_id(gone), "sender": gone.id, "receiver": leader.id}
    wait_until("peers are trusted", lambda: _removed(leader, ids["sender"]), 20)
    assert gone.wait_exit() in (0, 1)
    with connect(leader.peer_url) as connection:
        connection.sendall(hello(**ids))
        assert silent(connection)[6] == Verdict.REMOVED_SENDER
    check_unharmed(cluster, cluster.running())


def _removed(member: Member, number: int) -> bool:
    member.client.call("cluster/member/remove", {"ID": str(number)})
    return True


def snapshot_stream(message: bytes, state: bytes) -> bytes:
    """A complete snapshot stream with a valid checksum."""
    return (
        pack_frame(FrameType.SNAPSHOT_HEADER, struct.pack(">Q", len(state)) + message)
        + pack_frame(FrameType.SNAPSHOT_CHUNK, state)
        + pack_frame(FrameType.SNAPSHOT_END, hashlib.sha256(state).digest())
    )


def test_forged_snapshots_are_not_installed(
    stage: tuple[Cluster, Play],
) -> None:
    """Raft would start its log after the snapshot, and no later start could find the matching
    state.
    """
    cluster, play = stage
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
    check_unharmed(cluster, cluster.running())
    restart_all(cluster)


def test_snapshot_streams_that_break_the_rules(
    stage: tuple[Cluster, Play],
) -> None:
    cluster, play = stage
    member = cluster.running()[0]
    for data in (b"", os.urandom(500), pack_frame(FrameType.SNAPSHOT_HEADER, bytes(40))):
        with play(member, StreamKind.SNAPSHOT) as impostor:
            impostor.connection.sendall(data)
            impostor.connection.shutdown(socket.SHUT_WR)
            silent(impostor.connection)
    check_unharmed(cluster, cluster.running())
