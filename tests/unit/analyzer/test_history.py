from __future__ import annotations

import pickle
from operator import attrgetter
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.analyzer.changes import BadRow, etcd_changes
from esker.analyzer.history import Histories
from esker.analyzer.prefixes import tree
from tests.unit.analyzer.story import Story


def test_etcd_lease_ids_are_signed_64_bit() -> None:
    revision, record = bytes(8) + b"_" + bytes(8), b"\x0a\x01k\x30" + b"\xff" * 9
    histories = Histories()
    histories.add(etcd_changes([(revision, record + b"\x01")]))
    assert dict(histories.items())[b"k"].lease == -1
    with pytest.raises(BadRow):
        etcd_changes([(revision, record + b"\xff\x01")])


def test_the_number_of_keys_in_memory_is_limited() -> None:
    story = Story()
    for number in range(1000):
        story.put(f"/jobs/{number}/state", "x")
    histories = Histories(keys_max=100)
    for change in story.changes:
        histories.add([change])
        assert len(histories.items()) <= 100
    assert histories.items() == [
        item for item in story.histories().items() if crc32(item[0]) in histories.checksums
    ]


@given(
    st.lists(st.tuples(st.sampled_from("abcdef"), st.sampled_from([None, "", "1", "1 2"]))),
    st.integers(0, 10),
    st.integers(1, 6),
)
def test_merged_halves_equal_the_whole(
    writes: list[tuple[str, str | None]], middle: int, keys_max: int
) -> None:
    story = Story()
    for number, (key, value) in enumerate(writes):
        if value is None:
            story.delete(key)
        else:
            story.put(key, value, lease=number % 3)
    older, newer = Histories(keys_max=keys_max), Histories(keys_max=keys_max)
    older.add(story.changes[:middle])
    newer.add(story.changes[middle:])
    older.merge(pickle.loads(pickle.dumps(newer)))
    whole = Histories(older.checksums)
    whole.add(story.changes)
    sums = attrgetter("revisions", "size", "live_size", "deletes", "lease")
    assert [(k, sums(h)) for k, h in older.items()] == [(k, sums(h)) for k, h in whole.items()]


def test_the_tree_is_split_at_the_separator_of_each_level() -> None:
    story = Story()
    for number in range(30):
        story.put(f"/registry/pods/shop/pod-{number}", "x" * 100)
        story.put(f"app:users:{number}", "x" * 50)
    root = tree(list(story.histories().items()))
    assert root.keys == 60
    assert [part.prefix for part in root.parts] == [b"/registry/pods/shop/pod-", b"app:users:"]
    only = tree(story.histories().items()[30:], b"app:")
    assert (only.prefix, only.keys) == (b"app:users:", 30)
