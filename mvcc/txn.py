"""Read transactions at a fixed revision, and write transactions that share one new revision.

Long reads and writes run in steps (see steps.py). A write can therefore span several loop
iterations, but it still gets a single revision:

    delete_steps   a b c │ d e f │ g          end
    index          3 keys  6 keys  7 keys deleted at revision 9
    current_rev    8       8       8          9
                   reads between two slices are at revision 8 and still see all 7 keys
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any, Final, NamedTuple, cast

from msgspec.structs import replace

from esker.mvcc.backend import KEY
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.key_index import KeyIndex
from esker.mvcc.kv import RangeOptions, RangeResult
from esker.mvcc.pairs import Pairs, StoredEvent, StoredPairs, bytes_of
from esker.mvcc.record import encode_put, encode_tombstone
from esker.mvcc.revision import main_of, row_key, tombstone_key
from esker.mvcc.state import StoreState
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, Steps, T, Work, finish, keys_in_slice
from esker.mvcc.tree_index import Span
from esker.protocol.kv import KeyValue, SortOrder, SortTarget

SORT_KEYS: Final = 5000
"""Keys sorted per step (about 2 ms). Longer lists are sorted in runs and then merged."""
BACKWARDS_KEYS_MAX: Final = 1000
"""A descending read with at most this limit scans from the end of the range."""
ALL_KEYS: Final = 1 << 63

DEFAULT_OPTIONS: Final = RangeOptions()

_SORT_KEYS: dict[int, Callable[[KeyValue], Any]] = {
    SortTarget.VERSION: lambda kv: kv.version,
    SortTarget.CREATE: lambda kv: kv.create_revision,
    SortTarget.MOD: lambda kv: kv.mod_revision,
    SortTarget.VALUE: lambda kv: kv.value,
}


LeaseChange = tuple[bytes, int, int]
"""A key, and its lease before and after a write; 0 means no lease."""


class Deleted(NamedTuple):
    """The number of keys deleted and, if requested, their previous pairs."""

    keys: int
    prev_kvs: list[KeyValue]


class ReadTxn:
    """Reads the store at `revision`, which was current when the transaction began."""

    __slots__ = ("_store", "revision")

    def __init__(self, store: StoreState, revision: int) -> None:
        self._store = store
        self.revision = revision

    def get(self, key: bytes, *, needs_value: bool = True) -> KeyValue | None:
        """Return a key's pair at `revision`, or None if it did not exist then.

        Without `needs_value` the value may be empty, which saves reading the row of a key's latest
        version: the index has all the other fields.
        """
        store = self._store
        entry = store.index.entries.get(key)
        if entry is None or (entry.main <= self.revision and not entry.created):
            return None
        if needs_value or entry.main > self.revision:
            found = entry.at(self.revision)
            return None if found is None else store.read(found)
        return KeyValue(key, b"", entry.created, entry.main, entry.version, store.lease_of(key))

    def range(
        self, key: bytes, range_end: bytes = b"", options: RangeOptions = DEFAULT_OPTIONS
    ) -> RangeResult:
        """Read [key, range_end) without pausing. Raises Compacted or FutureRevision.

        `Span` explains the bounds. Filters apply first, then the sort, then the limit. A sort
        target without a sort order sorts ascending, but only the first limit + 1 keys in key order
        are read and sorted.
        """
        if not range_end:
            return self._point(key, options)
        return finish(self.range_steps(key, range_end, options))

    def range_steps(
        self, key: bytes, range_end: bytes = b"", options: RangeOptions = DEFAULT_OPTIONS
    ) -> Steps[RangeResult]:
        """Like `range`, in steps. Writes between steps do not affect the result.

        Raises Compacted or FutureRevision, including when the revision is compacted between steps.
        """
        revision = self.check_revision(options.revision)
        if not range_end:
            result = self._point(key, options)
            size = bytes_of(result.kvs)
            yield Work(size, size)
            self.check_revision(revision)
            return result
        span, store = Span(key, range_end), self._store
        present = revision >= store.index.modified
        count = store.index.count(span) if present else store.page_counts.get(span, revision)
        if count is not None and options.count_only:
            return RangeResult([], count, False, self.revision)
        keys_only = options.keys_only and options.sort_target != SortTarget.VALUE
        backwards = present and _reads_backwards(options)
        if backwards:
            last = store.index.present(span, options.limit + 1, reverse=True)
            parts = self._counted(self._read_entries(last, revision, keys_only=keys_only), revision)
        else:
            wanted = 0 if options.count_only else _pairs_needed(options)
            parts = self.parts(span, revision, wanted, keys_only=keys_only, count_all=count is None)
        kvs, scanned = yield from _collect_steps(parts, options)
        if isinstance(kvs, list) and options.sort_target != SortTarget.KEY:
            # The sort is stable, so ties stay in key order.
            reverse = options.sort_order == SortOrder.DESCEND
            kvs = yield from sorted_steps(kvs, _SORT_KEYS[options.sort_target], reverse=reverse)
        elif options.sort_order == SortOrder.DESCEND and not backwards:
            kvs.reverse()
        more = 0 < options.limit < len(kvs)
        if more:
            yield from _truncate_steps(kvs, options.limit + 1)
            del kvs[options.limit :]
        if isinstance(kvs, list) and options.keys_only and not keys_only:
            # The values were only needed for sorting.
            yield from _strip_steps(kvs)
        count = scanned if count is None else count
        is_page = more and isinstance(kvs, StoredPairs) and options.sort_order != SortOrder.DESCEND
        # An open write transaction can still change its own revision.
        if is_page and revision <= store.current_rev and (rest := span.after(kvs[-1].key)):
            store.page_counts.note(rest, revision, count - len(kvs))
        return RangeResult(kvs, count, more, self.revision)

    def parts(
        self,
        span: Span,
        revision: int,
        wanted: int = ALL_KEYS,
        *,
        keys_only: bool = False,
        count_all: bool = False,
    ) -> Iterator[tuple[int, StoredPairs]]:
        """Yield (count, pairs) slices of the keys in `span` at `revision`, in ascending order.

        Only the first `wanted` pairs are read. A historical read also yields slices without pairs,
        for keys that it has only scanned. With `count_all` it scans to the end of the range.

        Raises Compacted if the revision is compacted between slices.
        """
        rest: Span | None = span
        while rest is not None and (wanted or count_all):
            index, limit = self._store.index, keys_in_slice()
            if past := revision < index.modified:
                entries, rest = index.past(rest, revision, limit)
            else:
                limit = min(limit, wanted)
                entries = index.present(rest, limit)
                rest = rest.after(entries[-1].key) if len(entries) == limit < wanted else None
            pairs = self._read_entries(entries[:wanted], revision, keys_only=keys_only)
            yield from self._counted(pairs, revision)
            unread, wanted = max(0, len(entries) - wanted), max(0, wanted - len(entries))
            if past and (unread or rest is not None):
                yield unread, StoredPairs([], [])
                self.check_revision(revision)

    def _counted(
        self, pairs: Iterable[StoredPairs], revision: int
    ) -> Iterator[tuple[int, StoredPairs]]:
        for part in pairs:
            yield len(part), part
            self.check_revision(revision)

    def _read_entries(
        self, entries: list[KeyIndex], revision: int, *, keys_only: bool
    ) -> Iterable[StoredPairs]:
        """Return the pairs of these keys, which existed at `revision`, in slices. With `keys_only`,
        the index alone suffices for the keys that have not changed since.

        The entries are read now, because they can change between slices, and the rows lazily.
        """
        if not keys_only:
            return self._store.read_parts([cast(bytes, entry.at(revision)) for entry in entries])
        store = self._store
        runs: list[Iterable[StoredPairs]] = []
        start = 0
        while start < len(entries):
            unchanged, end = entries[start].main <= revision, start + 1
            while end < len(entries) and (entries[end].main <= revision) == unchanged:
                end += 1
            run, start = entries[start:end], end
            if unchanged:
                rows = [
                    encode_put(e.key, b"", e.created, e.main, e.version, store.lease_of(e.key))
                    for e in run
                ]
                runs.append([StoredPairs([e.main for e in run], rows)])
            else:
                read = self._read_entries(run, revision, keys_only=False)
                runs.append(map(StoredPairs.without_values, read))
        return chain.from_iterable(runs)

    def check_revision(self, revision: int) -> int:
        """Resolve a requested revision (<= 0: this txn's). Raises Compacted or FutureRevision."""
        if revision > self.revision:
            raise FutureRevision(revision, self.revision)
        if revision <= 0:
            revision = self.revision
        if revision < self._store.compact_rev:
            raise Compacted(revision, self._store.compact_rev)
        return revision

    def _point(self, key: bytes, options: RangeOptions) -> RangeResult:
        """Read a single key, which needs no sort or limit."""
        revision = self.check_revision(options.revision)
        entry = self._store.index.entries.get(key)
        found = None if entry is None else entry.at(revision)
        if found is None:
            return RangeResult(StoredPairs([], []), 0, False, self.revision)
        if options.count_only:
            return RangeResult([], 1, False, self.revision)
        stored = StoredPairs([main_of(found)], [self._store.read_row(found)])
        if options.keys_only:
            stored = stored.without_values()
        kvs = _filter(list(stored), options) if has_filters(options) else stored
        return RangeResult(kvs, 1, False, self.revision)


class WriteTxn(ReadTxn):
    """A write transaction; a store has at most one open. Its reads see its own writes. There is no
    rollback, so the caller must validate each operation first.

    `revision` is the store's revision until the first change and one higher after it. All changes
    use it as their main, and `end` makes it the store's current revision. `changes` has them in
    order, without the previous values.
    """

    __slots__ = ("_end", "_main", "changes", "lease_changes")

    def __init__(self, store: StoreState, end: Callable[[WriteTxn], None]) -> None:
        super().__init__(store, store.current_rev)
        self._main = store.current_rev + 1
        self._end = end
        self.changes: list[StoredEvent] = []
        self.lease_changes: list[LeaseChange] = []

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        """Write one key. A lease of 0 detaches it from its lease."""
        main, sub, store = self._main, len(self.changes), self._store
        entry = store.index.put(key, main, sub)
        row = encode_put(key, value, entry.created, main, entry.version, lease)
        store.backend.put(KEY, row_key(main, sub), row)
        self.changes.append(StoredEvent(entry.key, main, row))
        self.revision = main
        if lease or store.leases:
            self._move_lease(entry.key, lease)

    def delete_steps(
        self, key: bytes, range_end: bytes = b"", *, prev_kv: bool = False
    ) -> Steps[Deleted]:
        """Delete a range in ascending order, in steps. `prev_kv` collects the previous pairs."""
        span, limit, keys = Span(key, range_end), keys_in_slice(), 0
        prev_kvs: list[KeyValue] = []
        # The index skips deleted keys, so each slice starts at the first remaining one.
        while entries := self._store.index.present(span, limit):
            if prev_kv:
                for stored in self._read_entries(entries, self._main, keys_only=False):
                    prev_kvs += (part := list(stored))
                    size = bytes_of(part)
                    yield Work(size, size)
            self._delete(entries)
            keys += len(entries)
            # Always yield: a transaction can hold many deletes that are each smaller than a slice.
            yield Work(PAIR_BYTES * len(entries))
            if len(entries) < limit:
                break
        return Deleted(keys, prev_kvs)

    def delete_keys(self, keys: list[bytes]) -> None:
        """Delete these keys, which must exist and ascend."""
        self._delete(self._store.index.entries_of(keys))

    def _delete(self, entries: list[KeyIndex]) -> None:
        store, main, changes = self._store, self._main, self.changes
        if not entries:
            return
        self.revision = main
        store.index.tombstone(entries, main, len(changes))
        for entry in entries:
            store.backend.put(KEY, tombstone_key(main, len(changes)), encode_tombstone(entry.key))
            changes.append(StoredEvent(entry.key, main, None))
            if store.leases:
                self._move_lease(entry.key, 0)

    def end(self) -> int:
        """End the transaction and return the store's revision, one higher if anything changed."""
        self._end(self)
        return self.revision

    def _move_lease(self, key: bytes, lease: int) -> None:
        before = self._store.leases.get(key, 0)
        if before == lease:
            return
        self.lease_changes.append((key, before, lease))
        if lease:
            self._store.leases[key] = lease
        else:
            del self._store.leases[key]


def _collect_steps(
    parts: Iterable[tuple[int, StoredPairs]], options: RangeOptions
) -> Steps[tuple[Pairs, int]]:
    """Return the pairs that pass the filters, and the sum of the counts. The pairs are decoded only
    if they must be filtered or sorted.
    """
    decode = has_filters(options) or options.sort_target != SortTarget.KEY
    kvs: Pairs = [] if decode else StoredPairs([], [])
    count = 0
    for found, part in parts:
        count += found
        kept = size = bytes_of(part)
        if isinstance(kvs, list):
            kvs += (filtered := _filter(list(part), options))
            kept = bytes_of(filtered)
        else:
            kvs.extend(part)
        yield Work(size + part.dropped or SLICE_BYTES, kept)
    return kvs, count


def _pairs_needed(options: RangeOptions) -> int:
    """Return how many pairs must be read in key order.

    With a limit, one extra pair shows whether there are more. Filters need all pairs, and so does
    any sort order other than ascending by key.

    A sort target without a sort order does not: etcd then sorts only the pairs within the limit,
    and clients can observe that.
    """
    if options.limit <= 0 or has_filters(options):
        return ALL_KEYS
    by_key = options.sort_order == SortOrder.ASCEND and options.sort_target == SortTarget.KEY
    return options.limit + 1 if options.sort_order == SortOrder.NONE or by_key else ALL_KEYS


def _reads_backwards(options: RangeOptions) -> bool:
    """Return whether the client wants only the last few keys, in descending order."""
    return (
        0 < options.limit <= BACKWARDS_KEYS_MAX
        and options.sort_order == SortOrder.DESCEND
        and options.sort_target == SortTarget.KEY
        and not has_filters(options)
        and not options.count_only
    )


def has_filters(options: RangeOptions) -> bool:
    """Return whether the options can filter keys out of the response."""
    return bool(
        options.min_mod_revision
        or options.max_mod_revision
        or options.min_create_revision
        or options.max_create_revision
    )


def _filter(kvs: list[KeyValue], options: RangeOptions) -> list[KeyValue]:
    """Return the pairs within the inclusive revision bounds of `options`; 0 means unbounded."""
    if not has_filters(options):
        return kvs
    min_mod, max_mod = options.min_mod_revision, options.max_mod_revision
    min_create, max_create = options.min_create_revision, options.max_create_revision
    return [
        kv
        for kv in kvs
        if (not min_mod or kv.mod_revision >= min_mod)
        and (not max_mod or kv.mod_revision <= max_mod)
        and (not min_create or kv.create_revision >= min_create)
        and (not max_create or kv.create_revision <= max_create)
    ]


def sorted_steps(
    items: list[T], key: Callable[[T], Any], *, reverse: bool = False
) -> Steps[list[T]]:
    """Like `sorted`, but in steps. Empties `items`."""
    parts = []
    while items:
        parts.append(sorted(items[-SORT_KEYS:], key=key, reverse=reverse))
        del items[-SORT_KEYS:]
        yield Work(PAIR_BYTES * len(parts[-1]))
    if len(parts) < 2:
        return parts[0] if parts else []
    parts.reverse()
    merged = merge(*parts, key=key, reverse=reverse)
    found: list[T] = []
    while part := list(islice(merged, keys_in_slice())):
        found += part
        yield Work(PAIR_BYTES * len(part))
    return found


def _truncate_steps(kvs: Pairs, length: int) -> Steps[None]:
    """Truncate a list in steps; freeing a million pairs in one go takes 0.1 s."""
    while len(kvs) > length:
        excess = min(keys_in_slice(), len(kvs) - length)
        del kvs[-excess:]
        yield Work(PAIR_BYTES * excess)


def _strip_steps(kvs: list[KeyValue]) -> Steps[None]:
    """Drop the values from all pairs, in steps."""
    for start in range(0, len(kvs), keys_in_slice()):
        part = slice(start, start + keys_in_slice())
        kvs[part] = [replace(kv, value=b"") for kv in kvs[part]]
        yield Work(PAIR_BYTES * keys_in_slice())
