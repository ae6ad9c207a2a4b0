"""The revisions of one key, which let a read find the right row without searching the disk.

In this example, `t` marks a tombstone:

    put 2, put 4, delete 6, put 8, put 9        generations  {2 4 6t} {8 9}

    get at 1    -                               compact(4)   {4 6t} {8 9}
    get at 5    4                               compact(6)   {6t} {8 9}     a watch may start at 6:
    get at 7    -                               compact(7)   {8 9}          it must still see the
    get at 9    9                               compact(9)   {9}            delete

Most keys in a large store have a single revision, so the latest one is stored inline. Only keys
with older revisions have `past`, at 17 bytes each. The garbage collector scans neither a gc=False
struct nor a bytearray, so it stays fast with millions of keys.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from itertools import pairwise

import msgspec

from esker.mvcc.revision import ROW_KEY_BYTES, Revision, row_key, tombstone_key

_PAST = struct.Struct(">qcq")
_MAIN = struct.Struct(">q")
_PUT, _TOMBSTONE = b"_", b"t"


class KeyIndex(msgspec.Struct, gc=False):
    """One key's history. Only put(), tombstone(), compact() and a restore modify it.

    - `main`, `sub`: the latest revision, above every revision in `past`.
    - `created`: main of the put that started the current generation; 0 if the key is deleted.
    - `version`: the number of puts in the current generation, including compacted ones; 0 if the
      key is deleted.
    - `past`: the older revisions, ascending, as 17-byte row keys with `t` in place of `_` for a
      tombstone. Two tombstones are never adjacent.
    """

    key: bytes
    main: int
    sub: int
    created: int
    version: int
    past: bytearray | None = None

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

    def _push(self, main: int, sub: int) -> None:
        assert (main, sub) > (self.main, self.sub), f"{main}.{sub} after {self.main}.{self.sub}"
        self.past_with_newest()
        self.main = main
        self.sub = sub

    def past_with_newest(self) -> bytearray:
        """Append the latest revision to `past` and return it. The caller must then set or append
        a newer one.
        """
        newest = _PAST.pack(self.main, _PUT if self.created else _TOMBSTONE, self.sub)
        if self.past is None:
            self.past = bytearray(newest)
        else:
            self.past += newest
        return self.past

    def take_newest(self) -> None:
        """Move the last revision in `past` to `main` and `sub`, to finish a restore."""
        assert self.past
        self.main, _, self.sub = _PAST.unpack_from(self.past, len(self.past) - ROW_KEY_BYTES)
        del self.past[-ROW_KEY_BYTES:]
        self.version += len(self.past) // ROW_KEY_BYTES

    def at(self, revision: int) -> tuple[int, int] | None:
        """Return the (main, sub) visible at `revision`, or None if the key did not exist then.

        If a transaction changed the key several times, its last change is visible.

        >>> entry = KeyIndex(b"k", 2, 0, 2, 1)
        >>> entry.put(4, 0); entry.tombstone(6, 0)
        >>> entry.at(5), entry.at(6)
        (Revision(main=4, sub=0), None)
        """
        if self.main <= revision:
            return (self.main, self.sub) if self.created else None
        if not self.past:
            return None
        # Every event for a `prev_kv` watcher asks for the last one, so try that before searching.
        found, dead = self._past_at(len(self.past) // ROW_KEY_BYTES - 1)
        if found.main > revision:
            count = self._count_until(revision)
            if count == 0:
                return None
            found, dead = self._past_at(count - 1)
        return None if dead else found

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
            newest, dead = self._past_at(count - 1)
            if not dead or newest.main == revision:
                count -= 1
        return self._take(count)

    def vanishes(self, revision: int) -> bool:
        """Return whether compact(revision) removes all revisions of the key."""
        return not self.created and self.main < revision

    def starts_dead_at(self, revision: int) -> bool:
        """Return whether the oldest revision is a tombstone that compact(revision) had to keep."""
        if self.past:
            oldest, dead = self._past_at(0)
            return dead and oldest.main == revision
        return self.main == revision and not self.created

    def _past_len(self) -> int:
        return len(self.past) // ROW_KEY_BYTES if self.past else 0

    def _past_at(self, i: int) -> tuple[Revision, bool]:
        """Return the i-th revision in `past` and whether it is a tombstone."""
        assert self.past is not None
        main, mark, sub = _PAST.unpack_from(self.past, i * ROW_KEY_BYTES)
        return Revision(main, sub), mark == _TOMBSTONE

    def _count_until(self, revision: int) -> int:
        """Return the number of revisions in `past` with main <= revision."""
        past = self.past
        if not past:
            return 0
        return bisect_right(
            range(len(past) // ROW_KEY_BYTES),
            revision,
            key=lambda i: _MAIN.unpack_from(past, i * ROW_KEY_BYTES)[0],
        )

    def _take(self, count: int) -> list[bytes]:
        """Remove the `count` oldest revisions from `past` and return their row keys."""
        rows: list[bytes] = []
        for i in range(count):
            (main, sub), dead = self._past_at(i)
            rows.append(tombstone_key(main, sub) if dead else row_key(main, sub))
        if count and self.past is not None:
            del self.past[: count * ROW_KEY_BYTES]
            if not self.past:
                self.past = None
        return rows

    def check_invariants(self) -> None:
        assert (self.created == 0) == (self.version == 0), (self.key, self.created, self.version)
        assert self.created <= self.main, (self.key, self.created, self.main)
        flat = [self._past_at(i) for i in range(self._past_len())]
        flat.append((Revision(self.main, self.sub), not self.created))
        for (older, was_dead), (newer, dead) in pairwise(flat):
            assert older < newer, (self.key, flat)
            assert not (was_dead and dead), (self.key, flat)
