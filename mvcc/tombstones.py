"""Keeps track of the space that tombstones take, and of how much of it mass deletes have caused.

A delete frees nothing until it is compacted, and adds a row for each key. With small values, a mass
delete can nearly double the database. If those rows counted against the quota, the next write would
need the delete compacted, and it could not be undone. A queue's tombstones must count, though, or
its database would always be above the quota. The number of keys tells the two apart:

    keys   ────┐              ────┐   ┌──         ─┐┌┐┌┐┌┐┌┐┌
               │                  │  ┌┘            └┘└┘└┘└┘└┘
               └──────            └──┘
           a mass delete      and its undo        a queue
    exempt all                all                 one or two
"""

from __future__ import annotations

from typing import Final

_PAGE_BYTES: Final = 4080
_ROW_BYTES: Final = 36
"""What a tombstone takes besides its key, including its share of the branch pages."""


class _Pages:
    """Follows how appended rows fill the pages of a B-tree.

    >>> pages = _Pages()
    >>> [pages.append(bytes(length)) for length in (4, 1964, 1964, 64, 2100)]
    [40, 2000, 2000, 140, 4116]
    """

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left = _PAGE_BYTES

    def append(self, key: bytes) -> int:
        """Return the bytes that this key's tombstone takes or leaves unusable."""
        row = _ROW_BYTES + len(key)
        if row > _PAGE_BYTES // 2:  # It gets pages of its own.
            return _ROW_BYTES + _PAGE_BYTES * (row // _PAGE_BYTES + 1)
        unusable = 0
        if row > self._left:
            unusable, self._left = self._left, _PAGE_BYTES
        self._left -= row
        return row + unusable


class Tombstones:
    """Estimates in bytes. They are in memory only, and may differ between members.

    - `added`: all tombstones that this index has had.
    - `stored` <= added: those that have not been compacted.
    - `_fall` <= stored: those that are left if each new key cancels out an earlier one.
    - `_rise`: those that have been canceled out, less the deletes since.
    - `_rise_max` >= _rise: its peak, less what has been compacted since.
    """

    def __init__(self) -> None:
        self.added = self.stored = 0
        self._fall = self._rise = self._rise_max = 0
        self._deleted, self._created, self._compacted = _Pages(), _Pages(), _Pages()

    @property
    def exempt(self) -> int:
        """The tombstones of mass deletes. Every delete raises this as much as `stored`."""
        return min(self.stored, self._fall + self._rise_max)

    def key_deleted(self, key: bytes) -> None:
        size = self._deleted.append(key)
        self.added += size
        self.stored += size
        self._fall += size
        self._rise = max(0, self._rise - size)

    def key_created(self, key: bytes) -> None:
        if self._fall:
            size = min(self._fall, self._created.append(key))
            self._fall -= size
            self._rise += size
            self._rise_max = max(self._rise_max, self._rise)

    def compacted(self, key: bytes) -> None:
        """Tombstones go in the order in which they came, so each gets the same size again."""
        size = self._compacted.append(key)
        self.stored = max(0, self.stored - size)
        self._fall = min(self._fall, self.stored)
        self._rise_max = max(0, self._rise_max - size)
        self._rise = min(self._rise, self._rise_max)
