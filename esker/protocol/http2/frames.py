"""HTTP/2 frames (RFC 9113, sections 4 and 6): a 9-byte header, then the payload.

length (3 bytes)  kind (1)  flags (1)  stream ID (4)  payload ...
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes from an HTTP/2 client. No HTTP/1.1 request starts this way."""

HEADER: Final = Struct(">IBI")
"""`length << 8 | kind`, flags and stream ID. `struct` has no 3-byte integer."""
_pack_header: Final = HEADER.pack
HEADER_BYTES: Final = 9
FRAME_BYTES: Final = 16384
"""The default maximum payload. We neither send nor accept larger frames."""
DEFAULT_WINDOW: Final = 65535
WINDOW_MAX: Final = 2**31 - 1
_SETTING: Final = Struct(">HI")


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


DATA: Final = int(Kind.DATA)
HEADERS: Final = int(Kind.HEADERS)
"""Plain integers for the hot path: looking up an enum member takes ten times as long."""

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
WITH_PRIORITY: Final = 0x20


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
    """A connection error (RFC 9113, section 5.4.1)."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


def frame(kind: int, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    return _pack_header(len(payload) << 8 | kind, flags, stream) + payload


def window_update(stream: int, increment: int) -> bytes:
    return frame(Kind.WINDOW_UPDATE, 0, stream, increment.to_bytes(4))


def rst_stream(stream: int, code: ErrorCode) -> bytes:
    return frame(Kind.RST_STREAM, 0, stream, code.to_bytes(4))


def go_away(last_stream: int, code: ErrorCode, message: str) -> bytes:
    return frame(Kind.GOAWAY, 0, 0, last_stream.to_bytes(4) + code.to_bytes(4) + message.encode())


def settings(values: dict[Setting, int]) -> bytes:
    """Return the payload of a SETTINGS frame."""
    return b"".join([_SETTING.pack(*item) for item in values.items()])


# The functions below raise ConnectionFailed.

_CONTROL_FRAMES: dict[int, tuple[bool | None, range]] = {
    Kind.PRIORITY: (True, range(5, 6)),
    Kind.RST_STREAM: (True, range(4, 5)),
    Kind.SETTINGS: (False, range(0, FRAME_BYTES, _SETTING.size)),
    Kind.PING: (False, range(8, 9)),
    Kind.GOAWAY: (False, range(8, FRAME_BYTES + 1)),
    Kind.WINDOW_UPDATE: (None, range(4, 5)),
}
"""Whether each kind of frame belongs to a stream (None: it may), and its valid lengths."""


def validate_control_frame(kind: int, stream: int, length: int) -> None:
    if kind in _CONTROL_FRAMES:
        on_stream, lengths = _CONTROL_FRAMES[kind]
        if on_stream is not None and on_stream != bool(stream):
            message = f"{Kind(kind).name} frame on stream {stream}"
            raise ConnectionFailed(ErrorCode.PROTOCOL_ERROR, message)
        if length not in lengths:
            message = f"{Kind(kind).name} frame of {length} bytes"
            raise ConnectionFailed(ErrorCode.FRAME_SIZE_ERROR, message)
    elif kind == Kind.PUSH_PROMISE:
        raise ConnectionFailed(ErrorCode.PROTOCOL_ERROR, "server push is not supported")


def parse_settings(payload: bytes) -> dict[int, int]:
    values = {}
    for key, value in _SETTING.iter_unpack(payload):
        if key == Setting.INITIAL_WINDOW_SIZE and value > WINDOW_MAX:
            raise ConnectionFailed(ErrorCode.FLOW_CONTROL_ERROR, f"window of {value} bytes")
        if (key == Setting.ENABLE_PUSH and value > 1) or (
            key == Setting.MAX_FRAME_SIZE and not FRAME_BYTES <= value < 1 << 24
        ):
            message = f"invalid {Setting(key).name}: {value}"
            raise ConnectionFailed(ErrorCode.PROTOCOL_ERROR, message)
        values[key] = value
    return values


def strip_padding(payload: bytes) -> bytes:
    if not payload:
        raise ConnectionFailed(ErrorCode.FRAME_SIZE_ERROR, "padded frame without a pad length")
    if payload[0] >= len(payload):
        raise ConnectionFailed(ErrorCode.PROTOCOL_ERROR, "padding is longer than the payload")
    return payload[1 : len(payload) - payload[0]]
