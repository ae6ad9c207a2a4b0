"""The bytes of the handshake, every verdict, and the limit on the frames that follow."""

from __future__ import annotations

import struct

import pytest

from esker.raft.core.versions import OLDEST_PEER_VERSION
from esker.raft.net.framing import (
    FrameError,
    FrameParser,
    FrameType,
    pack_frame,
    unpack_head,
)
from esker.raft.net.handshake import (
    CHALLENGE_BYTES,
    DESCRIPTION_BYTES_MAX,
    HELLO_BYTES,
    VERSION,
    Confirmation,
    Hello,
    HelloReply,
    NotAPeer,
    PeerIdentity,
    StreamKind,
    Verdict,
    judge,
    read_confirmation,
    read_hello,
    read_hello_reply,
)
from tests.unit.raft.transport_fixture import Roster

CHALLENGE, RESPONSE = bytes(range(16)), bytes(range(16, 32))
GOOD = Hello(VERSION, StreamKind.MESSAGES, cluster=0xC, sender=2, receiver=1)


def ours() -> PeerIdentity:
    """Member 1, which knows 2 and 3."""
    roster = Roster({2, 3})
    roster.removed.add(9)
    return PeerIdentity(0xC, 1, roster)


def test_layout() -> None:
    hello = Hello(2, StreamKind.SNAPSHOT, 0xC, 1, 2, CHALLENGE)
    data = hello.pack()
    ids = b"".join(n.to_bytes(8, "big") for n in (0xC, 1, 2))
    assert data == b"ESKR\x00\x02\x02\x06" + ids + CHALLENGE
    assert len(data) == HELLO_BYTES
    assert read_hello(data + b"more") == hello
    reply = HelloReply(2, Verdict.ACCEPTED, 0xC, 2, RESPONSE, CHALLENGE, b"us")
    data = reply.pack()
    ids = b"".join(n.to_bytes(8, "big") for n in (0xC, 2))
    assert data == b"ESKR\x00\x02\x00\x06" + ids + RESPONSE + CHALLENGE + b"\0\0\0\x02us"
    assert read_hello_reply(data) == reply
    confirmation = Confirmation(RESPONSE, b"them")
    assert confirmation.pack() == RESPONSE + b"\0\0\0\x04them"
    assert read_confirmation(confirmation.pack() + b"more") == (confirmation, b"more")


def test_incomplete_messages_are_waited_for() -> None:
    for data, read in (
        (GOOD._replace(challenge=CHALLENGE).pack(), read_hello),
        (HelloReply(2, 0, 0xC, 2, RESPONSE, CHALLENGE, b"us").pack(), read_hello_reply),
        (Confirmation(RESPONSE, b"them").pack(), read_confirmation),
    ):
        assert [read(data[:size]) for size in range(len(data))] == [None] * len(data)
        assert read(data) is not None


def test_a_description_that_is_too_long() -> None:
    """Its sender leaves it out; the receiver does not wait for it."""
    long = bytes(DESCRIPTION_BYTES_MAX + 1)
    assert read_confirmation(Confirmation(RESPONSE, long).pack()) == ((RESPONSE, b""), b"")
    with pytest.raises(NotAPeer):
        read_confirmation(RESPONSE + b"\x00\x10\x00\x00")


def test_challenges_are_new_each_time() -> None:
    hellos = [Hello.new(ours(), StreamKind.MESSAGES, 2) for _ in range(3)]
    replies = [HelloReply.new(ours(), hellos[0], Verdict.ACCEPTED) for _ in range(3)]
    assert len({each.challenge for each in (*hellos, *replies)}) == 6
    assert {each.response for each in replies} == {hellos[0].challenge}
    assert len(hellos[0].challenge) == CHALLENGE_BYTES


@pytest.mark.parametrize(
    ("hello", "verdict"),
    [
        (GOOD, Verdict.ACCEPTED),
        (GOOD._replace(kind=StreamKind.SNAPSHOT, sender=3), Verdict.ACCEPTED),
        (Hello.discover(), Verdict.ACCEPTED),
        (GOOD._replace(version=VERSION + 1), Verdict.WRONG_VERSION),
        (GOOD._replace(protocol=OLDEST_PEER_VERSION), Verdict.ACCEPTED),
        (GOOD._replace(protocol=200), Verdict.ACCEPTED),
        (GOOD._replace(protocol=OLDEST_PEER_VERSION - 1), Verdict.WRONG_VERSION),
        (GOOD._replace(cluster=0xD), Verdict.WRONG_CLUSTER),
        (GOOD._replace(receiver=4), Verdict.WRONG_MEMBER),
        (GOOD._replace(sender=4), Verdict.UNKNOWN_SENDER),
        (GOOD._replace(sender=1), Verdict.UNKNOWN_SENDER),
        (GOOD._replace(sender=0), Verdict.UNKNOWN_SENDER),
        (GOOD._replace(sender=9), Verdict.REMOVED_SENDER),
        (GOOD._replace(sender=9, receiver=4), Verdict.REMOVED_SENDER),
        (GOOD._replace(kind=99), Verdict.WRONG_KIND),
        # Ids of another cluster mean nothing here: the cluster is what is wrong.
        (GOOD._replace(cluster=0xD, sender=9, receiver=4), Verdict.WRONG_CLUSTER),
    ],
)
def test_verdicts(hello: Hello, verdict: Verdict) -> None:
    assert judge(ours(), hello) == verdict


# -- frames


@pytest.mark.parametrize("length", [0, 101, 0xFFFFFFFF])
def test_bad_length_is_rejected_before_its_body_comes(length: int) -> None:
    head = struct.pack(">IB", length, FrameType.MESSAGE)
    with pytest.raises(FrameError):
        list(FrameParser(100).feed(head))
    with pytest.raises(FrameError):
        unpack_head(head, 100)


def test_longest_permitted_frame() -> None:
    frame = pack_frame(FrameType.MESSAGE, bytes(99))
    assert list(FrameParser(100).feed(frame)) == [(FrameType.MESSAGE, bytes(99))]
