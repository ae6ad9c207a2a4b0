"""ThrottledWarnings: limits the warnings that other machines can cause, so that they do not fill
the log.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

SAME_TEXT_SECONDS = 30.0
OTHER_TEXT_SECONDS = 1.0


class ThrottledWarnings:
    """Logs a warning once, and repeats the same text only after SAME_TEXT_SECONDS.

    A different text is logged if the previous warning is at least OTHER_TEXT_SECONDS old.
    """

    def __init__(self, log: logging.Logger, now: Callable[[], float]) -> None:
        self._log = log
        self._now = now
        self._text = ""
        self._same_at = self._other_at = 0.0

    def warn(self, text: str) -> None:
        """Log `text`, unless the previous warning is too recent."""
        now = self._now()
        if now >= (self._same_at if text == self._text else self._other_at):
            self._text, self._same_at = text, now + SAME_TEXT_SECONDS
            self._other_at = now + OTHER_TEXT_SECONDS
            self._log.warning(text)

    def clear(self) -> None:
        """Record that the cause of the warning is gone. If the same fault comes back, it is logged
        at once.
        """
        self._text, self._other_at = "", 0.0
