"""A transport and an event loop for tests that drive a protocol by hand."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class FakeTransport:
    """`written` holds all bytes. `closed` tells how the connection ended."""

    def __init__(self) -> None:
        self.written = b""
        self.reading = True
        self.closed = ""
        self.ended = False
        self.protocol: Any = None

    def get_extra_info(self, _name: str, _default: Any = None) -> Any:
        return None

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: bytes) -> None:
        if self.closed:
            raise RuntimeError("the handler is closed")  # as uvloop does
        self.written += data

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.ended = True

    def pause_reading(self) -> None:
        assert self.reading
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def get_protocol(self) -> Any:
        return self.protocol

    def is_reading(self) -> bool:
        return self.reading

    def close(self) -> None:
        self.closed = self.closed or "close"

    def abort(self) -> None:
        self.closed = "abort"

    def is_closing(self) -> bool:
        return bool(self.closed)


class FakeLoop:
    """Runs what was deferred when the test says so."""

    def __init__(self) -> None:
        self.soon: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []

    def call_soon(self, work: Callable[..., Any], *arguments: Any) -> None:
        self.soon.append((work, arguments))

    def run(self) -> int:
        iterations = 0
        while self.soon:
            work, arguments = self.soon.pop(0)
            work(*arguments)
            iterations += 1
        return iterations
