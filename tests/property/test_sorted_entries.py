"""The bulk operations on a SortedKeyList agree with a set, and keep its own invariants."""

from hypothesis import given
from hypothesis import strategies as st
from sortedcontainers import SortedKeyList

from esker.mvcc.key_index import KeyIndex
from esker.mvcc.sorted_entries import BY_KEY, add_all, between, count_between, remove_all

ENTRIES = [KeyIndex(bytes([number]), 2, 0, 2, 1) for number in range(100)]
numbers = st.builds(range, st.integers(0, 99), st.integers(0, 100), st.integers(1, 3))


@given(
    st.lists(st.tuples(st.booleans(), numbers)),
    st.integers(0, 100),
    st.none() | st.integers(0, 100),
    st.integers(0, 100),
)
def test_any_runs(changes, start, end, limit):
    found, expected = SortedKeyList(key=BY_KEY), set()
    found._reset(4)
    for adds, run in changes:
        changed = [number for number in run if (number in expected) != adds]
        (add_all if adds else remove_all)(found, [ENTRIES[number] for number in changed])
        expected ^= set(changed)
        found._check()
        assert list(found) == [ENTRIES[number] for number in sorted(expected)]
        assert found.bisect_key_left(bytes([50])) == sum(number < 50 for number in expected)
        inside = [ENTRIES[n] for n in sorted(expected) if start <= n and (end is None or n < end)]
        bounds = bytes([start]), None if end is None else bytes([end])
        assert between(found, *bounds, limit) == inside[:limit]
        assert count_between(found, *bounds) == len(inside)
