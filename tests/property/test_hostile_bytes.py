"""Every decoder on damaged or forged bytes.

Each must promptly return a value or raise its own error, and must not trust length fields.
"""

from __future__ import annotations

import asyncio
import hashlib
import struct
import tempfile
from collections.abc import Callable
from io import BytesIO
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from esker.bbolt.writer import BboltWriter
from esker.mvcc.revision import row_key
from esker.node.apply.requests import KINDS, decode, encode, identity_of
from esker.node.auth.jwt import SignedTokens
from esker.node.codec.json_codec import decoder
from esker.node.config.jwt_option import Signing
from esker.node.files.etcd_files.convert import ConversionError, check_etcd_file
from esker.node.files.etcd_files.rows import BUCKETS
from esker.node.lease.renewal import Renewal
from esker.node.maintenance.corruption_check import HashRequest
from esker.node.membership.reconfigure import ChangeRequest
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.node.replication.validate import check
from esker.node.replication.validate_txn import check_txn
from esker.protocol.errors import AuthOldRevision, InvalidAuthToken, RequestError
from esker.protocol.messages import TxnRequest
from esker.protocol.status import MalformedMessage
from esker.raft import codec
from esker.raft.core.errors import RaftError, StepRejected
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.types import Entry, Snapshot
from esker.raft.net.framing import FrameError, FrameParser, FrameType, pack_frame
from esker.raft.net.handshake import HELLO_BYTES, NotAPeer, read_hello, read_hello_reply
from esker.raft.net.snapshot_stream import receive_snapshot
from esker.raft.net.transport import CallFailed
from tests.unit.node.apply_fixture import Machine

FEW = settings(max_examples=settings.default.max_examples // 4)  # type: ignore[union-attr]

SCALARS = st.one_of(
    st.integers(-(2**63), 2**64 - 1), st.binary(max_size=9), st.text(max_size=9), st.booleans()
)
VALUES = st.recursive(
    SCALARS | st.none() | st.floats(),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=9), inner, max_size=4)
    ),
    max_leaves=8,
)
DEEP = b"\x91" * 20_000 + b"\x90"
LENGTHS = [b"\xdd", b"\xdf", b"\xc6", b"\xdb", b"\xc9"]
LIES = [head + b"\xff\xff\xff\xff" for head in LENGTHS]
BAD_TEXT = b"\xa2\xff\xfe"


def named(message: type) -> st.SearchStrategy[bytes]:
    """A msgpack map with some fields of `message`, whose values have any type."""
    names = st.sampled_from([*message.__struct_fields__, "later"])
    return st.dictionaries(names, VALUES, max_size=4).map(msgspec.msgpack.encode)


def spoiled(good: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    """Valid data that has been truncated, partly overwritten, or extended with other bytes."""
    lies = st.one_of(st.sampled_from([*LIES, BAD_TEXT, DEEP]), st.binary(max_size=4))

    def overwrite(data: bytes, at: int, lie: bytes) -> bytes:
        at %= len(data) + 1
        return data[:at] + lie + data[at + len(lie) :]

    place = st.integers(0, 10_000)
    return st.one_of(
        good,
        st.builds(lambda data, at: data[: at % (len(data) + 1)], good, place),
        st.builds(overwrite, good, place, lies),
        st.builds(lambda data, lie: data + lie, good, lies),
        st.builds(lambda lie: b"\x81\xa1x" + lie, lies),
    )


ENTRIES = st.sampled_from(sorted(KINDS)).flatmap(
    lambda kind: st.builds(
        lambda head, user, body: head + user + body,
        st.sampled_from([struct.pack(">BQ", kind, 7), struct.pack(">BQ", kind | 0x80, 7)]),
        st.sampled_from([b"", struct.pack(">QB", 3, 4) + b"root", struct.pack(">QB", 3, 200)]),
        spoiled(named(KINDS[kind])),
    )
)


@FEW
@given(ENTRIES | st.binary(max_size=30))
def test_entries(data: bytes) -> None:
    """Any request that decodes, and that a member would propose, is applied without crashing."""
    try:
        number, request = decode(data)
        if isinstance(request, TxnRequest):
            check_txn(request, 128)
        else:
            check(request)
    except (ValueError, RecursionError, RequestError):
        return
    machine = Machine()
    result = machine.entry(1, data)
    assert isinstance(number, int)
    assert result is None or isinstance(result, (msgspec.Struct, Exception, tuple))
    again = encode(number, request, identity_of(data))
    assert decode(again) == (number, request)
    machine.check()


NUMBERS = st.integers(-1, 2**64 - 1)
MESSAGES = st.builds(
    Message,
    type=st.sampled_from([*range(MessageType.TIMEOUT_NOW + 2), 99]),
    to=NUMBERS,
    sender=NUMBERS,
    term=NUMBERS,
    index=NUMBERS,
    entries=st.lists(
        st.builds(Entry, NUMBERS, NUMBERS, st.integers(0, 9), st.binary(max_size=9)), max_size=3
    ),
    snapshot=st.none() | st.builds(Snapshot, NUMBERS, NUMBERS),
    context=NUMBERS,
).map(codec.encode_message)


@given(spoiled(MESSAGES))
def test_messages(data: bytes) -> None:
    try:
        message = codec.decode_message(data)
    except StepRejected:
        return
    assert codec.decode_message(codec.encode_message(message)) == message


@pytest.mark.parametrize(
    "read", [codec.decode_entries, codec.decode_snapshot, codec.decode_hard_state]
)
@given(data=spoiled(MESSAGES))
def test_durable_state(read: Callable[[bytes], Any], data: bytes) -> None:
    """If corruption gets past the WAL's checksum, the decoders raise the error that the reader
    expects.
    """
    try:
        value = read(data)
    except (ValueError, RecursionError):
        return
    assert value is not None


@given(st.binary(max_size=100), st.sampled_from([b"", b"ESKR", b"ESKR\x00\x02"]))
@example(b"\xff" * HELLO_BYTES, b"ESKR")
def test_handshakes(rest: bytes, start: bytes) -> None:
    data = start + rest
    for read in (read_hello, read_hello_reply):
        try:
            message = read(data)
        except NotAPeer:
            continue
        assert b"ESKR".startswith(data[:4])
        assert message is None or message.version == int.from_bytes(data[4:6], "big")


FRAME_MAX = 1000


@given(
    st.lists(
        st.binary(max_size=40) | st.builds(pack_frame, st.integers(0, 255), st.binary(max_size=30))
    )
)
@example([b"\xff\xff\xff\xff\x01"])
@example([b"\0\0\0\0"])
@example([b"\0\0\x03\xe8\x01", b"x" * 998, b"y"])
def test_frames(pieces: list[bytes]) -> None:
    """The decoder never holds more than one frame, whatever length a frame claims."""
    parser, came, left = FrameParser(FRAME_MAX), 0, 0
    for piece in pieces:
        came += len(piece)
        try:
            for _, body in parser.feed(piece):
                left += len(body) + 5
        except FrameError:
            return
        assert parser._held == came - left <= FRAME_MAX + 4


class SnapshotReceiver:
    """Receives a snapshot."""

    def __init__(self) -> None:
        self.ended = ""
        self.messages: list[Message] = []

    def begin_snapshot(self, message: Message, size: int) -> SnapshotReceiver:
        return self

    def write(self, chunk: bytes) -> None:
        """Drop the data."""

    def finish(self) -> None:
        self.ended = "finished"

    def abort(self) -> None:
        self.ended = "aborted"

    def receive(self, message: Message) -> None:
        self.messages.append(message)


class Line:
    """A writer whose peer never reads."""

    transport: Any

    def __init__(self) -> None:
        self.transport = self
        self.said = b""

    def is_closing(self) -> bool:
        return False

    def writelines(self, pieces: list[bytes]) -> None:
        self.said += b"".join(pieces)

    async def drain(self) -> None:
        """Return immediately."""


NAMED = Message(type=MessageType.SNAPSHOT, to=2, sender=1, term=3, snapshot=Snapshot(5, 3))
HEADER = pack_frame(FrameType.SNAPSHOT_HEADER, struct.pack(">Q", 6) + codec.encode_message(NAMED))
STREAM = (
    HEADER
    + pack_frame(FrameType.SNAPSHOT_CHUNK, b"abc")
    + pack_frame(FrameType.SNAPSHOT_CHUNK, b"def")
    + pack_frame(FrameType.SNAPSHOT_END, hashlib.sha256(b"abcdef").digest())
)
HUGE = pack_frame(FrameType.SNAPSHOT_HEADER, b"\xff" * 8 + codec.encode_message(NAMED))


@given(spoiled(st.just(STREAM)))
@example(STREAM)
@example(HUGE)
@example(b"\xff\xff\xff\xff\x07")
@example(HEADER + pack_frame(FrameType.SNAPSHOT_CHUNK, b"more than six"))
def test_snapshot_streams(data: bytes) -> None:
    """The receiver completes an intact snapshot, and otherwise aborts and logs the reason."""
    receiver, line = SnapshotReceiver(), Line()

    async def receive() -> None:
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        await receive_snapshot(reader, line, receiver)  # type: ignore[arg-type]

    try:
        asyncio.run(receive())
    except (OSError, EOFError, FrameError, RaftError):
        assert receiver.messages == [] and receiver.ended in ("", "aborted")
        assert line.said[4:6] == b"\x06\0"
    else:
        assert len(receiver.messages) == 1 and receiver.ended == "finished"
        assert STREAM[len(HEADER) :] in data


REQUESTS = {
    PeerMethod.LEASE_RENEW: Renewal,
    PeerMethod.HASH_KV: HashRequest,
    PeerMethod.CHANGE_MEMBERS: ChangeRequest,
}


@FEW
@given(
    st.sampled_from(sorted(REQUESTS)).flatmap(
        lambda k: st.tuples(st.just(k), spoiled(named(REQUESTS[k])))
    )
)
def test_calls(case: tuple[PeerMethod, bytes]) -> None:
    kind, body = case
    received: list[Any] = []

    async def respond(request: Any) -> Any:
        received.append(request)
        return request

    calls = PeerRpc(None)  # type: ignore[arg-type]
    calls.register(kind, REQUESTS[kind], respond)
    try:
        asyncio.run(calls.serve(1, kind, body))
    except CallFailed:
        assert received == []
    else:
        assert type(received[0]) is REQUESTS[kind]


MACHINE = Machine()
SIGNED = SignedTokens(MACHINE.auth, Signing("HS256", b"secret", b"secret"), lambda: 1000.0)
GOOD = SIGNED.sign("alice", 1)
PARTS = st.one_of(
    st.sampled_from(
        [*GOOD.split("."), "", "e30", "W10", "bnVsbA", "*", "\0", "\udcff", "é", "A" * 9000]
    ),
    st.text(max_size=9),
)
TOKENS = st.lists(PARTS, max_size=5).map(".".join) | st.text(max_size=40)


@FEW
@given(TOKENS)
@example(GOOD)
@example("." * 9000)
def test_tokens(token: str) -> None:
    """A random string is never a valid token."""
    with pytest.raises((InvalidAuthToken, AuthOldRevision)):
        SIGNED.identify(token)


@FEW
@given(
    st.dictionaries(st.sampled_from(["username", "revision", "exp", "nbf", "x"]), VALUES) | VALUES
)
@example({"username": "alice", "revision": 1e300, "exp": 1e308})
@example({"username": "alice", "revision": 2**64 - 1, "exp": 2**64 - 1, "nbf": -(2**63)})
@example({"username": "\0", "revision": 0.5, "exp": 2000})
def test_signed_claims(claims: Any) -> None:
    """Claims of the wrong type are rejected even if the signature is valid."""
    try:
        payload = msgspec.json.encode(claims)
    except (TypeError, UnicodeEncodeError):
        return
    signing = SIGNED._signing
    token = SIGNED._codec.encode(payload, signing.private, algorithm=signing.method)
    with pytest.raises((InvalidAuthToken, AuthOldRevision)):
        SIGNED.identify(token)


@given(
    st.binary(max_size=60) | st.text(max_size=30).map(str.encode), st.sampled_from(sorted(KINDS))
)
def test_json_of_any_request(body: bytes, kind: int) -> None:
    message = KINDS[kind]
    try:
        assert type(decoder(message)(body)) is message
    except MalformedMessage as error:
        assert str(error)


def database() -> bytes:
    """A small etcd database with a row in each bucket."""
    file = BytesIO()
    writer = BboltWriter(file)
    for bucket in sorted(BUCKETS.values()):
        key = row_key(2, 0) if bucket == b"key" else b"\x08\x01"
        writer.add_bucket(bucket, [(key, b"\n\x01a\x10\x02")])
    writer.finish()
    return file.getvalue()


DATABASE = database()
META_BYTES = 3 * 4096


@FEW
@given(
    spoiled(st.just(DATABASE))
    | spoiled(st.just(DATABASE[META_BYTES:])).map(lambda pages: DATABASE[:META_BYTES] + pages)
)
def test_etcd_databases(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        try:
            check_etcd_file(file.name)
        except ConversionError as error:
            assert file.name in str(error)
