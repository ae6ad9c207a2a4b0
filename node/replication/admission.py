"""Admission: the checks that a member makes before proposing a client's request.

    fields    every field has a value that apply can handle
    size      a transaction has a bounded number of operations, and writes no key twice
    reach     a transaction's compares and ranges do not scan the same keys too often
    quota     this member's database has room for the request
    pace      an overwrite waits if more like it would use up that room before compaction can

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

from esker.mvcc.kv import SortOrder
from esker.mvcc.store import Store
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import has_filters
from esker.node.api.errors import ApplyError, NoSpace, RequestError, TooManyOps, TooManyRequests
from esker.node.api.messages import (
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from esker.node.apply.requests import Request
from esker.node.apply.txn import options_of
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica
from esker.node.replication.validate import check, check_range
from esker.node.replication.validate_txn import check_txn

PUT_OVERHEAD_BYTES = 256
"""The database space that a put takes beyond its key and value: metadata, revision and index."""
GRANT_BYTES = 64

DELAY_SECONDS_MIN, DELAY_SECONDS_MAX = 0.005, 4.0
"""Shorter delays are skipped. The longest is within the 5 s that clients usually wait."""
CHURN_KEYS = 10
"""With this many deleted keys awaiting compaction, new keys are taken to be short-lived too."""

SCANS_MAX = 8
REPEATED_KEYS_MAX = 10_000
"""A transaction may scan the whole store SCANS_MAX times, plus REPEATED_KEYS_MAX keys (30 ms).
Ordinary transactions compare a prefix a few times and then read it.

Without a limit, a 300 KB request could hold thousands of compares that each cover every key, and
all other writes would wait behind it.
"""


class Admission:
    """Validates requests.

    - `full_observers`: called when this member runs out of quota, with the bytes that did not fit.
    - `delayed`: the number of requests that are waiting out a delay. The caller maintains it.
    - `pace_seconds`: the age from which history is compacted if space is short; 0 disables pacing.
    """

    def __init__(
        self, replica: Replica, quota: Quota, *, txn_ops_max: int, pace_seconds: float = 0
    ) -> None:
        self.full_observers: list[Callable[[int], None]] = []
        self.delayed = 0
        self._pace_seconds = pace_seconds
        self._replica = replica
        self._txn_ops_max = txn_ops_max
        self._quota = quota
        self._writes_checked = 0
        replica.index_observers.append(self._check_applied)

    def admit(
        self, request: Request | RangeRequest, waited: bool = False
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
        added = added_bytes(request)
        if not added:
            return None
        room = self.room()
        if added >= room:
            for observer in self.full_observers:
                observer(added)
            return NoSpace()
        return None if waited or 2 * room > self._quota.bytes else self._pace(request, added / room)

    def _pace(self, request: object, share_of_room: float) -> TooManyRequests | float | None:
        """Spread half of the room over `pace_seconds`, after which compaction frees these writes.

        The other half is a reserve, because other members admit writes too. The waiting writers
        share that rate equally, so the delay is proportional to the size, and small writes hardly
        notice a burst of large ones. Writers beyond what the rate can serve in time are rejected;
        otherwise they would raise the alarm for everyone.
        """
        delay = 2 * self._pace_seconds * share_of_room * (self.delayed + 1)
        if delay < DELAY_SECONDS_MIN:
            return None
        store = self._replica.store
        is_churning = store.index.known_total - store.status().keys >= CHURN_KEYS
        if not is_churning and not overwrites(store, request):
            return None  # This is live data, and waiting would not make room for it.
        if delay > DELAY_SECONDS_MAX and self.delayed:
            return TooManyRequests()
        return min(delay, DELAY_SECONDS_MAX)

    def room(self) -> int:
        """The unused part of the quota, in bytes. It is negative if the quota is exceeded."""
        backend = self._replica.backend
        return self._quota.bytes - backend.size().in_use - backend.pending_bytes()

    def _check_applied(self, _index: int) -> None:
        """Report a full quota if the entries just applied have added data.

        The check is postponed while a compaction is freeing space. Otherwise a member that replays
        the log faster than it compacts would block writes on the whole cluster.
        """
        applier = self._replica.applier
        writes = applier.store.counts.puts + applier.lessor.granted_total
        if writes == self._writes_checked:
            return
        full = self.room() <= 0 and not applier.alarms.nospace
        if full and not self._replica.compactor.idle:
            return
        self._writes_checked = writes
        if full:
            for observer in self.full_observers:
                # The observers propose an alarm, which has to wait until apply has returned.
                asyncio.get_running_loop().call_soon(observer, 0)


# -- quota


def added_bytes(request: Request | RangeRequest) -> int:
    """How many bytes a request may add to the database; for a transaction, its larger branch."""
    if type(request) is PutRequest:
        return PUT_OVERHEAD_BYTES + len(request.key) + len(request.value)
    if type(request) is TxnRequest:
        return max(_added_by(request.success), _added_by(request.failure))
    return GRANT_BYTES if type(request) is LeaseGrantRequest else 0


def overwrites(store: Store, request: object) -> bool:
    """Whether a request may replace a value, and so creates history that compaction can free."""
    if type(request) is PutRequest:
        return store.index.get(request.key) is not None
    if type(request) is TxnRequest:
        ops = (*request.success, *request.failure)
        return any(overwrites(store, op.request_put or op.request_txn) for op in ops)
    return False


def _added_by(ops: list[RequestOp]) -> int:
    total = 0
    for op in ops:
        if op.request_put is not None:
            total += added_bytes(op.request_put)
        elif op.request_txn is not None:
            total += added_bytes(op.request_txn)
    return total


# -- reach


def check_reach(store: Store, request: TxnRequest) -> None:
    """Raise TooManyOps if `request` scans too many keys."""
    if _reach(store, request) > SCANS_MAX * store.index.known_total + REPEATED_KEYS_MAX:
        raise TooManyOps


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
