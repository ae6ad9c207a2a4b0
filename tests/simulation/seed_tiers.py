"""Divides fixed seeds between the gate and the tier `system`."""

from __future__ import annotations

import pytest


def in_two_tiers(seeds: range) -> list[object]:
    """Every third seed is in the gate, which takes in each kind of run."""
    return [pytest.param(seed, marks=[pytest.mark.system] if seed % 3 else []) for seed in seeds]
