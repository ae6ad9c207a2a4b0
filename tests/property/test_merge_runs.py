"""The stepwise sort with which a restore orders the keys."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from esker.mvcc.restore import merge_runs


def merge(keys: list[bytes], step_keys: int) -> tuple[list[bytes], int]:
    """Return the merged keys and the number of steps."""
    runs = [sorted(keys[at : at + step_keys]) for at in range(0, len(keys), step_keys)]
    merging, steps = merge_runs(runs, step_keys), 1
    try:
        while True:
            next(merging)
            steps += 1
    except StopIteration as end:
        return end.value, steps


@given(st.lists(st.binary(max_size=3), unique=True), st.integers(1, 10))
def test_merged_runs_are_sorted(keys: list[bytes], step_keys: int) -> None:
    assert merge(keys, step_keys)[0] == sorted(keys)


def test_many_keys_are_merged_in_steps() -> None:
    keys = [b"%d" % number for number in random.Random(1).sample(range(10_000), 10_000)]
    assert merge(keys, 500) == (sorted(keys), 20)
