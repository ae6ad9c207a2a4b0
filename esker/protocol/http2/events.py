"""What an HTTP/2 connection reports to its caller."""

from __future__ import annotations

from typing import Any

from mypy_extensions import mypyc_attr

from esker.protocol.value import Value


@mypyc_attr(acyclic=True)
class Headers(Value):
    """A new request, or a response's headers or trailers. `head` is the parser's result, and
    `timeout` a request's `grpc-timeout`.
    """

    def __init__(self, stream: int, head: Any, timeout: bytes, ended: bool) -> None:
        self.stream, self.head, self.timeout, self.ended = stream, head, timeout, ended


@mypyc_attr(acyclic=True)
class Data(Value):
    """Part of a body. With `ended`, it is the last part."""

    def __init__(self, stream: int, data: bytes, ended: bool) -> None:
        self.stream, self.data, self.ended = stream, data, ended


@mypyc_attr(acyclic=True)
class Reset(Value):
    """The stream is gone: the peer has canceled it, or has violated the protocol on it."""

    def __init__(self, stream: int, code: int) -> None:
        self.stream, self.code = stream, code


@mypyc_attr(acyclic=True)
class GoAway(Value):
    """The server is closing the connection, and has not processed the streams after `stream`."""

    def __init__(self, stream: int, code: int, message: bytes) -> None:
        self.stream, self.code, self.message = stream, code, message


Event = Headers | Data | Reset | GoAway
