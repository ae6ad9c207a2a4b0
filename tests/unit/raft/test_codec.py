"""Encoding and decoding of messages and durable state."""

from __future__ import annotations

import msgspec
import pytest

from esker.raft import codec
from esker.raft.core.errors import StepRejected
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.step import check_message
from esker.raft.core.types import ConfState, Entry, Snapshot


def append(entries: list[Entry]) -> Message:
    return Message(type=MessageType.APPEND, to=2, sender=1, term=3, index=10, entries=entries)


@pytest.mark.parametrize(
    "message",
    [
        Message(type=99, to=2, sender=1, term=3),
        Message(type=MessageType.VOTE, term=-1),
        Message(type=MessageType.HEARTBEAT, context=-1),
        Message(type=MessageType.SNAPSHOT, snapshot=Snapshot(-1, 0)),
        append([Entry(3, 12)]),
        append([Entry(3, 11), Entry(3, 13)]),
        append([Entry(-1, 11)]),
    ],
)
def test_impossible_message_is_rejected(message: Message) -> None:
    with pytest.raises(StepRejected):
        check_message(codec.decode_message(codec.encode_message(message)), 2)


def test_deeply_nested_bytes_are_rejected() -> None:
    """This also holds for a field that this version does not know."""
    fields = msgspec.msgpack.encode([2] + [0] * 5 + [[], 0, None, False, 0, 0, False])
    deep = b"\xdc\x00\x0e" + fields[1:] + b"\x91" * 1_000_000 + b"\x90"
    assert codec.decode_message(fields) == Message(type=2)
    with pytest.raises(StepRejected, match=r"recursion|Stack overflow"):
        codec.decode_message(deep)


def test_fields_are_positional_and_later_ones_optional() -> None:
    # An older version wrote entries with fewer fields. They can still be decoded.
    old = msgspec.msgpack.encode([[5, 1], [5, 2, 1]])
    assert codec.decode_entries(old) == [Entry(5, 1), Entry(5, 2, 1)]


def test_a_configuration_with_the_former_joint_fields_is_readable() -> None:
    stored = b"\x93\x07\x02\x95\x92\x01\x02\x91\x03\x90\x90\xc2"
    assert codec.decode_snapshot(stored) == Snapshot(7, 2, ConfState((1, 2), (3,)))
