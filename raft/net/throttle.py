"""Rate-limits the warnings that remote machines can trigger, so that they cannot flood the log."""

from __future__ import annotations

import logging
from collections.abc import Callable

SAME_TEXT_SECONDS = 30.0
OTHER_TEXT_SECONDS = 1.0


class ThrottledWarnings:
    """Suppresses a repeat of the last warning for SAME_TEXT_SECONDS, and any other warning for
    OTHER_TEXT_SECONDS. Use one instance per kind of problem, so that one cannot mask another.
    """

    def __init__(self, log: logging.Logger, now: Callable[[], float]) -> None:
        self._log = log
        self._now = now
        self._text = ""
        self._same_at = self._other_at = 0.0

    def warn(self, text: str) -> None:
        now = self._now()
        if now >= (self._same_at if text == self._text else self._other_at):
            self._text, self._same_at = text, now + SAME_TEXT_SECONDS
            self._other_at = now + OTHER_TEXT_SECONDS
            self._log.warning(text)

    def clear(self) -> None:
        """The problem is resolved: if it recurs, log it immediately."""
        self._text, self._other_at = "", 0.0
