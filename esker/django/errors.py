"""What a task raises to decide about its next attempt."""

from __future__ import annotations

from datetime import timedelta


class Retry(Exception):
    """Try again `after` so many seconds. The attempt counts, but only the last one is reported."""

    def __init__(self, after: float | timedelta) -> None:
        self.after = after.total_seconds() if isinstance(after, timedelta) else float(after)
        if not self.after < 1e9:
            raise ValueError(f"`after` must be a number of seconds, not {after!r}")
        super().__init__(self.after)


class DoNotRetry(Exception):
    """Fail for good, whatever attempts are left."""
