"""Rebuilds the in-memory index from the stored rows.

Startup reads the whole KEY table in revision order. With a long history this dominates startup
time, so the row loop must be fast.

Most rows add a version to an existing key. For those, the loop only appends the revision to the
entry's `past` (see `key_index.py`) and leaves its latest revision and version for `finish` to fix:

    rows                     while rows are read                    after `finish`
    2 put, 4 put, 8 put      newest 2, version 1, past {2 4 8}      newest 8, version 3, past {2 4}
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import islice

from esker.mvcc.errors import CorruptionError
from esker.mvcc.key_index import KeyIndex
from esker.mvcc.overlay import Row
from esker.mvcc.record import decode_head, decode_tombstone, unpack_head
from esker.mvcc.revision import ROW_KEY_BYTES, decode_row_key, is_tombstone
from esker.mvcc.tree_index import TreeIndex

FINISH_KEYS = 5000
"""Keys per step of `finish` (about 5 ms), so that a member installing a snapshot keeps serving."""


class IndexRestore:
    """An index under construction, and the leases of its keys.

    Until `finish`, the entry of a key that was deleted and recreated holds only the current
    generation; the revisions of earlier ones are in `_earlier`.
    """

    def __init__(self) -> None:
        self.index = TreeIndex()
        self.leases: dict[bytes, int] = {}
        self._earlier: dict[bytes, bytearray] = {}

    def add(self, rows: Sequence[Row]) -> None:
        """Add the next rows. Raises CorruptionError if one contradicts the rows before it."""
        entries, leases = self.index.entries, self.leases
        row_keys: list[bytes] = []
        changed: list[KeyIndex] = []
        try:
            for row_key, row in rows:
                if len(row_key) == ROW_KEY_BYTES:
                    _, version, lease, start, end, _, _ = unpack_head(row)
                    key = row[start:end]
                    entry = entries.get(key)
                    if version > 1 and entry is not None and entry.version:
                        past = entry.past
                        if past is None:
                            past = entry.past_with_newest()
                        past += row_key
                        row_keys.append(row_key)
                        changed.append(entry)
                        if lease:
                            leases[key] = lease
                        elif leases:
                            leases.pop(key, None)
                        continue
                entry = self._add_generation_boundary(row_key, row)
                if not entry.created:
                    row_keys.append(row_key[:ROW_KEY_BYTES])
                    changed.append(entry)
        except struct.error as error:
            raise CorruptionError(f"row {row_key.hex()} is not a put: {error}") from error
        self.index.journal.note_rows(row_keys, changed)

    def _add_generation_boundary(self, row_key: bytes, row: bytes) -> KeyIndex:
        """Add a row that starts or ends a generation, or a key's first row after a compaction.

        Return the key's entry.
        """
        main, sub = decode_row_key(row_key)
        dead = is_tombstone(row_key)
        created, version, lease, key = (
            (0, 0, 0, decode_tombstone(row)) if dead else decode_head(row)
        )
        if lease:
            self.leases[key] = lease
        else:
            self.leases.pop(key, None)
        entry = self.index.entries.get(key)
        if entry is None:
            entry = self.index.entries[key] = KeyIndex(key, main, sub, created, version)
            return entry
        self._finish_entry(entry)
        follows = entry.created if dead else not entry.created and (created, version) == (main, 1)
        if not follows or (main, sub) <= (entry.main, entry.sub):
            raise CorruptionError(f"row {main}.{sub} of {key!r} does not continue its history")
        if dead:
            entry.tombstone(main, sub)
        else:
            entry.put(main, sub)
            assert entry.past is not None
            self._earlier[key], entry.past = entry.past, None
        return entry

    def _finish_entry(self, entry: KeyIndex) -> None:
        """Fix up an entry's latest revision and version, and prepend its earlier generations."""
        if entry.created and entry.past:
            entry.take_newest()
        earlier = self._earlier.pop(entry.key, None) if self._earlier else None
        if earlier is not None:
            entry.past = earlier + (entry.past or b"")

    def finish(self) -> Iterator[None]:
        """Fix up all entries and sort their keys, in steps."""
        index = self.index
        live: list[bytes] = []
        gone: list[bytes] = []
        entries = iter(index.entries.values())
        while part := list(islice(entries, FINISH_KEYS)):
            for entry in part:
                self._finish_entry(entry)
                (live if entry.created else gone).append(entry.key)
            index.modified = max(index.modified, *(entry.main for entry in part))
            # Fast, because the keys from earlier steps are already sorted.
            live.sort()
            gone.sort()
            yield
        index.live.update(live)
        index.gone.update(gone)
