"""The errors of eskerctl's client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

UNKNOWN, INVALID_ARGUMENT, DEADLINE_EXCEEDED, PERMISSION_DENIED = 2, 3, 4, 7
RESOURCE_EXHAUSTED, UNIMPLEMENTED, UNAVAILABLE = 8, 12, 14
"""gRPC status codes."""

WAITING = "the member is waiting, and serves no clients; its log says why"
"""The reason in an Unreachable for a member that does not have its cluster's state."""


class CallError(Exception):
    """An error response. `message` is the server's text, `code` the gRPC status code, and `facts`
    the metadata that esker attaches to some errors.
    """

    def __init__(
        self, message: str, code: int = UNKNOWN, facts: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.facts = facts or {}


class Unreachable(CallError):
    """No endpoint responded in time. A write may still have been applied."""

    def __init__(self, reasons: Sequence[str]) -> None:
        super().__init__(f"context deadline exceeded ({'; '.join(reasons)})", DEADLINE_EXCEEDED)
        self.reasons = reasons


class AuthenticationFailed(CallError):
    """The user name or password is wrong."""
