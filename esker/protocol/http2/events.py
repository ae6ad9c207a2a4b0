"""What an HTTP/2 connection reports to its caller."""

from __future__ import annotations

from typing import Any

import msgspec


class Headers(msgspec.Struct, frozen=True, gc=False):
    """A new request, or a response's headers or trailers. `head` is the parser's result, and
    `timeout` a request's `grpc-timeout`.
    """

    stream: int
    head: Any
    timeout: bytes
    ended: bool


class Data(msgspec.Struct, frozen=True, gc=False):
    """Part of a body. With `ended`, it is the last part."""

    stream: int
    data: bytes
    ended: bool


class Reset(msgspec.Struct, frozen=True, gc=False):
    """The stream is gone: the peer has canceled it, or has violated the protocol on it."""

    stream: int
    code: int


class GoAway(msgspec.Struct, frozen=True, gc=False):
    """The server is closing the connection, and has not processed the streams after `stream`."""

    stream: int
    code: int
    message: bytes


Event = Headers | Data | Reset | GoAway
