"""Reads a histogram in tests."""

from __future__ import annotations

from prometheus_client import Histogram


def observations(histogram: Histogram) -> float:
    (metric,) = histogram.collect()
    return next(sample.value for sample in metric.samples if sample.name.endswith("_count"))
