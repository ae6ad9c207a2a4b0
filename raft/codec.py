"""Encodes and decodes entries, messages and durable state, for the network and the write-ahead log.

The hard state (term, vote and commit index) has a fixed length. All other values are MessagePack
arrays of the fields of a Struct in `raft.core`, in their order. A new field must be added at the
end, with a default, so that older bytes stay readable. All functions are pure.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import msgspec

from esker.raft.core.errors import StepRejected
from esker.raft.core.message import Message, MessageType
from esker.raft.core.types import Entry, HardState, Snapshot

_encoder = msgspec.msgpack.Encoder()
_message_decoder = msgspec.msgpack.Decoder(Message)
_hard_state = struct.Struct("<QQQ")
_types = frozenset(int(type_) for type_ in MessageType)

encode_message = encode_entries = encode_snapshot = _encoder.encode

decode_entries = msgspec.msgpack.Decoder(list[Entry]).decode
"""Decodes the result of `encode_entries`. Raises ValueError for other bytes."""
decode_snapshot = msgspec.msgpack.Decoder(Snapshot).decode
"""Decodes the description of a snapshot: index, term, configuration. Raises ValueError for other
bytes.
"""


def decode_message(data: bytes | memoryview) -> Message:
    """Decode a message and check its form.

    The type must be known, no number may be negative, and the indexes of appended entries must have
    no gap. Raises StepRejected for any other message. The core checks later whether the message
    makes sense.
    """
    try:
        message = _message_decoder.decode(data)
    except (ValueError, RecursionError) as error:  # The errors of msgspec are ValueErrors.
        raise StepRejected(f"malformed message: {error}") from error
    if message.type not in _types:
        raise StepRejected(f"unknown message type {message.type}")
    numbers = (
        message.to,
        message.sender,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.reject_hint,
        message.context,
    )
    if min(numbers) < 0:
        raise StepRejected(f"negative number in a message of type {message.type}")
    if message.type == MessageType.APPEND:
        _check_in_a_row(message.index, message.entries)
    snapshot = message.snapshot
    if snapshot is not None and (snapshot.index < 0 or snapshot.term < 0):
        raise StepRejected("negative number in a snapshot")
    return message


def _check_in_a_row(index: int, entries: Sequence[Entry]) -> None:
    for entry in entries:
        index += 1
        if entry.index != index or entry.term < 0:
            raise StepRejected(f"entry {entry.index} of term {entry.term} where {index} is due")


def encode_hard_state(state: HardState) -> bytes:
    """Encode a hard state as 24 bytes: term, vote, commit, little-endian."""
    return _hard_state.pack(*state)


def decode_hard_state(data: bytes | memoryview) -> HardState:
    """Decode the result of `encode_hard_state`. Raises ValueError for other bytes."""
    if len(data) != _hard_state.size:
        raise ValueError(f"a hard state of {len(data)} bytes")
    return HardState(*_hard_state.unpack(data))
