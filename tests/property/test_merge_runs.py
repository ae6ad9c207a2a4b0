"""The stepwise sort with which a restore orders the keys."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from esker.mvcc.key_index import KeyIndex
from esker.mvcc.restore import merge_runs
from esker.mvcc.sorted_entries import BY_KEY


def merge(keys: list[bytes], step_keys: int) -> tuple[list[bytes], int]:
    """Return the merged keys and the number of steps."""
    entries = [KeyIndex(key, 2, 0, 2, 1) for key in keys]
    starts = range(0, len(keys), step_keys)
    runs = [sorted(entries[at : at + step_keys], key=BY_KEY) for at in starts]
    buckets = list(merge_runs(runs, step_keys))
    return [entry.key for bucket in buckets for entry in bucket], len(buckets)


@given(st.lists(st.binary(max_size=3), unique=True), st.integers(1, 10))
def test_merged_runs_are_sorted(keys: list[bytes], step_keys: int) -> None:
    assert merge(keys, step_keys)[0] == sorted(keys)


def test_many_keys_are_merged_in_steps() -> None:
    keys = [b"%d" % number for number in random.Random(1).sample(range(10_000), 10_000)]
    assert merge(keys, 500) == (sorted(keys), 20)
