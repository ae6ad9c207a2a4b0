"""Starts a member again whenever it exits, with exponential backoff."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

from esker.process.launcher import MemberProcess

BACKOFF_INITIAL_SECONDS, BACKOFF_MAX_SECONDS = 0.5, 15.0
BACKOFF_RESET_SECONDS = 30.0
"""A member that has run this long gets the initial backoff again."""


class RestartLoop:
    """Call `step` several times a second. Its first call starts the member.

    `start()` launches it, and may raise OSError. `ended(cause, delay)` gets that error or the
    member's exit code, and the seconds until the next start.
    """

    def __init__(
        self,
        member: MemberProcess,
        start: Callable[[], None],
        ended: Callable[[int | OSError, float], None],
    ) -> None:
        self._member, self._start, self._ended = member, start, ended
        self._delay = BACKOFF_INITIAL_SECONDS
        self._started_at = 0.0
        self._start_at: float | None = 0.0

    @property
    def is_due(self) -> bool:
        """Whether the next step starts the member."""
        return self._start_at is not None and time.monotonic() >= self._start_at

    def step(self) -> None:
        if self.is_due:
            self._started_at, self._start_at = time.monotonic(), None
            try:
                self._start()
            except OSError as error:
                self._schedule(error)
        elif self._start_at is None and not self._member.running:
            self._schedule(self._member.wait_exit())

    def _schedule(self, cause: int | OSError) -> None:
        now = time.monotonic()
        if now - self._started_at > BACKOFF_RESET_SECONDS:
            self._delay = BACKOFF_INITIAL_SECONDS
        delay, self._delay = self._delay, min(2 * self._delay, BACKOFF_MAX_SECONDS)
        self._start_at = now + delay
        self._ended(cause, delay)


def describe_end(cause: int | OSError) -> str:
    if isinstance(cause, OSError):
        return str(cause)
    return f"exit code {cause}" if cause >= 0 else f"killed by {signal.Signals(-cause).name}"
