"""The external sort that lets a backup compare and restore more keys than fit in memory."""

from __future__ import annotations

import tempfile
import tracemalloc
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.backup.live_keys import LiveKeys, side_by_side

logs = st.lists(st.tuples(st.sampled_from([b"a", b"ab", b"b", b"c"]), st.none() | st.binary()))


@settings(max_examples=50, deadline=None)
@given(logs, logs, st.integers(1, 2000))
def test_two_logs_join_like_dicts(one, other, run_bytes: int) -> None:
    left, right = dict(one), dict(other)
    rows = [(key, left.get(key), right.get(key)) for key in sorted(left | right)]
    with tempfile.TemporaryFile() as spool, patch("esker.backup.live_keys.RUN_BYTES", run_bytes):
        joined = side_by_side(LiveKeys(spool, one), LiveKeys(spool, other))
        assert list(joined) == [row for row in rows if row[1:] != (None, None)]


def test_the_keys_are_not_held_in_memory() -> None:
    changes = ((b"%1000d" % number, b"") for number in range(5000))
    with tempfile.TemporaryFile() as spool, patch("esker.backup.live_keys.RUN_BYTES", 500_000):
        tracemalloc.start()
        try:
            assert sum(1 for _ in LiveKeys(spool, changes)) == 5000
            assert tracemalloc.get_traced_memory()[1] < 2_500_000
        finally:
            tracemalloc.stop()
