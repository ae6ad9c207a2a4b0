"""Reads, adds and removes many index entries of a SortedKeyList at once.

The library takes one entry per call, in the interpreter, which was half of the time of a mass
delete. It keeps a list of chunks, so adjacent entries can be sliced and spliced instead. These
functions do that with its private attributes, and leave the splitting and merging of chunks to it.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import Final

from sortedcontainers import SortedKeyList

from esker.mvcc.key_index import KeyIndex

BY_KEY: Final = attrgetter("key")


def between(source: SortedKeyList, start: bytes, end: bytes | None, limit: int) -> list[KeyIndex]:
    """Return the first `limit` entries with `start` <= key < `end`, which is None for no bound."""
    chunks: list[list[KeyIndex]] = source._lists
    (chunk, at), (last, stop) = _place(source, start), _place(source, end)
    found: list[KeyIndex] = []
    while len(found) < limit and (chunk < last or (chunk == last and at < stop)):
        size = stop if chunk == last else len(chunks[chunk])
        found += chunks[chunk][at : min(size, at + limit - len(found))]
        chunk, at = chunk + 1, 0
    return found


def count_between(source: SortedKeyList, start: bytes, end: bytes | None) -> int:
    """The library would first rebuild its index of positions, which each splice clears."""
    chunks: list[list[KeyIndex]] = source._lists
    (first, at), (last, stop) = _place(source, start), _place(source, end)
    count = stop - at
    for chunk in range(first, last):
        count += len(chunks[chunk])
    return max(0, count) if first <= last else 0


def add_all(target: SortedKeyList, entries: list[KeyIndex]) -> None:
    """Add entries whose keys ascend, and are not in `target` yet."""
    start = 0
    while start < len(entries):
        first, start = entries[start], start + 1
        target.add(first)
        if start == len(entries):
            return
        chunk, at = _place(target, first.key)
        keys: list[bytes] = target._keys[chunk]
        end = min(len(entries), start + target._load)
        if at + 1 < len(keys):
            end = bisect_left(entries, keys[at + 1], start, end, key=BY_KEY)
        elif chunk + 1 < len(target._keys):
            end = bisect_left(entries, target._keys[chunk + 1][0], start, end, key=BY_KEY)
        if end > start:
            _splice(target, chunk, at + 1, 0, entries[start:end])
            target._expand(chunk)
        start = end


def remove_all(target: SortedKeyList, entries: list[KeyIndex]) -> None:
    """Remove entries, all of which must be in `target`."""
    start = 0
    while start < len(entries):
        chunk, at = _place(target, entries[start].key)
        found: list[KeyIndex] = target._lists[chunk]
        count, count_max = 0, min(len(entries) - start, len(found) - at)
        while count < count_max and found[at + count] is entries[start + count]:
            count += 1
        assert count, f"{entries[start].key!r} is not in the list"
        if count > 1:
            _splice(target, chunk, at + 1, count - 1, [])
        target._delete(chunk, at)
        start += count


def _place(target: SortedKeyList, key: bytes | None) -> tuple[int, int]:
    """Return the chunk of the first entry from `key` on, and its position there. Without such an
    entry, or without a key, that is the start of a chunk after the last.
    """
    maxes: list[bytes] = target._maxes
    if key is None or (chunk := bisect_left(maxes, key)) == len(maxes):
        return len(maxes), 0
    return chunk, bisect_left(target._keys[chunk], key)


def _splice(target: SortedKeyList, chunk: int, at: int, count: int, new: list[KeyIndex]) -> None:
    """Replace `count` entries of a chunk, which must not become empty."""
    target._lists[chunk][at : at + count] = new
    target._keys[chunk][at : at + count] = [entry.key for entry in new]
    target._maxes[chunk] = target._keys[chunk][-1]
    target._len += len(new) - count
    target._index.clear()
