"""Scales each property test's number of examples by the Hypothesis profile (see `conftest.py`)."""

from __future__ import annotations

from hypothesis import settings

_USUAL = 100
"""The `max_examples` of a profile that does not scale the example counts."""


def examples(number: int) -> int:
    """Scale a test's usual `number` of examples to the current profile."""
    profile: int = settings.default.max_examples  # type: ignore[union-attr]
    return max(1, number * profile // _USUAL)
