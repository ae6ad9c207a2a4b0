"""WatcherGroup: which watchers it finds for a key."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from esker.mvcc.kv import WatchOptions
from esker.mvcc.watch.range_tree import RangeTree
from esker.mvcc.watch.watcher import Limits, ResponseQueue, Watcher
from esker.mvcc.watch.watcher_group import WatcherGroup

QUEUE = ResponseQueue(Limits(), lambda: None)


def watcher(serial: int, key: bytes, range_end: bytes = b"") -> Watcher:
    return Watcher(QUEUE, serial, serial, WatchOptions(key, range_end))


def group_of(*ranges: tuple[bytes, bytes]) -> WatcherGroup:
    group = WatcherGroup()
    for serial, (key, range_end) in enumerate(ranges):
        group.add(watcher(serial, key, range_end))
    group.check_invariants()
    return group


def found(group: WatcherGroup, key: bytes) -> list[int]:
    return [serial for watched in group.find(key) for serial in watched.watchers]


BYTES = st.binary(max_size=3).map(lambda raw: bytes(b"\x00ab\xff"[byte % 4] for byte in raw))


@given(st.lists(st.tuples(BYTES, BYTES), max_size=20), st.lists(BYTES, max_size=8), st.data())
def test_group_matches_a_linear_scan(
    ranges: list[tuple[bytes, bytes]], keys: list[bytes], data: st.DataObject
) -> None:
    ranges = [(key, end) for key, end in ranges if key and (end in (b"", b"\x00") or end > key)]
    group = group_of(*ranges)
    for gone in data.draw(
        st.lists(st.sampled_from(list(group)), unique=True) if ranges else st.just([])
    ):
        group.remove(gone)
    group.check_invariants()
    for key in keys:
        walked = [
            w.serial
            for w in group
            if (key == w.key if not w.range_end else w.key <= key)
            and (w.range_end in (b"", b"\x00") or key < w.range_end)
        ]
        assert sorted(found(group, key)) == walked


def depth_of(node) -> int:
    return 0 if node is None else 1 + max(depth_of(node.left), depth_of(node.right))


def test_ten_thousand_ranges_stay_balanced() -> None:
    tree: RangeTree[int] = RangeTree()
    for i in range(10_000):
        tree.add(b"%05d" % i, b"%05d" % (i + 2), i)
    assert tree.find(b"05000") == [4999, 5000]
    assert depth_of(tree._root) < 50
    for i in range(0, 10_000, 2):
        tree.remove(b"%05d" % i, b"%05d" % (i + 2))
    assert (tree.check_invariants(), tree.find(b"05000")) == (5000, [4999])
