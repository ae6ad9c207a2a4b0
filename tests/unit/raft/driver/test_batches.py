"""Portions of proposals."""

from __future__ import annotations

import pytest

from esker.raft.driver.ready_handler import batches


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([], []),
        ([5], [[5]]),
        ([50, 50], [[50, 50]]),
        ([50, 50, 1], [[50, 50], [1]]),
        ([500], [[500]]),
        ([1, 500, 1, 1], [[1], [500], [1, 1]]),
        ([0, 100, 0], [[0, 100, 0]]),
    ],
)
def test_batches_fit_into_a_message(sizes: list[int], expected: list[list[int]]) -> None:
    proposals = [bytes(size) for size in sizes]
    assert [sizes[start:end] for start, end in batches(proposals, 100)] == expected
