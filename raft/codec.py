"""The encoding of entries, messages and durable state, for the network and the WAL.

HardState has a fixed size. Everything else is a MessagePack array of a Struct's fields in
declaration order, so new fields must go at the end and have a default to keep old data readable.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from esker.raft.core.errors import StepRejected
from esker.raft.core.message import Message
from esker.raft.core.ready import HardState
from esker.raft.core.types import Entry, Snapshot

_encoder = msgspec.msgpack.Encoder()
_decode_message: Final = msgspec.msgpack.Decoder(Message).decode
_hard_state: Final = struct.Struct("<QQQ")
_pack_hard_state: Final = _hard_state.pack

encode_message: Final = _encoder.encode
encode_entries: Final = _encoder.encode
encode_snapshot: Final = _encoder.encode

decode_entries = msgspec.msgpack.Decoder(list[Entry]).decode
"""The inverse of `encode_entries`. Raises ValueError for malformed data."""
decode_snapshot = msgspec.msgpack.Decoder(Snapshot).decode
"""Decodes snapshot metadata. Raises ValueError for malformed data."""


def decode_message(data: bytes | memoryview) -> Message:
    """Raises StepRejected if `data` is malformed. The core checks the meaning later."""
    try:
        return _decode_message(data)
    except (ValueError, RecursionError) as error:  # msgspec's errors are ValueErrors.
        raise StepRejected(f"malformed message: {error}") from error


def encode_hard_state(state: HardState) -> bytes:
    """Encode a hard state as 24 bytes: term, vote, commit, little-endian."""
    return _pack_hard_state(state.term, state.vote, state.commit)


def decode_hard_state(data: bytes | memoryview) -> HardState:
    """The inverse of `encode_hard_state`. Raises ValueError for malformed data."""
    if len(data) != _hard_state.size:
        raise ValueError(f"a hard state of {len(data)} bytes")
    return HardState(*_hard_state.unpack(data))
