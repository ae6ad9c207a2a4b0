"""The frames of HTTP/2 (RFC 9113, section 4): 9 bytes of header, then the payload.

length (3 bytes)  kind (1)  flags (1)  stream (4)  payload ...
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes that a client of HTTP/2 sends. No request in HTTP/1.1 begins with them, so the
server can tell the protocols apart.
"""

HEADER = Struct(">IBI")
"""The header of a frame: `length << 8 | kind`, the flags, and the number of the stream. The length
and the kind share a field here, because `struct` has no number of 3 bytes.
"""
HEADER_BYTES = HEADER.size
FRAME_BYTES = 16384
"""The size of the largest payload that each client must accept by RFC 9113. The server neither
sends nor accepts larger payloads.
"""


class Kind(IntEnum):
    DATA = 0
    HEADERS = 1
    PRIORITY = 2
    RST_STREAM = 3
    SETTINGS = 4
    PUSH_PROMISE = 5
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8
    CONTINUATION = 9


DATA, HEADERS = int(Kind.DATA), int(Kind.HEADERS)
"""The kinds that each call uses, as plain numbers. Python 3.11 needs ten times as long to find the
member of an enum.
"""

END_STREAM = ACK = 0x1
END_HEADERS = 0x4
PADDED = 0x8
WITH_PRIORITY = 0x20


class Setting(IntEnum):
    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class ErrorCode(IntEnum):
    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class ConnectionFailed(Exception):
    """Raised for an error that ends the whole connection."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code


def frame(kind: int, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    return HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def number(value: int) -> bytes:
    """Return the payload of a WINDOW_UPDATE or RST_STREAM frame."""
    return value.to_bytes(4)


def settings(values: dict[Setting, int]) -> bytes:
    """Return the payload of a SETTINGS frame."""
    return b"".join([key.to_bytes(2) + value.to_bytes(4) for key, value in values.items()])
