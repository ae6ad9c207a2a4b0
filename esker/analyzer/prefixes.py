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
from os.path import commonprefix

import msgspec

from esker.analyzer.history import KeyHistory

SEPARATORS = (b"/", b":", b".", b"-", b"_", b"|")
"""In order of preference, which breaks ties."""

SHARE_MIN = 0.02
"""A prefix with a smaller fraction of all bytes is not split further."""
CHILDREN = 10
"""A prefix lists this many of its largest children, and any others that reach `VISIBLE_SHARE`."""
VISIBLE_SHARE = 0.002
"""The fraction of all bytes that makes a tile of the treemap large enough to point at."""
DEPTH_MAX = 12
_LISTED_MAX = 100
_SAMPLE = 1000

Keys = list[tuple[bytes, KeyHistory]]
"""Keys with their histories. Most functions require key order."""


class Prefix(msgspec.Struct):
    """Totals for the keys under `prefix`, and its largest children.

    - `size`, `old_size`: bytes in all their rows, and in the rows that compaction would delete.
    - `revisions`, `keys`: the number of rows and of keys.
    - `parts`: its children, largest first. They need not cover every key.
    - `is_key`: the node is a single key, and `prefix` is all of it.
    """

    prefix: bytes
    size: int
    old_size: int
    revisions: int
    keys: int
    parts: list[Prefix] = []
    is_key: bool = False


def summed(prefix: bytes, keys: Keys) -> Prefix:
    size = live = revisions = count = 0
    for _, history in keys:
        size += history.size
        live += history.live_size
        revisions += history.revisions
        count += history.keys
    return Prefix(prefix, size, size - live, revisions, count)


def tree(keys: Keys, prefix: bytes = b"") -> Prefix:
    """Build the tree of sorted keys, which all start with `prefix`."""
    root = node_of(prefix, keys) if len(keys) > 1 else summed(prefix, keys)
    if len(keys) == 1:
        root.parts = [node_of(prefix, keys)]
    _split(root, keys, root.size, DEPTH_MAX)
    return root


def node_of(prefix: bytes, keys: Keys) -> Prefix:
    """Return a childless node that is named after all the segments that its keys share, since a
    level with a single child adds nothing.
    """
    first, history = keys[0]
    if len(keys) == 1:
        node = summed(first, keys)
        node.is_key = history.keys == 1
        return node
    shared = commonprefix([first, keys[-1][0]]) or b""  # noqa: RUF071
    end = max(shared.rfind(separator) for separator in SEPARATORS) + 1
    return summed(shared[: max(end, len(prefix))], keys)


def _split(node: Prefix, keys: Keys, total: int, depth: int) -> None:
    """Recursively add the children of `node`, whose keys are `keys`, in a tree of `total` bytes."""
    if depth == 0 or len(keys) < 2 or node.size < total * SHARE_MIN:
        return
    groups = children(node.prefix, keys)
    sizes = {prefix: sum([each.size for _, each in items]) for prefix, items in groups.items()}
    for rank, prefix in enumerate(nlargest(_LISTED_MAX, sizes, sizes.__getitem__)):
        if rank >= CHILDREN and sizes[prefix] < total * VISIBLE_SHARE:
            break
        node.parts.append(node_of(prefix, groups[prefix]))
        _split(node.parts[-1], groups[prefix], total, depth - 1)


def children(prefix: bytes, keys: Keys) -> dict[bytes, Keys]:
    """Group keys by their next segment. If there is no separator, return only the largest keys,
    one per group.
    """
    start, count = len(prefix), len(keys)
    separators = _separators([key[start:] for key, _ in keys[:: count // _SAMPLE + 1]])
    if not separators:
        single = (item for item in keys if item[1].keys == 1)
        largest = nlargest(_LISTED_MAX, single, lambda item: item[1].size)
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
