"""The tree of prefixes: which parts of the key space take the bytes.

Keys look like paths, but each program uses its own separator. So each level of the tree is divided
at the separators that its keys have:

    /registry/                      900 MB
        pods/                       700 MB      divided at "/"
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
"""If several separators occur in the same number of keys, the first of them is used."""

SHARE_MIN = 0.02
"""A prefix with a smaller share of all bytes is not divided any further."""
CHILDREN_MAX = 10
DEPTH_MAX = 12
_SAMPLE = 1000

Keys = list[tuple[bytes, KeyHistory]]
"""Keys with their histories. Most functions need them in the order of the keys."""


class Prefix(msgspec.Struct):
    """All keys that begin with `prefix`, and the largest of its parts.

    - `size`, `old_size`: the bytes of all their rows, and of the rows that a compaction deletes.
    - `revisions`, `keys`: the number of their rows, and of the keys themselves.
    - `parts`: at most ten, the largest first. The rest of the keys is in no part.
    """

    prefix: bytes
    size: int
    old_size: int
    revisions: int
    keys: int
    parts: list[Prefix] = []


def summed(prefix: bytes, keys: Keys) -> Prefix:
    """Return the sums of these keys, without parts."""
    size = live = revisions = count = 0
    for _, history in keys:
        size += history.size
        live += history.live_size
        revisions += history.revisions
        count += history.keys
    return Prefix(prefix, size, size - live, revisions, count)


def tree(keys: Keys, prefix: bytes = b"") -> Prefix:
    """Return the tree of the keys that begin with `prefix`. The keys must be sorted."""
    if prefix:
        keys = [item for item in keys if item[0].startswith(prefix)]
    root = summed(prefix, keys)
    _divide(root, keys, root.size * SHARE_MIN, DEPTH_MAX)
    return root


def _divide(node: Prefix, keys: Keys, size_min: float, depth: int) -> None:
    """Add the parts of `node`, and their parts. `keys` are the keys of `node`."""
    if depth == 0 or len(keys) < 2:
        return
    groups = _groups(node.prefix, keys)
    if [len(items) for items in groups.values()] == [len(keys)]:
        # All keys have the same next part. A level with a single part says nothing, so skip it.
        (longer,) = groups
        if longer != node.prefix:
            node.prefix = longer
            _divide(node, keys, size_min, depth - 1)
        return
    parts = [(summed(prefix, items), items) for prefix, items in groups.items()]
    parts.sort(key=lambda part: (-part[0].size, part[0].prefix))
    node.parts = [part for part, _ in parts[:CHILDREN_MAX]]
    for part, items in parts[:CHILDREN_MAX]:
        if part.size >= size_min:
            _divide(part, items, size_min, depth - 1)


def _groups(prefix: bytes, keys: Keys) -> dict[bytes, Keys]:
    """Group the keys by their next part, which ends with a separator. Without a separator, return
    only the largest keys, each in a group of its own.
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
                # The keys are sorted, so all keys of this group follow each other.
                behind = part[:-1] + bytes([part[-1] + 1])
                after = bisect_left(keys, behind, after, key=itemgetter(0))
        else:
            ends = (key.find(separator, start) + 1 for separator in others)
            part = key[: next(filter(None, ends), len(key))]
        groups.setdefault(part, []).extend(keys[at:after])
        at = after
    return groups


def _separators(rests: list[bytes]) -> list[bytes]:
    """Return the separators that at least a quarter of these texts have, the most frequent first.

    >>> _separators([b"pods/a-1", b"pods/b-1", b"leases"])
    [b'/', b'-']
    """
    counts = {each: sum(each in rest for rest in rests) for each in SEPARATORS}
    frequent = [each for each in SEPARATORS if 4 * counts[each] >= len(rests)]
    return sorted(frequent, key=lambda each: -counts[each])


def common(keys: Keys, share: float = 0.9) -> Prefix:
    """Return the longest prefix whose keys have at least `share` of all bytes. For a single key,
    the prefix is the key.
    """
    found = tree(keys)
    wanted = found.size * share
    while found.parts and found.parts[0].size >= wanted:
        found = found.parts[0]
    if len(keys) == 1:
        found.prefix = keys[0][0]
    return found
