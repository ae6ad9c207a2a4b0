"""The two sides of a streaming RPC: a session takes its requests, and a sink its responses."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from mypy_extensions import mypyc_attr

from esker.mvcc.kv import Notice


@mypyc_attr(allow_interpreted_subclasses=True)
class Sink:
    """Sends a session's responses. Does nothing after `finish` or a disconnect.

    It is `full` while the client is falling behind. Responses sent anyway pile up in memory, so a
    session should wait for `Session.resume` if it can.
    """

    full = False

    @abstractmethod
    def send(self, responses: list[Any], now: bool = False) -> None:
        """Send each response as its own message, all in one write. With `now`, that write need not
        wait for those of other streams.
        """

    @abstractmethod
    def encode_ahead(self, notice: Notice) -> bool:
        """Encode a slice of a notice's events ahead of `send`. Return True once all are encoded."""

    @abstractmethod
    def finish(self, error: Exception | None = None) -> None:
        """End the stream, with `error` as its last message."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Session:
    """Serves one stream of requests. This one ignores them."""

    def receive(self, message: Any) -> None:
        """Handle the next request. An exception ends the stream."""

    def end_of_input(self) -> None:
        """The client will send no more requests, but is still reading."""

    def resume(self) -> None:
        """The sink is no longer full."""

    def close(self) -> None:
        """Release everything. Called exactly once, even after `Sink.finish`."""
