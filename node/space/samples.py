"""A day of samples of the bytes in use, for the web console's forecast.

The samples are kept only in memory, so a restart clears them.
"""

from __future__ import annotations

from collections import deque

SAMPLE_SECONDS = 60.0
SAMPLES_MAX = 24 * 60
"""One day. The samples take about 100 KB."""


class SpaceSamples:
    """Keeps one sample a minute. Times are event loop seconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)

    def add(self, now: float, in_use: int) -> None:
        """Record this size, unless the last sample is less than a minute old."""
        if not self._samples or now >= self._samples[-1][0] + SAMPLE_SECONDS:
            self._samples.append((now, in_use))

    def ages(self, now: float) -> list[tuple[int, int]]:
        """Return (age in seconds, size) for each sample, oldest first."""
        return [(round(now - at), in_use) for at, in_use in self._samples]
