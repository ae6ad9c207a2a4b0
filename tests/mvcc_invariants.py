"""Asserts the invariants that the classes of `mvcc` state in their docstrings."""

from __future__ import annotations

from itertools import pairwise

from esker.mvcc.backend import KEY
from esker.mvcc.key_index import KeyIndex
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.overlay import Overlay
from esker.mvcc.sorted_entries import BY_KEY
from esker.mvcc.store import Store
from esker.mvcc.tree_index import TreeIndex
from esker.mvcc.watch.range_tree import RangeTree, _Node
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import ResponseQueue, State
from esker.mvcc.watch.watcher_group import WatcherGroup

# The store


def check_store(store: Store) -> None:
    assert store.finished_compact_rev <= store.compact_rev <= store.current_rev
    assert store._writing is not None or store.index.modified <= store.current_rev
    assert all(lease and store.index.get(key) for key, lease in store.leases.items())
    check_index(store.index)


def check_index(index: TreeIndex) -> None:
    ordered = sorted(index.entries.values(), key=BY_KEY)
    assert list(index.live) == [entry for entry in ordered if entry.created]
    assert list(index.gone) == [entry for entry in ordered if not entry.created]
    for key, entry in index.entries.items():
        assert entry.key == key, (entry.key, key)
        assert entry.main <= index.modified, (key, entry.main, index.modified)
        check_entry(entry)


def check_entry(entry: KeyIndex) -> None:
    assert (entry.created == 0) == (entry.version == 0), (entry.key, entry.created, entry.version)
    assert entry.created <= entry.main, (entry.key, entry.created, entry.main)
    flat = [entry._past_at(i) for i in range(entry._past_len())]
    flat.append((entry.main, bool(entry.created), entry.sub))
    for older, newer in pairwise(flat):
        assert older[::2] < newer[::2] and (older[1] or newer[1]), (entry.key, flat)


# The backend


def check_overlay(overlay: Overlay) -> None:
    batches = overlay._batches
    assert batches[-1] is overlay._open, "the open batch is not the last one"
    indexes = [batch.index for batch in batches[:-1]] + [overlay._applied[0]]
    assert indexes == sorted(indexes), f"batches out of order: {indexes}"
    revisions = [key for batch in batches for key in batch.revisions]
    assert revisions == sorted(set(revisions)), "revisions out of order"
    for batch in batches:
        changed = sum(map(len, batch.tables.values()))
        assert changed <= batch.ops, f"{changed} rows after {batch.ops} changes"
        assert set(batch.revisions) <= batch.tables.get(KEY, {}).keys(), "a revision is missing"


def check_backend(backend: LmdbBackend) -> None:
    check_overlay(backend)
    indexes = [backend.durable_index, backend._commit.applied_index, backend._closed_applied[0]]
    assert indexes == sorted(indexes), f"durable, committed and closed index: {indexes}"
    held = backend._in_entry or backend._rebuilds or backend._failure or backend._ended
    assert held or not backend._open.sync, "a forced commit was lost"
    assert backend._resume is None or backend._rebuilds or backend._is_overfull(), "apply is stuck"


# Watches


def check_watches(watches: WatchableStore) -> None:
    check_group(watches._synced)
    assert watches._synced_rev <= watches.store.current_rev
    assert watches.watched or watches.up_to_date
    assert all(watcher.state is State.SYNCED for watcher in watches._synced)
    for (min_rev, serial), watcher in watches._unsynced._watchers.items():
        assert watcher.state is State.UNSYNCED, watcher.state
        assert (min_rev, serial) == (watcher.min_rev, watcher.serial)
    for queue in watches._queues:
        _check_queue(queue)
    assert watches.status().watchers == sum(len(queue.watchers) for queue in watches._queues)


def _check_queue(queue: ResponseQueue) -> None:
    states = [watcher.state for watcher in queue.watchers.values()]
    assert State.ENDED not in states, "an ended watcher is kept"
    assert all(each.state is State.SYNCED for each in queue.ahead.values())
    assert queue.lagging == len(states) - states.count(State.SYNCED), (queue.lagging, states)
    victims = [w.serial for w in queue.watchers.values() if w.state is State.VICTIM]
    assert sorted(queue.victims) == sorted(victims), (queue.victims, victims)
    notices = [response.notice for response in queue._responses if response.notice is not None]
    assert queue._bytes == sum(notice.size for notice in notices)
    assert queue.full or queue._bytes < queue._limits.queue_bytes
    assert queue._responses or queue._metered or not queue.full, "an empty queue is full"
    assert not queue._sent or queue._sent < len(notices[0].events)


def check_group(group: WatcherGroup) -> None:
    prefixes = sum(len(found) for found in group._prefixes.values())
    assert len(group._keys) + prefixes + check_tree(group._ranges) == len(group._watched)
    assert all(group._prefixes.values()), "a length without a prefix"
    seen = {}
    for (key, range_end), watched in group._watched.items():
        assert watched.watchers, f"no watcher has the range [{key!r}, {range_end!r})"
        assert watched in group.find(key), f"[{key!r}, {range_end!r}) is not found"
        for serial, watcher in watched.watchers.items():
            assert (watcher.key, watcher.range_end) == (key, range_end)
            seen[serial] = watcher
    assert seen == group._watchers


def check_tree(tree: RangeTree) -> int:
    """Return the number of ranges."""
    orders = [node.order for node in _checked_nodes(tree._root)]
    assert orders == sorted(set(orders)), "ranges out of order, or a duplicate"
    return len(orders)


def _checked_nodes(node: _Node | None) -> list[_Node]:
    if node is None:
        return []
    reach = node.reach
    assert node.update_reach().reach == reach, f"reach of {node.order} is {reach!r}"
    for child in (node.left, node.right):
        assert child is None or child.weight <= node.weight, "a child outweighs its parent"
    return [*_checked_nodes(node.left), node, *_checked_nodes(node.right)]
