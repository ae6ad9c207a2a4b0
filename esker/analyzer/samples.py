"""Chooses the keys whose values are decoded, and collects their last revisions.

Decoding every revision would take a hundred times as long as counting them. Instead, the keys are
laid end to end in key order, each as long as its rows, and sampled at regular intervals:

    | a |b|c|        d          |e|f|g|h|  i  |
      ^       ^       ^       ^       ^       ^       a and h once, d three times, i once

So a key that matters is always chosen, and gets more revisions the more it matters. Every other key
has a sampled neighbor nearby. In a small database, all keys are chosen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

from esker.analyzer.changes import Change
from esker.analyzer.prefixes import Keys

POINTS = 4_000
"""Sample points. Decoding one Kubernetes object takes about half a millisecond."""
BYTES_MAX = 48 << 20
"""With large values, there are fewer points so that the samples stay below this size."""
REVISIONS_MIN, REVISIONS_MAX = 4, 48
"""Revisions per key. It takes four to see a value change back and forth."""

Samples = dict[bytes, list[bytes | None]]
"""The last values of some keys, oldest first. None is a delete."""


def choose(keys: Keys) -> dict[bytes, int]:
    """Return how many revisions to collect, by key."""
    total, points = sum([history.size for _, history in keys]), POINTS
    while True:
        wanted: dict[bytes, int] = {}
        offset = passed = size = 0
        for key, history in keys:
            offset += history.size
            hits = offset * points // total - passed
            if hits or len(keys) <= points:
                passed += hits
                count = min(max(REVISIONS_MIN, hits), REVISIONS_MAX, history.revisions)
                wanted[history.example or key] = count
                size += count * history.size // history.revisions
        if size <= BYTES_MAX or points == 1:
            return wanted
        points //= 2


def collect(batches: Iterable[list[Change]], wanted: Mapping[bytes, int]) -> Samples:
    """Return the last values of the wanted keys."""
    found = {key: deque[bytes | None](maxlen=count) for key, count in wanted.items()}
    for changes in batches:
        for change in changes:
            if change[1] in found:
                found[change[1]].append(change[2])
    return {key: list(values) for key, values in found.items()}


def newest(values: list[bytes | None]) -> bytes | None:
    return next((value for value in reversed(values) if value is not None), None)
