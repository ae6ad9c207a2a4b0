"""Scales each property test's number of examples by the Hypothesis profile (see `conftest.py`)."""

from __future__ import annotations

from hypothesis import settings

_USUAL = 100
"""The value of `max_examples` in a profile that leaves the numbers as they are."""


def examples(number: int) -> int:
    """Return how many examples the present profile takes of a test that usually tries `number`."""
    profile: int = settings.default.max_examples  # type: ignore[union-attr]
    return max(1, number * profile // _USUAL)
