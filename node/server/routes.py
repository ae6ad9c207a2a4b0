"""Pairs the API's methods with the codec functions for their messages, and finds them by path."""

from __future__ import annotations

from collections.abc import Callable, Iterable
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


class _Functions:
    def __init__(self, method: Method, codec: Codec) -> None:
        response = method.sends or method.rpc.response
        self.decode, self.encode = codec.decoder(method.rpc.request), codec.encoder(response)
        self.frame, self.slices = codec.framer(response), codec.slicer(response)


class Route:
    """An API method with the functions for its messages in one format.

    They are built on first use, which keeps them out of the member's startup time.
    """

    def __init__(self, method: Method, codec: Codec) -> None:
        self.method = method
        self.codec = codec
        self._functions: _Functions | None = None

    def _get(self) -> _Functions:
        if self._functions is None:
            self._functions = _Functions(self.method, self.codec)
        return self._functions

    def decode(self, body: bytes) -> Any:
        return self._get().decode(body)

    def encode(self, response: object) -> bytes:
        return self._get().encode(response)

    def frame(self, response: object) -> bytes:
        """Encode a response as one message of a stream."""
        return self._get().frame(response)

    def slices(self, response: object) -> Any:
        """Return the steps that encode a long response, and None for a short one."""
        slices = self._get().slices
        return None if slices is None else slices(response)


def routes_of(methods: Iterable[Method], codec: Codec) -> dict[str, Route]:
    """Return the route of each path."""
    found = {}
    for method in methods:
        route = Route(method, codec)
        for path in filter(None, (method.rpc.path, method.rpc.old_path)):
            for version in VERSIONS:
                found[version + path] = route
    return found
