"""Quantiles of Prometheus histograms."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

Buckets = Mapping[float, float]
"""A histogram's cumulative counts by upper bound. The last bound is infinite."""


def since(before: Buckets, now: Buckets) -> Buckets:
    """Return the observations that were made between two readings of a histogram."""
    return {bound: count - before.get(bound, 0) for bound, count in now.items()}


def quantile(fraction: float, buckets: Buckets, *, count_min: int = 1) -> float | None:
    """Interpolate as `histogram_quantile` does. Return None with under `count_min` observations.

    >>> quantile(0.75, {1: 50, 3: 100, inf: 100}), quantile(0.99, {1: 0, inf: 5}), quantile(0.5, {})
    (2.0, 1, None)
    """
    total = buckets.get(inf, 0)
    if total < count_min:
        return None
    rank, lower, below = fraction * total, 0.0, 0.0
    for bound, count in sorted(buckets.items())[:-1]:
        if count >= rank:
            return lower + (bound - lower) * (rank - below) / (count - below)
        lower, below = bound, count
    return lower
