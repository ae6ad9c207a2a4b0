"""Counts the calls of clients, for the metrics on /metrics."""

from __future__ import annotations

from collections.abc import Sequence

from esker.node.services.methods import Method

VERSIONS_MAX = 50
"""The number of client versions that are counted apart. A client can send any text as its version.
"""
VERSION_LENGTH_MAX = 32


class ApiCounters:
    """The numbers of calls and bytes since the member started.

    - `methods`: the methods of the API. Each method counts its own calls.
    - `received_bytes`, `sent_bytes`: the total size of the bodies of requests and of responses.
    - `healthy`, `unhealthy`: how often /health has given each of the two answers.
    - `versions`: the number of calls of gRPC clients that told their version, by the kind of the
      call (unary or stream) and the version.
    """

    def __init__(self, methods: Sequence[Method]) -> None:
        self.methods = methods
        self.received_bytes = 0
        self.sent_bytes = 0
        self.healthy = 0
        self.unhealthy = 0
        self.versions: dict[tuple[str, str], int] = {}

    def count_version(self, method: Method, version: str) -> None:
        """Count a call of a client with this version of etcd's API."""
        call = "unary" if method.kind == "unary" else "stream", version[:VERSION_LENGTH_MAX]
        if call in self.versions or len(self.versions) < VERSIONS_MAX:
            self.versions[call] = self.versions.get(call, 0) + 1
