"""SpaceSamples: how many bytes of the database were in use in the last hours.

The web console draws its forecast from these samples. They are in memory only, so they begin again
when the member starts.
"""

from __future__ import annotations

from collections import deque

SAMPLE_SECONDS = 60.0
SAMPLES_MAX = 24 * 60
"""One day. The samples take about 100 KB."""


class SpaceSamples:
    """Keeps one sample a minute. Times are those of the event loop, in seconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)

    def add(self, now: float, in_use: int) -> None:
        """Keep this size, if the last sample is a minute old."""
        if not self._samples or now >= self._samples[-1][0] + SAMPLE_SECONDS:
            self._samples.append((now, in_use))

    def ages(self, now: float) -> list[tuple[int, int]]:
        """Return each sample as its age in seconds and its size, the oldest first."""
        return [(round(now - at), in_use) for at, in_use in self._samples]
