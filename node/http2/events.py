"""What an HTTP/2 connection reports to its caller."""

from __future__ import annotations

from typing import Any

import msgspec


class Headers(msgspec.Struct, frozen=True, gc=False):
    """A new request. `head` is the parser's result, and `timeout` the value of `grpc-timeout`."""

    stream: int
    head: Any
    timeout: bytes
    ended: bool


class Data(msgspec.Struct, frozen=True, gc=False):
    """Part of a request body. With `ended`, it is the last part."""

    stream: int
    data: bytes
    ended: bool


class Reset(msgspec.Struct, frozen=True, gc=False):
    """The stream is gone: the client has canceled it, or has violated the protocol on it."""

    stream: int


Event = Headers | Data | Reset
