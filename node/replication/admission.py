"""Admission: the checks that a member makes before it proposes a client's request to the cluster.

    fields    each field has a value that the apply module can handle
    size      a transaction has a limited number of operations, and writes no key twice
    reach     the compares and ranges of a transaction do not read the same keys too often
    quota     this member's database has room for the request

Only the member that receives a request can reject it, because members may have different settings
and file sizes. Once the request is in the log, every member must execute it the same way. A member
that such a write takes over its quota raises the NOSPACE alarm, which rejects later writes
everywhere.

The reach of a transaction is the number of keys that its compares and ranges look at. A key counts
twice if two of them look at it. The reach is limited to SCANS_MAX times the number of keys in the
store, plus REPEATED_KEYS_MAX.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from esker.mvcc.kv import SortOrder
from esker.mvcc.store import Store
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import has_filters
from esker.node.api.errors import NoSpace, RequestError, TooManyOps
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
"""The bytes that a put takes in the database besides its key and its value: the other fields of
its record, its revision, and its entry in the index.
"""
GRANT_BYTES = 64

SCANS_MAX = 8
REPEATED_KEYS_MAX = 10_000
"""A transaction may scan the whole store SCANS_MAX times, and REPEATED_KEYS_MAX keys more, which
takes 30 ms. Ordinary transactions compare a prefix a few times and then read it.

A request of 300 KB can hold thousands of compares, and each of them can cover all keys. Other
writes wait until the transaction is executed.
"""


class Admission:
    """Checks requests, and returns the reason for a refusal.

    `full_observers` are functions that are called when this member runs out of quota.
    """

    def __init__(self, replica: Replica, quota: Quota, *, txn_ops_max: int) -> None:
        self.full_observers: list[Callable[[], None]] = []
        self._replica = replica
        self._txn_ops_max = txn_ops_max
        self._quota = quota
        self._writes_checked = 0
        replica.index_observers.append(self._check_applied)

    def refusal(self, request: Request | RangeRequest) -> RequestError | NoSpace | None:
        """Return the error for the client, or None if the request may be executed."""
        try:
            if type(request) is RangeRequest:
                # A read adds no bytes, and is the most common request. So it returns at once.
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
        if added and added >= self._room():
            for refused in self.full_observers:
                refused()
            return NoSpace()
        return None

    def _room(self) -> int:
        backend = self._replica.backend
        return self._quota.bytes - backend.size().in_use - backend.pending_bytes()

    def _check_applied(self, _index: int) -> None:
        """Report a full quota if the entries just applied have added data.

        The check waits while a compaction is freeing space. Otherwise a member that replays the log
        faster than it compacts would stop the writes of the whole cluster.
        """
        applier = self._replica.applier
        writes = applier.store.counts.puts + applier.lessor.granted_total
        if writes == self._writes_checked:
            return
        full = self._room() <= 0 and not applier.alarms.nospace
        if full and not self._replica.compactor.idle:
            return
        self._writes_checked = writes
        if full:
            for observer in self.full_observers:
                # The observers propose an alarm, which has to wait until apply has returned.
                asyncio.get_running_loop().call_soon(observer)


# -- quota


def added_bytes(request: Request | RangeRequest) -> int:
    """Return how many bytes a request may add to the database file. For a transaction, count its
    larger branch. A request that only reads or deletes adds 0 bytes.
    """
    if type(request) is PutRequest:
        return PUT_OVERHEAD_BYTES + len(request.key) + len(request.value)
    if type(request) is TxnRequest:
        return max(_added_by(request.success), _added_by(request.failure))
    return GRANT_BYTES if type(request) is LeaseGrantRequest else 0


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
    """Raise TooManyOps if the reach of `request` is too great."""
    if _reach(store, request) > SCANS_MAX * store.index.known_total + REPEATED_KEYS_MAX:
        raise TooManyOps


def _reach(store: Store, request: TxnRequest) -> int:
    """Return how many keys the compares and ranges look at. Only one branch of a transaction is
    executed, so count the branch that looks at more keys.

    A compare or a range of a single key is not counted. The limit on the number of operations is
    enough for these.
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
    """Return how many keys a range request looks at.

    - A read of an older revision looks at every key of the range.
    - A request that only counts keys looks at none of them, because the index knows how many there
      are at the newest revision.
    - If the keys are returned in the order of the index and without a filter, the read ends when
      `limit` keys are found.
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
    """Return the number of keys in the range. This includes deleted keys that are still in the
    index.
    """
    return store.index.known(Span(key, range_end))
