"""Keeps track of the space that tombstones take.

A delete frees nothing until it is compacted, and adds a row for each key. With small values, a mass
delete can nearly double the database. If those rows counted against the quota, the next write would
need the delete compacted, and it could not be undone.
"""

from __future__ import annotations

_PAGE_BYTES = 4140
"""A leaf page, with its share of the branch pages."""
_PAGE_CAPACITY = 4080
_ROW_OVERHEAD = 36


def tombstone_bytes(key: bytes) -> int:
    """Estimate the pages that a key's tombstone takes. Rows share a page only if they fit whole.

    >>> [tombstone_bytes(bytes(length)) for length in (20, 1400, 2100, 5000)]
    [57, 2070, 4140, 8280]
    """
    row = _ROW_OVERHEAD + len(key)
    if row <= _PAGE_CAPACITY:
        return _PAGE_BYTES // (_PAGE_CAPACITY // row)
    return _PAGE_BYTES * (row // _PAGE_CAPACITY + 1)


class Tombstones:
    """Sums of `tombstone_bytes`. They are in memory only, and may differ between members.

    - `added`: all tombstones that this index has had.
    - `stored` <= added: those that have not been compacted.
    - `net` <= stored: what is left if each new key cancels out an earlier tombstone. It is large
      after a mass delete, and stays near zero for a queue. A rebuilt index starts with `stored`.
    """

    __slots__ = ("added", "net", "stored")

    def __init__(self) -> None:
        self.added = self.stored = self.net = 0

    def key_deleted(self, key: bytes) -> None:
        size = tombstone_bytes(key)
        self.added += size
        self.stored += size
        self.net += size

    def key_created(self, key: bytes) -> None:
        if self.net:
            self.net = max(0, self.net - tombstone_bytes(key))

    def compacted(self, key: bytes) -> None:
        self.stored -= tombstone_bytes(key)
        self.net = min(self.net, self.stored)
