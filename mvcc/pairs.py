"""Key-value pairs and events that stay in their stored form until somebody looks at them.

A row contains the protobuf message that gRPC sends (see record.py). A list or an event over gRPC is
therefore copied and never decoded. Only JSON, sorting and filters decode it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, overload

from mypy_extensions import mypyc_attr

from esker.mvcc.record import decode_head, decode_put, decode_tombstone, encode_put, value_bytes
from esker.mvcc.revision import is_tombstone, main_of
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, keys_in_slice
from esker.protocol.kv import Event, EventType, KeyValue
from esker.protocol.value import Value

_EVENT_BYTES: Final = 64
"""An event's approximate size without keys and values: revisions, version, lease, field names."""


class StoredPairs(Sequence[KeyValue]):
    """A sequence of pairs, equal to the list of them. `rows` holds their put records, and `mains`
    their mod revisions. `dropped` is the size of the values that were read but left out, in bytes.

    >>> pairs = StoredPairs([3], [encode_put(b"k", b"v", 2, 3, 2, 0)])
    >>> pairs.without_values() == [KeyValue(b"k", b"", 2, 3, 2)]
    True
    """

    __slots__ = ("dropped", "mains", "rows")

    def __init__(self, mains: list[int], rows: list[bytes], dropped: int = 0) -> None:
        self.dropped = dropped
        self.mains = mains
        self.rows = rows

    def without_values(self) -> StoredPairs:
        """Return a copy with empty values."""
        rows = [
            encode_put(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)
            for kv in self
        ]
        return StoredPairs(self.mains[:], rows, sum(map(len, self.rows)) - sum(map(len, rows)))

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[KeyValue]:
        return map(decode_put, self.mains, self.rows)

    @overload
    def __getitem__(self, at: int) -> KeyValue: ...

    @overload
    def __getitem__(self, at: slice) -> StoredPairs: ...

    def __getitem__(self, at: int | slice) -> KeyValue | StoredPairs:
        if isinstance(at, slice):
            return StoredPairs(self.mains[at], self.rows[at])
        return decode_put(self.mains[at], self.rows[at])

    def __delitem__(self, at: slice) -> None:
        del self.mains[at], self.rows[at]

    def extend(self, other: StoredPairs) -> None:
        self.mains += other.mains
        self.rows += other.rows

    def reverse(self) -> None:
        self.mains.reverse()
        self.rows.reverse()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list | StoredPairs) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self))


@mypyc_attr(acyclic=True)
class StoredEvent(Value):
    """One change to one key. `row` is the put record, or None for a delete. `previous` is the put
    that it has replaced, if that was asked for.
    """

    def __init__(
        self, key: bytes, revision: int, row: bytes | None, previous: StoredEvent | None = None
    ) -> None:
        self.key, self.revision, self.row, self.previous = key, revision, row, previous

    @property
    def size(self) -> int:
        """Its approximate size in memory and in a response."""
        size = _EVENT_BYTES + len(self.key) + (0 if self.row is None else value_bytes(self.row))
        return size if self.previous is None else size + self.previous.size

    @property
    def kv(self) -> KeyValue:
        if self.row is None:
            return KeyValue(self.key, mod_revision=self.revision)
        return decode_put(self.revision, self.row)

    def decoded(self) -> Event:
        kind = EventType.DELETE if self.row is None else EventType.PUT
        return Event(kind, self.kv, None if self.previous is None else self.previous.kv)


def event_of(key: bytes, row: bytes) -> StoredEvent:
    """Return the change in a KEY row. Raises CorruptionError if it is invalid."""
    if is_tombstone(key):
        return StoredEvent(decode_tombstone(row), main_of(key), None)
    return StoredEvent(decode_head(row)[3], main_of(key), row)


Pairs = list[KeyValue] | StoredPairs


def bytes_of(kvs: Sequence[KeyValue]) -> int:
    """Estimate the memory that these pairs use."""
    size = PAIR_BYTES * len(kvs)
    if type(kvs) is StoredPairs:
        for row in kvs.rows:
            size += len(row)
    else:
        for kv in kvs:
            size += len(kv.key) + len(kv.value)
    return size


def kv_slices(kvs: Pairs) -> Iterator[Pairs]:
    """Yield slices of about SLICE_BYTES, emptying `kvs` on the way. Freeing a million key-values
    at the end would block the event loop too.
    """
    kvs.reverse()
    count = keys_in_slice()
    while kvs:
        batch = kvs[: -count - 1 : -1]
        size = bytes_of(batch) - PAIR_BYTES * len(batch)
        count = max(1, min(keys_in_slice(), len(batch) * SLICE_BYTES // max(1, size) + 1))
        if count >= len(batch) or size <= 2 * SLICE_BYTES:
            del kvs[-len(batch) :]
            yield batch
