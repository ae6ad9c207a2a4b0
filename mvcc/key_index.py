"""The revisions of one key, which let a read find the right row without searching the disk.

In this example, `t` marks a tombstone:

    put 2, put 4, delete 6, put 8, put 9        generations  {2 4 6t} {8 9}

    get at 1    -                               compact(4)   {4 6t} {8 9}
    get at 5    4                               compact(6)   {6t} {8 9}     a watch may start at 6:
    get at 7    -                               compact(7)   {8 9}          it must still see the
    get at 9    9                               compact(9)   {9}            delete

Most keys in a large store have a single revision, so the latest one is stored inline. Only keys
with older revisions have `past`, at 17 bytes each. In the compiled build, the garbage collector
does not scan the entries, so it stays fast with millions of keys.
"""

from __future__ import annotations

import struct
from itertools import pairwise
from typing import Final

from mypy_extensions import mypyc_attr

from esker.mvcc.revision import MARK_AT, ROW_KEY_BYTES, row_key, tombstone_key

_PAST: Final = struct.Struct(">q?q")
_DEAD: Final = 0


@mypyc_attr(acyclic=True)
class KeyIndex:
    """One key's history. Only put(), tombstone() and compact() modify it.

    - `main`, `sub`: the latest revision, above every revision in `past`.
    - `created`: main of the put that started the current generation; 0 if the key is deleted.
    - `version`: the number of puts in the current generation, including compacted ones; 0 if the
      key is deleted.
    - `past`: the older revisions, ascending, as 17-byte row keys with a zero in place of `_` for a
      tombstone. Two tombstones are never adjacent.
    """

    __slots__ = ("created", "key", "main", "past", "sub", "version")

    def __init__(self, key: bytes, main: int, sub: int, created: int, version: int) -> None:
        self.key = key
        self.main = main
        self.sub = sub
        self.created = created
        self.version = version
        self.past: bytearray | None = None

    def put(self, main: int, sub: int) -> None:
        """Add a revision, starting a new generation if the key is deleted."""
        self._push(main, sub)
        if self.created:
            self.version += 1
        else:
            self.created = main
            self.version = 1

    def tombstone(self, main: int, sub: int) -> None:
        """Add a tombstone, which ends the current generation. The key must exist."""
        assert self.created, f"delete of a dead key at {main}.{sub}"
        self._push(main, sub)
        self.created = 0
        self.version = 0

    def precedes(self, main: int, sub: int) -> bool:
        return self.main < main or (self.main == main and self.sub < sub)

    def _push(self, main: int, sub: int) -> None:
        assert self.precedes(main, sub), f"{main}.{sub} after {self.main}.{self.sub}"
        if self.past is None:
            self.past = bytearray(row_key(self.main, self.sub))
        else:
            self.past += row_key(self.main, self.sub)
        if not self.created:
            self.past[MARK_AT - ROW_KEY_BYTES] = _DEAD
        self.main = main
        self.sub = sub

    def at(self, revision: int) -> bytes | None:
        """Return the key of the row visible at `revision`, or None if the key did not exist then.

        If a transaction changed the key several times, its last change is visible.

        >>> entry = KeyIndex(b"k", 2, 0, 2, 1)
        >>> entry.put(4, 0); entry.tombstone(6, 0)
        >>> entry.at(5) == row_key(4, 0), entry.at(6)
        (True, None)
        """
        if self.main <= revision:
            return row_key(self.main, self.sub) if self.created else None
        count = self._count_until(revision)
        if count == 0:
            return None
        main, live, sub = self._past_at(count - 1)
        return row_key(main, sub) if live else None

    def compact(self, revision: int) -> list[bytes]:
        """Remove the revisions that no read at or above `revision` needs; return their row keys in
        ascending order.

        The state at `revision` is kept, as is a tombstone exactly at `revision`. If
        `vanishes(revision)`, nothing is left and the caller must drop this entry from the index.
        """
        if self.vanishes(revision):
            rows = self._take(self._past_len())
            rows.append(tombstone_key(self.main, self.sub))
            return rows
        if self.main <= revision:
            return self._take(self._past_len())
        count = self._count_until(revision)
        if count:
            main, live, _ = self._past_at(count - 1)
            if live or main == revision:
                count -= 1
        return self._take(count)

    def vanishes(self, revision: int) -> bool:
        """Return whether compact(revision) removes all revisions of the key."""
        return not self.created and self.main < revision

    def starts_dead_at(self, revision: int) -> bool:
        """Return whether the oldest revision is a tombstone that compact(revision) had to keep."""
        if self.past:
            main, live, _ = self._past_at(0)
            return not live and main == revision
        return self.main == revision and not self.created

    def _past_len(self) -> int:
        return len(self.past) // ROW_KEY_BYTES if self.past else 0

    def _past_at(self, i: int) -> tuple[int, bool, int]:
        """Return the main of the i-th revision in `past`, whether it is a put, and its sub."""
        assert self.past is not None
        found: tuple[int, bool, int] = _PAST.unpack_from(self.past, i * ROW_KEY_BYTES)
        return found

    def _count_until(self, revision: int) -> int:
        """Return the number of revisions in `past` with main <= revision."""
        low, high = 0, self._past_len()
        probe = high - 1  # Every event for a `prev_kv` watcher asks for the last one.
        while low < high:
            if self._past_at(probe)[0] <= revision:
                low = probe + 1
            else:
                high = probe
            probe = (low + high) // 2
        return low

    def _take(self, count: int) -> list[bytes]:
        """Remove the `count` oldest revisions from `past` and return their row keys."""
        rows: list[bytes] = []
        for i in range(count):
            main, live, sub = self._past_at(i)
            rows.append(row_key(main, sub) if live else tombstone_key(main, sub))
        if count and self.past is not None:
            del self.past[: count * ROW_KEY_BYTES]
            if not self.past:
                self.past = None
        return rows

    def check_invariants(self) -> None:
        assert (self.created == 0) == (self.version == 0), (self.key, self.created, self.version)
        assert self.created <= self.main, (self.key, self.created, self.main)
        flat = [self._past_at(i) for i in range(self._past_len())]
        flat.append((self.main, bool(self.created), self.sub))
        for older, newer in pairwise(flat):
            assert older[::2] < newer[::2] and (older[1] or newer[1]), (self.key, flat)
