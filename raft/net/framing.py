"""The framing of peer connections.

    | 00 00 00 06 | 02 | body, 5 bytes |

A frame is the length of the rest (u32, big-endian), a one-byte type, and the body.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from librt.strings import read_u32_be


class FrameType:
    """Frame types on the wire. The dialing side sends the odd ones and the accepting side the even
    ones, except that both send DESCRIPTION when the membership changes.
    """

    MESSAGE: Final = 1
    PONG: Final = 2
    PING: Final = 3
    REPLY: Final = 4
    CALL: Final = 5
    SNAPSHOT_RESULT: Final = 6
    SNAPSHOT_HEADER: Final = 7
    SNAPSHOT_CHUNK: Final = 9
    SNAPSHOT_END: Final = 11
    DESCRIPTION: Final = 13


FRAME_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum frame length. The largest message is an append with one entry of
`--max-request-bytes`, which is well below this.
"""


class FrameError(Exception):
    """A peer sent a malformed or unexpected frame. The connection must be closed."""


_HEAD: Final = struct.Struct(">IB")
_pack_head: Final = _HEAD.pack
HEAD_BYTES: Final = 5
_LENGTH_BYTES: Final = 4


def pack_frame(kind: int, body: bytes) -> bytes:
    return _pack_head(len(body) + 1, kind) + body


def unpack_head(data: bytes, frame_bytes_max: int, at: int = 0) -> tuple[int, int]:
    """(type, body length) of the frame that starts `at`. Raises FrameError for a bad length."""
    length: int = read_u32_be(data, at)
    if not 1 <= length <= frame_bytes_max:
        raise FrameError(f"a frame of {length} bytes, at most {frame_bytes_max} are allowed")
    return data[at + _LENGTH_BYTES], length - 1


class FrameParser:
    """Splits a byte stream into frames.

    `_pending` holds the pieces of an incomplete frame, `_held` bytes in total. They are joined only
    once `_held` reaches `_needed`, so a long frame is copied once rather than once per piece.
    """

    __slots__ = ("_frame_bytes_max", "_held", "_needed", "_pending")

    def __init__(self, frame_bytes_max: int) -> None:
        self._frame_bytes_max = frame_bytes_max
        self._pending: list[bytes] = []
        self._held = 0
        self._needed = HEAD_BYTES

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the (type, body) of every frame that `data` completes, in order.

        Raises FrameError at the first invalid length. Exhaust the iterator before feeding more.
        """
        if self._held:
            self._pending.append(data)
            self._held += len(data)
            if self._held < self._needed:
                return
            data = b"".join(self._pending)
            self._pending.clear()
            self._held = 0
        at, size = 0, len(data)
        self._needed = HEAD_BYTES
        while size - at >= HEAD_BYTES:
            kind, length = unpack_head(data, self._frame_bytes_max, at)
            end = at + HEAD_BYTES + length
            if end > size:
                self._needed = end - at
                break
            yield kind, data[at + HEAD_BYTES : end]
            at = end
        if at < size:
            self._pending.append(data[at:])
            self._held = size - at
