"""The handshake with which every connection between members begins.

    Hello         "ESKR" | version u16 | kind u8 | 0 | cluster u64 | sender u64 | receiver u64
                  | challenge 16 bytes
    Answer        "ESKR" | version u16 | verdict u8 | 0 | cluster u64 | member u64
                  | response 16 bytes | challenge 16 bytes | description
    Confirmation  response 16 bytes | description

    description   length u32, and as many bytes

All numbers are big-endian. The side that connects sends the Hello. The other side sends its verdict
in the Answer, and the first side confirms.

A challenge is a random number, and the right response to it is the same number. So each side knows
that the other side is there at this moment. An attacker may record a connection and send its bytes
again. These bytes have the response to an old challenge, so the connection is refused. Without this
check, writes that were forwarded on the recorded connection would be committed a second time and
would put old values over newer values.

The handshake does not protect against an attacker who can read the ids on the network and answers
the challenge himself. Only TLS does.

The first eight bytes have the same form in all versions, so members of different versions can log
what is wrong.

A description is the membership as its sender knows it, written by the state machine. The receiver
may need it, because members may have been added or moved while it was away. The receiver may also
refuse the description. Then the connection ends.
"""

from __future__ import annotations

import secrets
import struct
from enum import IntEnum
from typing import NamedTuple

from esker.raft.net.transport import Membership

MAGIC = b"ESKR"
VERSION = 2
"""The version of the handshake, the frames and the messages. Members refuse every other version."""
CHALLENGE_BYTES = 16
DESCRIPTION_BYTES_MAX = 64 * 1024
"""The greatest length of a description. It is enough for some hundred members with their URLs."""

_PREFIX = struct.Struct(">4sHBx")
_HELLO = struct.Struct(">4sHBxQQQ16s")
_ANSWER = struct.Struct(">4sHBxQQ16s16s")
_LENGTH = struct.Struct(">I")
HELLO_BYTES = _HELLO.size


class StreamKind(IntEnum):
    """The purpose of a connection. A snapshot has its own connection, so that it does not delay
    heartbeats.
    """

    MESSAGES = 1
    SNAPSHOT = 2
    DISCOVER = 3
    """The side that connects only wants to read the Answer. It may have no ids yet; then it
    sends zeros.
    """


class Verdict(IntEnum):
    """The result of a Hello. The connection ends after every verdict except ACCEPTED.

    After UNKNOWN_SENDER the Confirmation is still read, because its description can make the sender
    known.
    """

    ACCEPTED = 0
    WRONG_VERSION = 1
    WRONG_CLUSTER = 2
    WRONG_MEMBER = 3
    UNKNOWN_SENDER = 4
    REMOVED_SENDER = 5
    WRONG_KIND = 6
    BUSY = 7


CONFIRMED = (Verdict.ACCEPTED, Verdict.UNKNOWN_SENDER)
"""The verdicts after which the side that connects sends a Confirmation."""


class NotAPeer(ValueError):
    """Raised when the other side does not use this protocol. The text says what it seems to use."""


OLD_RESPONSE = "gives the response to an old challenge; its connection may be a recording"


class PeerIdentity(NamedTuple):
    """The ids of this member and its cluster, and the membership. Every handshake of this member
    uses them.
    """

    cluster: int
    member: int
    membership: Membership


class Hello(NamedTuple):
    """The first message of the handshake: the ids of the side that connects, and the member that it
    wants to reach.

    If its sender uses another version of the protocol, only the first two fields are known.
    """

    version: int
    kind: int
    cluster: int = 0
    sender: int = 0
    receiver: int = 0
    challenge: bytes = b""

    @classmethod
    def new(cls, identity: PeerIdentity, kind: StreamKind, receiver: int) -> Hello:
        """Return a Hello to `receiver`, with a new challenge."""
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        return cls(VERSION, kind, identity.cluster, identity.member, receiver, challenge)

    @classmethod
    def discover(cls) -> Hello:
        """Return the Hello of a member that may have no ids yet."""
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        return cls(VERSION, StreamKind.DISCOVER, challenge=challenge)

    def pack(self) -> bytes:
        return _HELLO.pack(MAGIC, *self)


class Answer(NamedTuple):
    """The second message of the handshake: the verdict and the ids of the accepting side.

    If its sender uses another version of the protocol, only the first two fields are known.
    """

    version: int
    verdict: int
    cluster: int = 0
    member: int = 0
    response: bytes = b""
    challenge: bytes = b""
    description: bytes = b""

    @classmethod
    def new(cls, identity: PeerIdentity, hello: Hello, verdict: Verdict) -> Answer:
        """Return the answer to `hello`, with a new challenge."""
        cluster, member, membership = identity
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        description = membership.describe()
        return cls(VERSION, verdict, cluster, member, hello.challenge, challenge, description)

    def pack(self) -> bytes:
        return _ANSWER.pack(MAGIC, *self[:-1]) + _pack_description(self.description)


class Confirmation(NamedTuple):
    """The last message of the handshake, from the side that connects."""

    response: bytes
    description: bytes

    def pack(self) -> bytes:
        return self.response + _pack_description(self.description)


def read_hello(data: bytes) -> Hello | None:
    """Return the Hello at the beginning of `data`, or None while bytes are missing. It is
    HELLO_BYTES long.

    Raises NotAPeer if the other side does not use this protocol.
    """
    version = _read_version(data)
    if version not in (None, VERSION):
        return Hello(*_PREFIX.unpack_from(data)[1:])
    return Hello(*_HELLO.unpack_from(data)[1:]) if len(data) >= HELLO_BYTES else None


def read_response(data: bytes) -> Answer | None:
    """Return the Answer in `data`, or None while bytes are missing.

    Raises NotAPeer if the other side does not use this protocol.
    """
    version = _read_version(data)
    if version not in (None, VERSION):
        return Answer(*_PREFIX.unpack_from(data)[1:])
    description = _read_description(data, _ANSWER.size)
    if description is None:
        return None
    return Answer._make((*_ANSWER.unpack_from(data)[1:], description))


def read_confirmation(data: bytes) -> tuple[Confirmation, bytes] | None:
    """Return the Confirmation at the beginning of `data`, and the bytes after it. Return None while
    bytes are missing.

    Raises NotAPeer if the description is too long.
    """
    description = _read_description(data, CHALLENGE_BYTES)
    if description is None:
        return None
    rest = data[CHALLENGE_BYTES + _LENGTH.size + len(description) :]
    return Confirmation(data[:CHALLENGE_BYTES], description), rest


def _read_version(data: bytes) -> int | None:
    if data[: len(MAGIC)] != MAGIC[: len(data)]:
        if data.startswith(b"\x16"):
            raise NotAPeer("uses TLS, but this port does not")
        if data.startswith(b"HTTP/"):
            raise NotAPeer("answers in HTTP; perhaps it wants TLS")
        raise NotAPeer("does not use the protocol of members")
    return _PREFIX.unpack_from(data)[1] if len(data) >= _PREFIX.size else None


def _pack_description(description: bytes) -> bytes:
    """Return a description with its length in front. A description that is too long becomes empty.

    Members can do without a description, but they need the connection.
    """
    if len(description) > DESCRIPTION_BYTES_MAX:
        description = b""
    return _LENGTH.pack(len(description)) + description


def _read_description(data: bytes, at: int) -> bytes | None:
    start = at + _LENGTH.size
    if len(data) < start:
        return None
    length = _LENGTH.unpack_from(data, at)[0]
    if length > DESCRIPTION_BYTES_MAX:
        raise NotAPeer(f"describes its cluster in {length} bytes")
    return data[start : start + length] if len(data) >= start + length else None


def judge(identity: PeerIdentity, hello: Hello) -> Verdict:
    """Return the verdict on a Hello.

    The cluster is checked before the members, because the ids of members mean nothing in another
    cluster.
    """
    cluster, member, membership = identity
    if hello.version != VERSION:
        return Verdict.WRONG_VERSION
    if hello.kind == StreamKind.DISCOVER:
        return Verdict.ACCEPTED
    if hello.cluster != cluster:
        return Verdict.WRONG_CLUSTER
    if hello.receiver != member:
        return Verdict.WRONG_MEMBER
    if membership.is_removed(hello.sender):
        return Verdict.REMOVED_SENDER
    if not membership.knows(hello.sender):
        return Verdict.UNKNOWN_SENDER
    if hello.kind not in (StreamKind.MESSAGES, StreamKind.SNAPSHOT):
        return Verdict.WRONG_KIND
    return Verdict.ACCEPTED


def explain(identity: PeerIdentity, theirs: Hello | Answer, verdict: int) -> str:
    """Return the reason why a connection is refused, for the log of the side that received
    `theirs`.

    In the log, the text follows the words "peer <address>".
    """
    own = identity.member
    if verdict == Verdict.WRONG_VERSION:
        return f"uses version {theirs.version} of the protocol, this member version {VERSION}"
    if verdict == Verdict.WRONG_CLUSTER:
        return f"belongs to cluster {theirs.cluster:x}, ours is {identity.cluster:x}"
    texts: dict[int, str]
    if isinstance(theirs, Answer):
        texts = {
            Verdict.WRONG_MEMBER: f"is member {theirs.member:x}, not the expected one",
            Verdict.UNKNOWN_SENDER: f"does not know this member ({own:x})",
            Verdict.REMOVED_SENDER: f"says that this member ({own:x}) was removed",
            Verdict.BUSY: "already receives a snapshot from this member",
        }
        return texts.get(verdict, f"refuses this member ({own:x}): code {verdict}")
    texts = {
        Verdict.WRONG_MEMBER: f"wants to reach member {theirs.receiver:x}, but this is {own:x}",
        Verdict.REMOVED_SENDER: f"is member {theirs.sender:x}, which was removed",
        Verdict.UNKNOWN_SENDER: f"is member {theirs.sender:x}, which this member does not know",
        Verdict.BUSY: f"is member {theirs.sender:x}, whose first snapshot is not complete yet",
    }
    return texts.get(verdict, f"asks for an unknown kind of connection: {theirs.kind}")
