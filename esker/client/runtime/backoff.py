"""The pauses between retries."""

from __future__ import annotations

from collections.abc import Iterator

from esker.client.runtime import seams

PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 1.0
"""An election takes about a second."""


def pauses() -> Iterator[float]:
    """Yield the seconds to wait before each retry: exponential backoff, with jitter so that the
    clients of a dead member do not all arrive at the next one together.
    """
    pause = PAUSE_SECONDS_MIN
    while True:
        yield pause * seams.random.uniform(0.75, 1)
        pause = min(2 * pause, PAUSE_SECONDS_MAX)
