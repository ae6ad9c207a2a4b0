"""Admission: the checks that a member makes before proposing a client's request.

    fields    every field has a value that apply can handle
    size      a transaction has a bounded number of operations, and writes no key twice
    reach     a transaction's compares and ranges do not scan the same keys too often
    quota     this member's database has room for the request
    pace      a write waits if little room is left and a compaction would make more

Only the receiving member can reject a request on these grounds, because members may differ in
settings and file size. Once a request is in the log, every member must execute it the same way. A
member that such a write pushes over its quota raises the NOSPACE alarm, which rejects later writes
everywhere.

A transaction's reach is the number of keys that its compares and ranges scan, counting repeats. It
is limited to SCANS_MAX times the number of keys in the store, plus REPEATED_KEYS_MAX.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from esker.mvcc.store import Store
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import has_filters
from esker.node.apply.requests import Caller, Request
from esker.node.apply.txn import options_of
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica
from esker.node.replication.validate import check, check_range
from esker.node.replication.validate_txn import check_txn
from esker.node.runtime.callbacks import Cancel, Done
from esker.protocol.errors import (
    ApplyError,
    NoSpace,
    PermissionDenied,
    RequestError,
    TooManyOps,
    TooManyRequests,
)
from esker.protocol.kv import SortOrder
from esker.protocol.messages import (
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

PUT_OVERHEAD_BYTES: Final = 256
"""The database space that a put takes beyond its key and value: metadata, revision and index."""
GRANT_BYTES: Final = 64
PAGE_OVERHEAD: Final = 2
"""In pages, a row takes up to this many times its size. Only a commit shows how much."""

DELAY_SECONDS_MIN: Final = 0.005
DELAY_SECONDS_MAX: Final = 4.0
"""Shorter delays are skipped. The longest is within the 5 s that clients usually wait."""
RESERVE_SHARE: Final = 0.05
RESERVE_WRITES: Final = 4
"""Room is short if a write would leave less than this fraction of the quota, or no room for this
many writes like it, which other members may be admitting at the same moment.
"""
HISTORY_SHARE_MIN: Final = 0.01
HISTORY_SHARE_MAX: Final = 0.25
"""Less history than this fraction of the quota is not worth waiting for. The quota may be exceeded
by the larger fraction without an alarm, if that is history that is about to be compacted: the pages
that a burst takes are known only once it has been committed.
"""

SCANS_MAX: Final = 8
REPEATED_KEYS_MAX: Final = 10_000
"""A transaction may scan the whole store SCANS_MAX times, plus REPEATED_KEYS_MAX keys (30 ms).
Ordinary transactions compare a prefix a few times and then read it.

Without a limit, a 300 KB request could hold thousands of compares that each cover every key, and
all other writes would wait behind it.
"""


class Pacing(NamedTuple):
    """What admission needs from a compaction policy that makes room on demand.

    - `seconds`: the age from which history can be compacted.
    - `history_bytes()`: what compacting all of it would free.
    - `writer_delayed(seconds)`: asks for a compaction.
    """

    seconds: float
    history_bytes: Callable[[], int]
    writer_delayed: Callable[[float], None]


class Admission:
    """Validates requests. Without `pacing`, no write is delayed.

    - `full_observers`: called when this member runs out of quota, with the bytes that did not fit.
    - `commit_observers`: called after a commit that `headroom` has asked for.
    - `_is_committing`: such a commit is in progress.
    - `_delayed`: the number of requests that are waiting out a delay.
    """

    def __init__(
        self, replica: Replica, quota: Quota, *, txn_ops_max: int, pacing: Pacing | None = None
    ) -> None:
        self.full_observers: list[Callable[[int], None]] = []
        self.commit_observers: list[Callable[[], None]] = []
        self._is_committing = False
        self._delayed = 0
        self._pacing = pacing
        self._replica = replica
        self._txn_ops_max = txn_ops_max
        self._quota = quota
        self._writes_checked = 0
        self._size_of_value = self._stored_bytes
        replica.index_observers.append(self._check_applied)

    def admit(
        self, request: Request | RangeRequest, caller: Caller = None, waited: bool = False
    ) -> ApplyError | float | None:
        """Return the error for the client, the seconds to wait before proposing, or None.

        A request that has `waited` is checked again, but not delayed again.
        """
        try:
            if type(request) is RangeRequest:
                # Reads add no data, so they skip the quota check.
                check_range(request)
                return None
            if type(request) is TxnRequest:
                check_txn(request, self._txn_ops_max)
                check_reach(self._replica.store, request)
            else:
                check(request)
        except RequestError as error:
            return error
        added = added_bytes(request, self._size_of_value)
        if not added:
            return None
        room = self.room()
        if room - added > max(RESERVE_SHARE * self._quota.bytes, RESERVE_WRITES * added):
            return None
        # What follows affects other clients, so a write that apply will reject must not get there.
        if caller is not None and not self._replica.applier.auth.allows(caller.user, request):
            return PermissionDenied()
        history = self._history_bytes()
        if added >= room + history:
            for observer in self.full_observers:
                observer(added)
            return NoSpace()
        if history <= room - added:
            return None  # Waiting would not even double the room.
        return self._pace(added / max(1, room), waited)

    def _pace(self, share_of_room: float, waited: bool) -> TooManyRequests | float | None:
        """Spread half of the room over the time after which compaction can free these writes.

        The other half is a reserve, because other members admit writes too. The waiting writers
        share that rate equally, so the delay is proportional to the size, and small writes hardly
        notice a burst of large ones. Writers beyond what the rate can serve in time are rejected;
        otherwise they would raise the alarm for everyone.
        """
        assert self._pacing is not None
        if waited:
            return None if RESERVE_WRITES * share_of_room < 1 else TooManyRequests()
        delay = 2 * self._pacing.seconds * share_of_room * (self._delayed + 1)
        if delay < DELAY_SECONDS_MIN:
            return None
        self._pacing.writer_delayed(delay)
        if delay > DELAY_SECONDS_MAX and self._delayed:
            return TooManyRequests()
        return min(delay, DELAY_SECONDS_MAX)

    def delay(self, seconds: float, resume: Done) -> Cancel:
        """Call `resume(None)` after `seconds`, or `resume(TooManyRequests())` if canceled first."""

        def end(result: object) -> None:
            self._delayed -= 1
            timer.cancel()
            resume(result)

        self._delayed += 1
        timer = asyncio.get_running_loop().call_later(seconds, end, None)
        return lambda: end(TooManyRequests())

    def _history_bytes(self) -> int:
        """The room that writers can get by waiting."""
        size = 0 if self._pacing is None else self._pacing.history_bytes()
        return size if size >= HISTORY_SHARE_MIN * self._quota.bytes else 0

    def _stored_bytes(self, key: bytes) -> int:
        """The size of a key's current value. It is unknown while a snapshot is being installed."""
        found = None if self._replica.installing else self._replica.store.view().get(key)
        return 0 if found is None else len(found.value)

    def room(self) -> int:
        """The unused part of the quota, in bytes. It is negative if the quota is exceeded."""
        return self._quota.room(self._replica)

    def headroom(self) -> int:
        """The bytes of further rows that are sure to fit, however they fall on pages.

        It is 0 only until the next commit, which this starts early if it could double the result.
        At the quota, a little is always left, so that deletes do not have to take turns.
        """
        backend = self._replica.backend
        room = max(self.room(), self._quota.bytes // 100, PAGE_OVERHEAD)
        uncertain = (PAGE_OVERHEAD - 1) * backend.pending_bytes()
        if 2 * uncertain > room and not self._is_committing:
            self._is_committing = True
            backend.force_commit(self._committed)
        return max(0, room - uncertain) // PAGE_OVERHEAD

    def _committed(self) -> None:
        self._is_committing = False
        for observer in self.commit_observers:
            asyncio.get_running_loop().call_soon(observer)

    def _check_applied(self, _index: int) -> None:
        """Report a full quota if the entries just applied have added data.

        The check is postponed while a compaction is freeing space. Otherwise a member that replays
        the log faster than it compacts would block writes on the whole cluster.
        """
        applier = self._replica.applier
        writes = applier.store.counts.puts + applier.lessor.granted_total
        if writes == self._writes_checked:
            return
        excess = -self.room()
        if 0 < -excess < self._replica.backend.pending_bytes():
            self._replica.backend.force_commit()  # In pages, those bytes can take twice the room.
        full = excess >= 0 and not applier.alarms.nospace
        if full:
            full = excess >= min(self._history_bytes(), HISTORY_SHARE_MAX * self._quota.bytes)
        if full and not self._replica.compactor.idle:
            return
        self._writes_checked = writes
        if full:
            for observer in self.full_observers:
                # The observers propose an alarm, which has to wait until apply has returned.
                asyncio.get_running_loop().call_soon(observer, 0)


# -- quota


def added_bytes(request: Request | RangeRequest, stored_bytes: Callable[[bytes], int]) -> int:
    """How many bytes a request may add to the database; for a transaction, its larger branch.

    A put with `ignore_value` stores its key's value again, whose size is `stored_bytes(key)`.
    """
    if type(request) is PutRequest:
        value = stored_bytes(request.key) if request.ignore_value else len(request.value)
        return PUT_OVERHEAD_BYTES + len(request.key) + value
    if type(request) is TxnRequest:
        return max(
            _added_by(request.success, stored_bytes), _added_by(request.failure, stored_bytes)
        )
    return GRANT_BYTES if type(request) is LeaseGrantRequest else 0


def _added_by(ops: list[RequestOp], stored_bytes: Callable[[bytes], int]) -> int:
    total = 0
    for op in ops:
        if op.request_put is not None:
            total += added_bytes(op.request_put, stored_bytes)
        elif op.request_txn is not None:
            total += added_bytes(op.request_txn, stored_bytes)
    return total


# -- reach


def check_reach(store: Store, request: TxnRequest) -> None:
    """Raise TooManyOps if `request` scans too many keys."""
    reach_max = SCANS_MAX * len(store.index.entries) + REPEATED_KEYS_MAX
    if _ranges_in(request) > SCANS_MAX and _reach(store, request) > reach_max:
        raise TooManyOps


def _ranges_in(request: TxnRequest) -> int:
    """How many compares and reads cover more than one key, in all branches."""
    count = 0
    for compare in request.compare:
        count += bool(compare.range_end)
    for op in request.success + request.failure:
        if op.request_range is not None:
            count += bool(op.request_range.range_end)
        elif op.request_txn is not None:
            count += _ranges_in(op.request_txn)
    return count


def _reach(store: Store, request: TxnRequest) -> int:
    """How many keys the compares and the costlier branch scan.

    Single-key compares and ranges do not count, because the operation limit already bounds them.
    """
    compared = 0
    for compare in request.compare:
        if compare.range_end:
            compared += _known(store, compare.key, compare.range_end)
    return compared + max(_reach_of(store, request.success), _reach_of(store, request.failure))


def _reach_of(store: Store, ops: list[RequestOp]) -> int:
    reach = 0
    for op in ops:
        if op.request_range is not None and op.request_range.range_end:
            reach += _read_by(store, op.request_range)
        elif op.request_txn is not None:
            reach += _reach(store, op.request_txn)
    return reach


def _read_by(store: Store, request: RangeRequest) -> int:
    """How many keys a range request scans.

    - A read at an older revision scans the whole range.
    - A count at the current revision scans nothing, because the index knows the answer.
    - An unfiltered read in key order stops after `limit` keys.
    """
    known = _known(store, request.key, request.range_end)
    if request.revision > 0:
        return known
    if request.count_only:
        return 0
    filtered = has_filters(options_of(request))
    if request.limit > 0 and request.sort_order == SortOrder.NONE and not filtered:
        return min(known, request.limit)
    return known


def _known(store: Store, key: bytes, range_end: bytes) -> int:
    """The number of keys in the range, including deleted ones that are still in the index."""
    return store.index.known(Span(key, range_end))
