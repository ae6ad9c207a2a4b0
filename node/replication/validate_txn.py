"""Checks of a transaction before it is proposed: its size, its fields, and keys that it writes
twice.

Only the member that receives the request makes these checks, because the members may have different
limits. The apply module executes every transaction that is in the log, without these checks.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import pairwise

from esker.node.api.errors import DuplicateKey, KeyNotFound, TooManyOps
from esker.node.api.messages import RequestOp, TxnRequest
from esker.node.apply.key_ranges import KeyRanges
from esker.node.apply.txn import the_request
from esker.node.replication.validate import TXN_DEPTH_MAX, check, check_compare


def check_txn(request: TxnRequest, ops_max: int) -> None:
    """Raise a RequestError for a transaction that has too many operations, that has a field
    which the apply module cannot handle, or that writes a key twice.
    """
    _check_shape(request, ops_max, depth=1)
    for ops in (request.success, request.failure):
        # Most branches have a single plain operation, which cannot write a key twice.
        if len(ops) > 1 or (ops and ops[0].request_txn is not None):
            _written_keys(ops)


def _check_shape(request: TxnRequest, ops_left: int, depth: int) -> None:
    """Check the number of operations and the fields, also of nested transactions.

    A transaction has three lists: the compares, and the operations of each branch. The longest list
    must not have more than `ops_left` items. A nested transaction may have as many operations as
    `ops_left` minus this length.
    """
    if depth > TXN_DEPTH_MAX:
        raise TooManyOps
    ops = max(len(request.compare), len(request.success), len(request.failure))
    if ops > ops_left:
        raise TooManyOps
    for compare in request.compare:
        check_compare(compare)
    for branch in (request.success, request.failure):
        for op in branch:
            _check_op(op, ops_left - ops, depth)


def _check_op(op: RequestOp, ops_left: int, depth: int) -> None:
    member = the_request(op)
    if type(member) is TxnRequest:
        _check_shape(member, ops_left, depth + 1)
    elif member is None:
        raise KeyNotFound
    else:
        check(member)


def _written_keys(ops: list[RequestOp]) -> tuple[list[bytes], KeyRanges]:
    """Return the keys that `ops` put, ascending, and the ranges that they delete. Both include the
    nested transactions. Raises DuplicateKey when the same key is put twice, or put and deleted.

    Two deletes may overlap. The two branches of a nested transaction may write the same keys,
    because only one branch is executed.

    Two rules are the same as in etcd. A delete without an upper bound (its end is a zero byte) is
    treated as empty. And a nested transaction may delete a key that an earlier operation beside it
    puts. The apply module executes both in order.

    The smaller list is always merged into the larger list. Otherwise a transaction with a hundred
    nested levels above thirty thousand puts would take three million steps.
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
    """Return both lists as one list, ascending. Raises DuplicateKey when a key of `more` is in
    `puts` or in `deleted`.
    """
    joined = len(puts) + len(more)
    if deleted.meets(more):
        raise DuplicateKey
    puts = _union(puts, more)
    if len(puts) < joined:
        raise DuplicateKey
    return puts


def _union(one: list[bytes], other: list[bytes]) -> list[bytes]:
    """Return both lists as one list, ascending, with each key once. The caller must not use
    `one` and `other` afterwards.
    """
    small, large = sorted((one, other), key=len)
    for key in small:
        at = bisect_left(large, key)
        if at == len(large) or large[at] != key:
            large.insert(at, key)
    return large
