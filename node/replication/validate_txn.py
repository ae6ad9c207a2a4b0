"""Validation of a transaction before it is proposed: its size, its fields, and duplicate keys.

Only the receiving member makes these checks, because members may have different limits. Apply
executes whatever is in the log.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import pairwise

from esker.node.apply.key_ranges import KeyRanges
from esker.node.apply.txn import the_request
from esker.node.replication.validate import TXN_DEPTH_MAX, check, check_compare
from esker.protocol.errors import DuplicateKey, KeyNotFound, TooManyOps
from esker.protocol.messages import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest


def check_txn(request: TxnRequest, ops_max: int) -> None:
    """Raise a RequestError for too many operations, an invalid field or a key written twice."""
    _check_shape(request, ops_max, depth=1)
    for ops in (request.success, request.failure):
        if _may_write_twice(ops):
            _written_keys(ops)


def _check_shape(request: TxnRequest, ops_left: int, depth: int) -> None:
    """Check the operation count and the fields, recursively.

    The longest of a transaction's three lists (compares, success, failure) may have at most
    `ops_left` items. Nested transactions get what remains.
    """
    if depth > TXN_DEPTH_MAX:
        raise TooManyOps
    compares, success, failure = request.compare, request.success, request.failure
    ops = max(len(compares), len(success), len(failure))
    if ops > ops_left:
        raise TooManyOps
    for compare in compares:
        check_compare(compare)
    for op in success + failure:
        _check_op(op, ops_left - ops, depth)


def _check_op(op: RequestOp, ops_left: int, depth: int) -> None:
    member = the_request(op)
    if type(member) is TxnRequest:
        _check_shape(member, ops_left, depth + 1)
    elif member is None:
        raise KeyNotFound
    else:
        check(member)


def _may_write_twice(ops: list[RequestOp]) -> bool:
    """A quick test that ignores the nesting. For most transactions, it is false."""
    if not ops or (len(ops) == 1 and ops[0].request_txn is None):
        return False
    puts: list[bytes] = []
    deletes: list[DeleteRangeRequest] = []
    _collect_writes(ops, puts, deletes)
    if len(set(puts)) < len(puts):
        return True
    if deletes:
        puts.sort()
    for delete in deletes:
        at = bisect_left(puts, delete.key)
        if at < len(puts) and puts[at] < (delete.range_end or delete.key + b"\0"):
            return True
    return False


def _collect_writes(
    ops: list[RequestOp], puts: list[bytes], deletes: list[DeleteRangeRequest]
) -> None:
    for op in ops:
        each = the_request(op)
        if type(each) is PutRequest:
            puts.append(each.key)
        elif type(each) is DeleteRangeRequest:
            deletes.append(each)
        elif type(each) is TxnRequest:
            _collect_writes(each.success + each.failure, puts, deletes)


def _written_keys(ops: list[RequestOp]) -> tuple[list[bytes], KeyRanges]:
    """The sorted keys that `ops` put and the ranges that they delete, including nested txns.

    Raises DuplicateKey if a key is put twice, or both put and deleted. Deletes may overlap, and so
    may the two branches of a nested transaction, since only one of them runs.

    Two quirks match etcd: an open-ended delete (its end is a zero byte) counts as empty, and a
    nested transaction may delete a key that an earlier sibling puts. Apply runs both in order.

    The smaller list is always merged into the larger. Otherwise thirty thousand puts nested a
    hundred levels deep would take three million steps.
    """
    deleted = KeyRanges()
    puts: list[bytes] = []
    for op in ops:
        if op.request_delete_range is not None:
            start = op.request_delete_range.key
            deleted.add(start, op.request_delete_range.range_end or start + b"\0")
    for op in ops:
        if op.request_txn is not None:
            then_puts, then_deleted = _written_keys(op.request_txn.success)
            else_puts, else_deleted = _written_keys(op.request_txn.failure)
            puts = _joined(puts, _union(then_puts, else_puts), deleted)
            then_deleted.update(else_deleted)
            deleted.update(then_deleted)
    own = sorted(op.request_put.key for op in ops if op.request_put is not None)
    if any(a == b for a, b in pairwise(own)):
        raise DuplicateKey
    return _joined(puts, own, deleted), deleted


def _joined(puts: list[bytes], more: list[bytes], deleted: KeyRanges) -> list[bytes]:
    """Merge two sorted lists. Raises DuplicateKey if a key in `more` is in `puts` or `deleted`."""
    joined = len(puts) + len(more)
    if deleted.meets(more):
        raise DuplicateKey
    puts = _union(puts, more)
    if len(puts) < joined:
        raise DuplicateKey
    return puts


def _union(one: list[bytes], other: list[bytes]) -> list[bytes]:
    """The sorted union of two sorted lists. Consumes both arguments."""
    small, large = sorted((one, other), key=len)
    for key in small:
        at = bisect_left(large, key)
        if at == len(large) or large[at] != key:
            large.insert(at, key)
    return large
