"""Pairs the API's methods with the codec functions for their messages, and finds them by path."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, Protocol

from esker.mvcc.kv import Notice, WatchMessage
from esker.node.services.methods import Method

VERSIONS = ("/v3", "/v3beta")
"""Every path is served under both prefixes."""


class Codec(Protocol):
    """Provides the functions that decode and encode each message type in one format."""

    def decoder(self, request: type) -> Callable[[bytes], Any]: ...

    def encoder(self, response: type) -> Callable[[Any], bytes]: ...

    def framer(self, response: type) -> Callable[[Any], bytes]: ...

    def slicer(self, response: type) -> Callable[[Any], Any] | None: ...

    def encode_ahead(self, notice: Notice) -> bool: ...

    def frame_in_chunks(self, response: WatchMessage) -> list[bytes]: ...


class Route:
    """An API method with the functions for its messages in one format.

    `frame` encodes a response as one message of a stream, and `slices` encodes a long response in
    steps. The functions are built on first use, which keeps them out of the member's startup time.
    """

    def __init__(self, method: Method, codec: Codec) -> None:
        self.method = method
        self.codec = codec
        self._response = method.sends or method.rpc.response

    @cached_property
    def decode(self) -> Callable[[bytes], Any]:
        return self.codec.decoder(self.method.rpc.request)

    @cached_property
    def encode(self) -> Callable[[Any], bytes]:
        return self.codec.encoder(self._response)

    @cached_property
    def frame(self) -> Callable[[Any], bytes]:
        return self.codec.framer(self._response)

    @cached_property
    def slices(self) -> Callable[[Any], Any] | None:
        return self.codec.slicer(self._response)


def routes_of(methods: Iterable[Method], codec: Codec) -> dict[str, Route]:
    """Return the route of each path."""
    found = {}
    for method in methods:
        route = Route(method, codec)
        for path in filter(None, (method.rpc.path, method.rpc.old_path)):
            for version in VERSIONS:
                found[version + path] = route
    return found
