"""Request counters for /metrics."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from esker.node.services.methods import Method

VERSIONS_MAX: Final = 50
"""The maximum number of version labels. A client can send any string as its version."""
VERSION_LENGTH_MAX: Final = 32


class ApiCounters:
    """Totals since the member started.

    - `methods`: each method counts its own calls.
    - `received_bytes`, `sent_bytes`: request and response bodies.
    - `healthy`, `unhealthy`: the results of /health.
    - `versions`: gRPC calls by kind (unary or stream) and the API version that the client reports.
    """

    def __init__(self, methods: Sequence[Method]) -> None:
        self.methods = methods
        self.received_bytes = 0
        self.sent_bytes = 0
        self.healthy = 0
        self.unhealthy = 0
        self.versions: dict[tuple[str, str], int] = {}

    def count_version(self, method: Method, version: str) -> None:
        call = "unary" if method.is_unary else "stream", version[:VERSION_LENGTH_MAX]
        if call in self.versions or len(self.versions) < VERSIONS_MAX:
            self.versions[call] = self.versions.get(call, 0) + 1
