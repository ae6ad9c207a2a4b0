"""The handshake that starts every connection between members.

    Hello         "ESKR" | version u16 | kind u8 | protocol u8 | cluster u64 | sender u64
                  | receiver u64 | challenge 16 bytes
    HelloReply    "ESKR" | version u16 | verdict u8 | protocol u8 | cluster u64 | member u64
                  | response 16 bytes | challenge 16 bytes | description
    Confirmation  response 16 bytes | description

    description   length u32, then that many bytes

All numbers are big-endian. The dialing side sends the Hello, the accepting side replies with its
verdict, and the dialing side confirms.

A challenge is a nonce that the other side must echo, which proves that it is live. A replayed
recording echoes an old nonce, and is rejected. Otherwise the writes forwarded on the recorded
connection would be committed again, overwriting newer values with old ones. This does not stop an
attacker who can read the IDs off the network and respond to the challenge; only TLS does.

`version` is the layout of the handshake itself, and must match. `protocol` is the newest protocol
version that the sender speaks (`raft.core.versions`). Each side rejects a peer that is too old for
it, and accepts any newer one, which decides for itself.

A description is the sender's view of the membership, encoded by the state machine. The receiver may
need it if members were added or moved while it was down. It may also reject the description, which
closes the connection.
"""

from __future__ import annotations

import secrets
import struct
from enum import IntEnum
from typing import NamedTuple

from esker.raft.core.versions import OLDEST_PEER_VERSION, PROTOCOL_VERSION
from esker.raft.net.transport import Membership

ETCD_GREETING = b"GET /raft/stream/"
"""How etcd begins a stream to a peer. It tries that ten times per second."""
MAGIC = b"ESKR"
VERSION = 2
"""The handshake's layout. Members reject any other, so a change would prevent rolling upgrades."""
CHALLENGE_BYTES = 16
DESCRIPTION_BYTES_MAX = 64 * 1024
"""The maximum size of a description: enough for a few hundred members and their URLs."""

_PREFIX = struct.Struct(">4sHB")
_HELLO = struct.Struct(">4sHBBQQQ16s")
_REPLY = struct.Struct(">4sHBBQQ16s16s")
_LENGTH = struct.Struct(">I")
HELLO_BYTES = _HELLO.size


class StreamKind(IntEnum):
    """A connection's purpose. A snapshot gets its own, so that it does not delay heartbeats."""

    MESSAGES = 1
    SNAPSHOT = 2
    DISCOVER = 3
    """The two sides only exchange descriptions. The Hello has no IDs; confirming is optional."""


class Verdict(IntEnum):
    """The outcome of a Hello. Any verdict but ACCEPTED ends the connection.

    After UNKNOWN_SENDER the Confirmation is still read, because its description may introduce the
    sender.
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
"""The verdicts after which the dialing side sends a Confirmation."""


class NotAPeer(ValueError):
    """The other side does not speak this protocol. The message says what it seems to speak."""


OLD_RESPONSE = "sent the response to an old challenge; this may be a replay attack"


class PeerIdentity(NamedTuple):
    """This member's cluster ID, member ID and membership, as presented in every handshake."""

    cluster: int
    member: int
    membership: Membership


class Hello(NamedTuple):
    """The first handshake message: the dialing side's IDs, and the member that it wants to reach.

    If the sender uses another handshake version, only the first two fields are set.
    """

    version: int
    kind: int
    cluster: int = 0
    sender: int = 0
    receiver: int = 0
    challenge: bytes = b""
    protocol: int = PROTOCOL_VERSION

    @classmethod
    def new(cls, identity: PeerIdentity, kind: StreamKind, receiver: int) -> Hello:
        """A Hello to `receiver`, with a fresh challenge."""
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        return cls(VERSION, kind, identity.cluster, identity.member, receiver, challenge)

    @classmethod
    def discover(cls) -> Hello:
        """The Hello of a member that may not have IDs yet."""
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        return cls(VERSION, StreamKind.DISCOVER, challenge=challenge)

    def pack(self) -> bytes:
        return _HELLO.pack(MAGIC, self.version, self.kind, self.protocol, *self[2:-1])


class HelloReply(NamedTuple):
    """The second handshake message: the accepting side's verdict and IDs.

    If the sender uses another handshake version, only the first two fields are set.
    """

    version: int
    verdict: int
    cluster: int = 0
    member: int = 0
    response: bytes = b""
    challenge: bytes = b""
    description: bytes = b""
    protocol: int = PROTOCOL_VERSION

    @classmethod
    def new(cls, identity: PeerIdentity, hello: Hello, verdict: Verdict) -> HelloReply:
        """The reply to `hello`, with a fresh challenge."""
        cluster, member, membership = identity
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        description = membership.describe()
        return cls(VERSION, verdict, cluster, member, hello.challenge, challenge, description)

    def pack(self) -> bytes:
        head = _REPLY.pack(MAGIC, self.version, self.verdict, self.protocol, *self[2:-2])
        return head + _pack_description(self.description)


class Confirmation(NamedTuple):
    """The last handshake message, from the dialing side."""

    response: bytes
    description: bytes

    def pack(self) -> bytes:
        return self.response + _pack_description(self.description)


def read_hello(data: bytes) -> Hello | None:
    """The Hello in the first HELLO_BYTES of `data`, or None if incomplete. Raises NotAPeer."""
    version = _read_version(data)
    if version not in (None, VERSION):
        return Hello(*_PREFIX.unpack_from(data)[1:])
    if len(data) < HELLO_BYTES:
        return None
    _, _, kind, protocol, *rest = _HELLO.unpack_from(data)
    return Hello._make((VERSION, kind, *rest, protocol))


def read_hello_reply(data: bytes) -> HelloReply | None:
    """The HelloReply in `data`, or None if it is incomplete. Raises NotAPeer."""
    version = _read_version(data)
    if version not in (None, VERSION):
        return HelloReply(*_PREFIX.unpack_from(data)[1:])
    description = _read_description(data, _REPLY.size)
    if description is None:
        return None
    _, _, verdict, protocol, *rest = _REPLY.unpack_from(data)
    return HelloReply._make((VERSION, verdict, *rest, description, protocol))


def read_confirmation(data: bytes) -> tuple[Confirmation, bytes] | None:
    """The Confirmation at the start of `data` and the bytes after it, or None if it is incomplete.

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
            raise NotAPeer("responded with HTTP; it may require TLS")
        raise NotAPeer("does not speak the peer protocol")
    return _PREFIX.unpack_from(data)[1] if len(data) >= _PREFIX.size else None


def _pack_description(description: bytes) -> bytes:
    """Length-prefix a description. An oversized one is sent empty, because members can do without
    it but not without the connection.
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
        raise NotAPeer(f"sent an oversized cluster description of {length} bytes")
    return data[start : start + length] if len(data) >= start + length else None


def is_too_old(theirs: Hello | HelloReply) -> bool:
    """Whether this build has dropped the protocol version of the other side."""
    return theirs.protocol < OLDEST_PEER_VERSION


def explain_versions(theirs: Hello | HelloReply) -> str:
    """Like `explain`, if either side has dropped the other's protocol version."""
    return (
        f"speaks protocol version {theirs.protocol} and this member {PROTOCOL_VERSION}, which are"
        " too far apart; upgrade the cluster one release at a time, or stop all members and upgrade"
        " them together"
    )


def judge(identity: PeerIdentity, hello: Hello) -> Verdict:
    """The verdict on a Hello. The cluster ID comes first: member IDs mean nothing outside it."""
    cluster, member, membership = identity
    if hello.version != VERSION:
        return Verdict.WRONG_VERSION
    if hello.kind == StreamKind.DISCOVER:
        return Verdict.ACCEPTED
    if is_too_old(hello):
        return Verdict.WRONG_VERSION
    if hello.cluster != cluster:
        return Verdict.WRONG_CLUSTER
    # All the peers that a removed member knows may have new IDs by now. It must still be told.
    if membership.is_removed(hello.sender):
        return Verdict.REMOVED_SENDER
    if hello.receiver != member:
        return Verdict.WRONG_MEMBER
    if not membership.knows(hello.sender):
        return Verdict.UNKNOWN_SENDER
    if hello.kind not in (StreamKind.MESSAGES, StreamKind.SNAPSHOT):
        return Verdict.WRONG_KIND
    return Verdict.ACCEPTED


def explain(identity: PeerIdentity, theirs: Hello | HelloReply, verdict: int) -> str:
    """Why a connection was rejected, as logged after "peer <address>" on receiving `theirs`."""
    own = identity.member
    if theirs.version != VERSION:
        return f"uses handshake version {theirs.version}, but this member uses {VERSION}"
    if verdict == Verdict.WRONG_VERSION:
        return explain_versions(theirs)
    if verdict == Verdict.WRONG_CLUSTER:
        return (
            f"belongs to cluster {theirs.cluster:x}, ours is {identity.cluster:x}; members must be"
            " founded or restored with the same list, token and snapshot"
        )
    texts: dict[int, str]
    if isinstance(theirs, HelloReply):
        texts = {
            Verdict.WRONG_MEMBER: f"is member {theirs.member:x}, not the expected one",
            Verdict.UNKNOWN_SENDER: f"does not know this member ({own:x})",
            Verdict.REMOVED_SENDER: f"says that this member ({own:x}) was removed",
            Verdict.BUSY: "is already receiving a snapshot from this member",
        }
        return texts.get(verdict, f"rejected this member ({own:x}): code {verdict}")
    texts = {
        Verdict.WRONG_MEMBER: f"wants to reach member {theirs.receiver:x}, but this is {own:x}",
        Verdict.REMOVED_SENDER: f"is member {theirs.sender:x}, which was removed",
        Verdict.UNKNOWN_SENDER: f"is member {theirs.sender:x}, which this member does not know",
        Verdict.BUSY: f"is member {theirs.sender:x}, which is already sending a snapshot",
    }
    return texts.get(verdict, f"asks for an unknown kind of connection: {theirs.kind}")
