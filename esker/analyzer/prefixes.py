"""The prefix tree, which shows how the bytes are distributed over the key space.

Keys look like paths, but every application has its own separator, so each level is split at the
separators that its keys actually use:

    /registry/                      900 MB
        pods/                       700 MB      split at "/"
            shop/                   650 MB
        events/                     200 MB
"""

from __future__ import annotations

from bisect import bisect_left
from heapq import nlargest
from operator import itemgetter

import msgspec

from esker.analyzer.history import KeyHistory

SEPARATORS = (b"/", b":", b".", b"-", b"_", b"|")
"""In order of preference, which breaks ties."""

SHARE_MIN = 0.02
"""A prefix with a smaller fraction of all bytes is not split further."""
CHILDREN_MAX = 10
DEPTH_MAX = 12
_SAMPLE = 1000

Keys = list[tuple[bytes, KeyHistory]]
"""Keys with their histories. Most functions require key order."""


class Prefix(msgspec.Struct):
    """Totals for the keys under `prefix`, and its largest children.

    - `size`, `old_size`: bytes in all their rows, and in the rows that compaction would delete.
    - `revisions`, `keys`: the number of rows and of keys.
    - `parts`: at most ten children, largest first. They need not cover every key.
    """

    prefix: bytes
    size: int
    old_size: int
    revisions: int
    keys: int
    parts: list[Prefix] = []


def summed(prefix: bytes, keys: Keys) -> Prefix:
    """Return a childless node with the totals of these keys."""
    size = live = revisions = count = 0
    for _, history in keys:
        size += history.size
        live += history.live_size
        revisions += history.revisions
        count += history.keys
    return Prefix(prefix, size, size - live, revisions, count)


def tree(keys: Keys, prefix: bytes = b"") -> Prefix:
    """Build the tree of the keys under `prefix`. The keys must be sorted."""
    if prefix:
        keys = [item for item in keys if item[0].startswith(prefix)]
    root = summed(prefix, keys)
    _split(root, keys, root.size * SHARE_MIN, DEPTH_MAX)
    return root


def _split(node: Prefix, keys: Keys, size_min: float, depth: int) -> None:
    """Recursively add the children of `node`, whose keys are `keys`."""
    if depth == 0 or len(keys) < 2:
        return
    groups = _groups(node.prefix, keys)
    if [len(items) for items in groups.values()] == [len(keys)]:
        # All keys share the next segment. Collapse the level, since a single child adds nothing.
        (longer,) = groups
        if longer != node.prefix:
            node.prefix = longer
            _split(node, keys, size_min, depth - 1)
        return
    parts = [(summed(prefix, items), items) for prefix, items in groups.items()]
    parts.sort(key=lambda part: (-part[0].size, part[0].prefix))
    node.parts = [part for part, _ in parts[:CHILDREN_MAX]]
    for part, items in parts[:CHILDREN_MAX]:
        if part.size >= size_min:
            _split(part, items, size_min, depth - 1)


def _groups(prefix: bytes, keys: Keys) -> dict[bytes, Keys]:
    """Group keys by their next segment. If there is no separator, return only the largest keys,
    one per group.
    """
    start, count = len(prefix), len(keys)
    separators = _separators([key[start:] for key, _ in keys[:: count // _SAMPLE + 1]])
    if not separators:
        single = (item for item in keys if item[1].keys == 1)
        largest = nlargest(CHILDREN_MAX, single, lambda item: item[1].size)
        return {item[0]: [item] for item in largest}
    first, others = separators[0], separators[1:]
    groups: dict[bytes, Keys] = {}
    at = 0
    while at < count:
        key = keys[at][0]
        after = at + 1
        end = key.find(first, start) + 1
        if end:
            part = key[:end]
            if after < count and keys[after][0].startswith(part):
                # The keys are sorted, so the group is contiguous.
                group_end = part[:-1] + bytes([part[-1] + 1])
                after = bisect_left(keys, group_end, after, key=itemgetter(0))
        else:
            ends = (key.find(separator, start) + 1 for separator in others)
            part = key[: next(filter(None, ends), len(key))]
        groups.setdefault(part, []).extend(keys[at:after])
        at = after
    return groups


def _separators(suffixes: list[bytes]) -> list[bytes]:
    """Return the separators found in at least a quarter of the suffixes, most frequent first.

    >>> _separators([b"pods/a-1", b"pods/b-1", b"leases"])
    [b'/', b'-']
    """
    counts = {each: sum(each in suffix for suffix in suffixes) for each in SEPARATORS}
    frequent = [each for each in SEPARATORS if 4 * counts[each] >= len(suffixes)]
    return sorted(frequent, key=lambda each: -counts[each])


def common(keys: Keys, share: float = 0.9) -> Prefix:
    """Return the longest prefix that holds at least `share` of the bytes; for one key, that key."""
    found = tree(keys)
    threshold = found.size * share
    while found.parts and found.parts[0].size >= threshold:
        found = found.parts[0]
    if len(keys) == 1:
        found.prefix = keys[0][0]
    return found
