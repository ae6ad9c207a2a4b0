"""PrefixQuotas: limits on the live data under a prefix, and its exact usage.

A key uses the bytes of its name and its current value; history is not counted. Usage therefore
depends only on the log, unlike the size of a file, and every member accepts and rejects the same
writes. A key counts against every quota whose prefix it has.

A write is charged before it is executed, with its net effect on each quota. It is rejected as a
whole if it would add bytes or keys beyond a limit, so a write that shrinks a prefix always passes.

A new quota must count the keys that already exist. One entry could do that in slices, but no other
write would be applied until it had finished. Instead, each `PrefixCountRequest` counts a few
hundred more keys, and other entries are applied in between:

    /events/a  /events/b  /events/c │ /events/d  /events/e
    counted: writes update the      │ `cursor`: writes are left for
    usage                           │ the count to find

Until the count ends, the usage is too low. The quota may then accept a write that it should have
rejected, but never the reverse.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

import msgspec

from esker.mvcc.backend import Backend
from esker.mvcc.pairs import StoredPairs, bytes_of
from esker.mvcc.steps import PAIR_BYTES, Steps, Work
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import ReadTxn
from esker.node.apply.key_ranges import KeyRanges, end_of
from esker.node.apply.schema import END, FIRST, PREFIX_QUOTAS
from esker.protocol.errors import InvalidArgument, PrefixQuotaExceeded
from esker.protocol.kv import KeyValue
from esker.protocol.messages import DeleteRangeRequest, PutRequest, QuotaAction
from esker.protocol.quota_messages import PrefixQuotaRequest

QUOTAS_MAX = 100
"""The maximum number of quotas. Each has five series in /metrics."""

COUNT_BYTES = 1 << 18
"""One entry counts this many bytes, or this many keys: a few milliseconds of work. All members must
stop at the same key, so both numbers are part of the log's format.
"""
COUNT_KEYS = 1000


class PrefixQuota(msgspec.Struct, gc=False):
    """A quota and its usage, as stored in its row.

    - `prefix`: UTF-8, so it never ends in 0xff.
    - `max_keys`: 0 for no limit.
    - `cursor`: only the keys below it are included in the usage; None once all are.
    """

    prefix: bytes
    max_bytes: int
    max_keys: int
    cursor: bytes | None = b""
    used_bytes: int = 0
    used_keys: int = 0

    @property
    def end(self) -> bytes:
        """The first key after the prefix's keys."""
        return self.prefix[:-1] + bytes([self.prefix[-1] + 1])


class _Change(msgspec.Struct, gc=False):
    """A write's net effect on one prefix: on all its keys, and on those already counted."""

    size: int = 0
    keys: int = 0
    counted_size: int = 0
    counted_keys: int = 0


_Changes = defaultdict[bytes, _Change]
"""By prefix."""


class PrefixQuotas:
    """All prefix quotas.

    - `exist`: whether there are any. `covered`: the keys that are under one.
    - `rejection_observers`: called with the error for each rejected write.
    - `_prefixes`: sorted.
    - `_enclosing`: for each of `_prefixes`, its quota and those of its own prefixes.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._quotas: dict[bytes, PrefixQuota] = {}
        self._prefixes: list[bytes] = []
        self._enclosing: list[list[PrefixQuota]] = []
        self.exist, self.covered = False, KeyRanges()
        self.rejection_observers: list[Callable[[PrefixQuotaExceeded], None]] = []

    def restore(self) -> None:
        rows = self._backend.range(PREFIX_QUOTAS, FIRST, END, 0)
        self._quotas = {key: msgspec.msgpack.decode(row, type=PrefixQuota) for key, row in rows}
        self._reindex()

    def all(self) -> list[PrefixQuota]:
        """The quotas, sorted by prefix. The caller must not modify them."""
        return [self._quotas[prefix] for prefix in self._prefixes]

    def uncounted(self) -> PrefixQuota | None:
        """The first quota whose count is unfinished, or None."""
        return next((quota for quota in self.all() if quota.cursor is not None), None)

    # -- Setting and counting

    def apply(self, view: ReadTxn, request: PrefixQuotaRequest) -> None:
        """Set, change or remove a quota. GET is a no-op.

        Raises InvalidArgument if there are too many quotas, or none to remove.
        """
        prefix, quota = request.prefix, self._quotas.get(request.prefix)
        if request.action == QuotaAction.RESET:
            if quota is None:
                raise InvalidArgument(f"the prefix {prefix.decode()!r} has no quota")
            del self._quotas[prefix]
            self._backend.delete(PREFIX_QUOTAS, prefix)
            self._reindex()
        elif request.action == QuotaAction.SET and quota is not None:
            quota.max_bytes, quota.max_keys = request.max_bytes, request.max_keys
            self._save(quota)
        elif request.action == QuotaAction.SET:
            if len(self._quotas) >= QUOTAS_MAX:
                raise InvalidArgument(f"{QUOTAS_MAX} prefixes already have a quota; remove one")
            self._quotas[prefix] = PrefixQuota(prefix, request.max_bytes, request.max_keys)
            self._reindex()
            self.count(view, prefix)

    def count(self, view: ReadTxn, prefix: bytes) -> None:
        """Count the next keys under `prefix`. A no-op if its quota is gone or fully counted."""
        quota = self._quotas.get(prefix)
        if quota is None or quota.cursor is None:
            return
        rest = Span(quota.cursor or prefix, quota.end)
        size = keys = 0
        quota.cursor = None
        for kv in (kv for _, part in view.parts(rest, view.revision) for kv in part):
            size += _size(kv)
            keys += 1
            if size >= COUNT_BYTES or keys >= COUNT_KEYS:
                quota.cursor = kv.key + b"\0"
                break
        quota.used_bytes += size
        quota.used_keys += keys
        self._save(quota)

    # -- Writes. `view` is the state before the write, which must not fail once it is charged.

    def charge_steps(self, view: ReadTxn, operations: Iterable[object]) -> Steps[None]:
        """Charge the puts and deletes among `operations`, which will be executed in that order.

        Raises PrefixQuotaExceeded, and then nothing is charged.
        """
        if not self._quotas:
            return
        relevant = [each for each in operations if self._affected_by(each)]
        if not relevant:
            return
        written, deleted = yield from _net_effect_steps(view, relevant)
        changes: _Changes = defaultdict(_Change)
        for key, size in written.items():
            before = None if key in deleted else view.get(key)
            if before is None:
                self._note(changes, key, size, 1)
            else:
                self._note(changes, key, size - _size(before), 0)
            yield Work(PAIR_BYTES + _size(before))
        for kvs in self._covered_parts(view, deleted):
            for kv in kvs:
                self._note(changes, kv.key, -_size(kv), -1)
            yield Work(bytes_of(kvs))
        self._check(changes)
        self._record(changes)

    def release_steps(self, view: ReadTxn, keys: Iterable[bytes]) -> Steps[None]:
        """Release the usage of `keys`, which exist and will be deleted."""
        if not self._quotas:
            return
        changes: _Changes = defaultdict(_Change)
        for key in keys:
            if key in self.covered:
                size = _size(view.get(key))
                self._note(changes, key, -size, -1)
                yield Work(PAIR_BYTES + size)
        self._record(changes)

    def _affected_by(self, operation: object) -> bool:
        if type(operation) is PutRequest:
            return operation.key in self.covered
        if type(operation) is DeleteRangeRequest:
            end = end_of(operation.key, operation.range_end)
            return any(self.covered.within(operation.key, end))
        return False

    def _covered_parts(self, view: ReadTxn, ranges: KeyRanges) -> Iterator[StoredPairs]:
        """Yield the pairs in `ranges` that are under a quota, a slice at a time."""
        for each in ranges.intervals():
            for start, end in self.covered.within(*each):
                for _, kvs in view.parts(Span(start, end), view.revision):
                    yield kvs

    def _note(self, changes: _Changes, key: bytes, size: int, keys: int) -> None:
        """Add a change of the covered `key` to each of its quotas."""
        # Any prefix of the key is also a prefix of the last prefix that sorts before the key.
        for quota in self._enclosing[bisect_right(self._prefixes, key) - 1]:
            if key.startswith(quota.prefix):
                change = changes[quota.prefix]
                change.size += size
                change.keys += keys
                if quota.cursor is None or key < quota.cursor:
                    change.counted_size += size
                    change.counted_keys += keys

    def _check(self, changes: _Changes) -> None:
        """Raise PrefixQuotaExceeded for the first prefix that would grow beyond a limit."""
        for prefix, change in sorted(changes.items()):
            quota = self._quotas[prefix]
            if change.size > 0 and quota.used_bytes + change.size > quota.max_bytes:
                error = PrefixQuotaExceeded(prefix, "bytes", quota.max_bytes, quota.used_bytes)
            elif change.keys > 0 and 0 < quota.max_keys < quota.used_keys + change.keys:
                error = PrefixQuotaExceeded(prefix, "keys", quota.max_keys, quota.used_keys)
            else:
                continue
            for rejected in self.rejection_observers:
                rejected(error)
            raise error

    def _record(self, changes: _Changes) -> None:
        for prefix, change in changes.items():
            quota = self._quotas[prefix]
            quota.used_bytes += change.counted_size
            quota.used_keys += change.counted_keys
            self._save(quota)

    def _save(self, quota: PrefixQuota) -> None:
        assert quota.used_bytes >= quota.used_keys >= 0, quota
        self._backend.put(PREFIX_QUOTAS, quota.prefix, msgspec.msgpack.encode(quota))

    def _reindex(self) -> None:
        self._prefixes = sorted(self._quotas)
        quotas = self.all()
        self._enclosing = [
            [quota for quota in quotas if prefix.startswith(quota.prefix)]
            for prefix in self._prefixes
        ]
        self.exist, self.covered = bool(quotas), KeyRanges()
        for quota in quotas:
            self.covered.add(quota.prefix, quota.end)


def _net_effect_steps(
    view: ReadTxn, operations: list[object]
) -> Steps[tuple[dict[bytes, int], KeyRanges]]:
    """Return the final size of each key that is put and stays, and the ranges that are deleted.

    The effect is the same as that of deleting all these ranges first and then putting these keys.
    """
    written: dict[bytes, int] = {}
    in_order: list[bytes] = []
    deleted = KeyRanges()
    for each in operations:
        size = 0
        if type(each) is PutRequest:
            size = len(each.key) + len(each.value)
            if each.ignore_value and each.key in written:
                size = written[each.key]
            elif each.ignore_value and each.key not in deleted:
                size = _size(view.get(each.key))
            written[each.key] = size
            insort(in_order, each.key)
        elif type(each) is DeleteRangeRequest:
            end = end_of(each.key, each.range_end)
            deleted.add(each.key, end)
            undone = slice(bisect_left(in_order, each.key), bisect_left(in_order, end))
            for key in in_order[undone]:
                written.pop(key, None)
            del in_order[undone]
        yield Work(PAIR_BYTES + size)
    return written, deleted


def _size(kv: KeyValue | None) -> int:
    return 0 if kv is None else len(kv.key) + len(kv.value)
