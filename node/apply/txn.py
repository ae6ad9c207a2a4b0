"""The execution of a transaction (txn): compare, check, write, always in this order.

1. `plan_steps` evaluates the compares, also those of nested txns, against the state before the txn.
   The result is a plan: the operations that will run, in their order. Each operation comes with the
   list to which its response is appended.
2. `check_steps` checks each planned operation against the store: does its lease exist, can its
   revision be read, is there a value to keep?
3. Only then the writing begins, and no operation may fail any more. So a txn is either refused or
   executed as a whole, and all members do the same. An error in this part is a fault of the
   program. It stops the member before the entry counts as applied.

    txn  if a exists: [put b, txn if c exists: [delete d] else [], range e]

    plan   put b           > responses
           delete d        > responses of the nested txn       (or nothing, without c)
           nested txn ends > responses
           range e         > responses
           txn ends

Operations see earlier writes of the same txn, but compares never do.

Each part may take long, because a compare or a delete may concern all keys of the store. So all
parts run in steps (mvcc/steps.py). Only the shortest and most common txn, one true compare and one
put, is executed without a plan, like a plain put (`conditional_put`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.kv import KeyValue, RangeOptions, RangeResult, bytes_of
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, Steps, Work, keys_in_slice
from esker.mvcc.store import Store
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import ReadTxn, WriteTxn
from esker.node.api.errors import ApplyError, KeyNotFound, LeaseNotFound
from esker.node.api.messages import (
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from esker.node.apply.lessor import NO_LEASE, Lessor

Response = RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse

_MISSING = KeyValue(b"")
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = {
    CompareResult.EQUAL: operator.eq,
    CompareResult.GREATER: operator.gt,
    CompareResult.LESS: operator.lt,
    CompareResult.NOT_EQUAL: operator.ne,
}
_COMPARED_FIELDS: dict[int, str] = {
    CompareTarget.VERSION: "version",
    CompareTarget.CREATE: "create_revision",
    CompareTarget.MOD: "mod_revision",
    CompareTarget.VALUE: "value",
    CompareTarget.LEASE: "lease",
}
"""For each target of a compare, the name of the field in the stored pair and in the compare."""


Planned = tuple[PutRequest | RangeRequest | DeleteRangeRequest | TxnResponse, list[Response]]
"""An operation that will run, and the list to which its response is appended. A TxnResponse
instead of a request marks the end of that txn.
"""


# -- Reads, which need no entry in the log


def is_read_only(request: TxnRequest) -> bool:
    """Return whether `request` needs no entry in the log: both branches have only ranges."""
    for op in request.success + request.failure:  # noqa: SIM110 (`all` is several times slower)
        if op.request_range is None:
            return False
    return True


def is_serializable(request: TxnRequest) -> bool:
    """Return whether a read-only txn may be answered from the state of this member alone. This is
    true if all its ranges are serializable.

    A txn without ranges has only compares, and a compare has no such option. So the result is
    False.
    """
    ranges = [op.request_range for op in request.success + request.failure]
    return bool(ranges) and all(each is not None and each.serializable for each in ranges)


def read_key(store: Store, request: RangeRequest) -> RangeResponse:
    """Execute a range of a single key. Raises Compacted or FutureRevision if the requested revision
    cannot be read.
    """
    if (
        request.revision
        or request.keys_only
        or request.count_only
        or request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    ):
        return range_response(store.range(request.key, b"", options_of(request)))
    # Most reads want the current pair. A limit and a sort order do not matter for a single key.
    kv = store.view().get(request.key)
    if kv is None:
        return RangeResponse(store.current_rev)
    return RangeResponse(store.current_rev, [kv], False, 1)


def range_steps(view: ReadTxn, request: RangeRequest) -> Steps[RangeResponse]:
    """Execute a range at the revision of `view`. Raises Compacted or FutureRevision if the
    requested revision cannot be read.
    """
    found = yield from view.range_steps(request.key, request.range_end, options_of(request))
    return range_response(found)


def read_txn_steps(store: Store, request: TxnRequest) -> Steps[TxnResponse]:
    """Execute a read-only txn. All its reads see the revision of the first step, unless a range
    names another one.

    Raises Compacted or FutureRevision if a revision cannot be read.
    """
    view = store.view()
    *plan, (response, _) = yield from plan_steps(view, request)
    assert isinstance(response, TxnResponse), "a plan without an end"
    response.revision = view.revision
    ranges = [each for each, _ in plan if isinstance(each, RangeRequest)]
    for each in ranges:
        check_revision(store, each.revision)
    for each in ranges:
        response.responses.append((yield from range_steps(view, each)))
    store.counts.txns += 1
    store.counts.ranges += len(ranges)
    return response


# -- Transactions in the log


def conditional_put(store: Store, request: TxnRequest) -> PutRequest | None:
    """Return the put of a txn that has one true compare of a single key, and only this put to
    execute. Return None for all other txns; `txn_steps` executes those.

    Kubernetes creates and updates its objects in this way. Such a txn is short, so it needs no
    plan and no steps.
    """
    if len(request.compare) != 1 or len(request.success) != 1:
        return None
    compare, put = request.compare[0], request.success[0].request_put
    if put is None or put.ignore_value or put.ignore_lease or compare.range_end:
        return None
    kv = store.view().get(compare.key, needs_value=compare.target == CompareTarget.VALUE)
    holds = _missing_satisfies(compare) if kv is None else _satisfies(kv, compare)
    return put if holds else None


def txn_steps(
    store: Store, lessor: Lessor, request: TxnRequest, hit: Callable[[str], None], *, asked: bool
) -> Steps[TxnResponse]:
    """Execute one txn of the log. If it is refused (RequestError, Compacted, FutureRevision),
    nothing has changed.

    `asked` says whether a client of this member waits for the response. If not, ranges and previous
    pairs are not read. A hundred ranges over all keys may need more memory than there is. If every
    member read them, all members would crash, and crash again when they replay the entry.
    """
    plan = yield from plan_steps(store.view(), request)
    yield from check_steps(store, lessor, plan)
    writing = store.write()
    try:
        yield from _write_steps(writing, store, plan, hit, asked=asked)
        yield from end_steps(writing, lessor)
    except (ApplyError, Compacted, FutureRevision) as error:
        raise AssertionError(f"a checked txn failed while it was written: {error!r}") from error
    store.counts.txns += 1
    response, _ = plan[-1]
    assert isinstance(response, TxnResponse), "a plan without an end"
    return response


def plan_steps(view: ReadTxn, request: TxnRequest) -> Steps[list[Planned]]:
    """Part 1: return the operations that will run. The last item marks the end of `request`
    itself.
    """
    plan: list[Planned] = []
    yield from _plan(view, request, plan, [])
    return plan


def the_request(
    op: RequestOp,
) -> RangeRequest | PutRequest | DeleteRangeRequest | TxnRequest | None:
    """Return the request that `op` contains, or None if it contains none."""
    return op.request_put or op.request_range or op.request_delete_range or op.request_txn


def _plan(
    view: ReadTxn, request: TxnRequest, plan: list[Planned], responses: list[Response]
) -> Steps[None]:
    succeeded = True
    for compare in request.compare:
        if not compare.range_end:
            succeeded = yield from holds_for_key(view, compare)
        else:
            succeeded = yield from holds_steps(view, compare)
        if not succeeded:
            break
    response = TxnResponse(0, succeeded, [])
    for op in request.success if succeeded else request.failure:
        each = the_request(op)
        assert each is not None, "an operation without a request"
        if isinstance(each, TxnRequest):
            yield from _plan(view, each, plan, response.responses)
        else:
            plan.append((each, response.responses))
    plan.append((response, responses))
    if len(plan) % keys_in_slice() == 0:
        yield Work(SLICE_BYTES)


def holds_for_key(view: ReadTxn, compare: Compare) -> Steps[bool]:
    """Return whether the key of a compare satisfies it. The compare must not have a range.

    Raises Compacted if the revision of `view` was compacted since the last step.
    """
    view.check_revision(view.revision)
    kv = view.get(compare.key, needs_value=compare.target == CompareTarget.VALUE)
    if kv is None:
        return _missing_satisfies(compare)
    yield Work(bytes_of([kv]))
    return _satisfies(kv, compare)


def holds_steps(view: ReadTxn, compare: Compare) -> Steps[bool]:
    """Return whether every key in the range of a compare satisfies it."""
    found = False
    span, by_value = Span(compare.key, compare.range_end), compare.target == CompareTarget.VALUE
    for _, kvs in view.parts(span, view.revision, keys_only=not by_value):
        if not all(_satisfies(kv, compare) for kv in kvs):
            return False
        found = found or bool(kvs)
        yield Work(bytes_of(kvs) or SLICE_BYTES)
    return found or _missing_satisfies(compare)


def _missing_satisfies(compare: Compare) -> bool:
    """Return whether a compare is true for a key that does not exist. All numbers of such a key
    are 0, and a compare of its value is never true.
    """
    return compare.target != CompareTarget.VALUE and _satisfies(_MISSING, compare)


def _satisfies(kv: KeyValue, compare: Compare) -> bool:
    """Return whether the stored pair is equal to, above, below or different from the operand of
    the compare. Any other kind of compare is refused before the txn is proposed.
    """
    field = _COMPARED_FIELDS[compare.target]
    return _RELATIONS[compare.result](getattr(kv, field), getattr(compare, field))


def check_steps(store: Store, lessor: Lessor, plan: list[Planned]) -> Steps[None]:
    """Part 2: raise an error if an operation cannot be executed in the state before the txn.

    The revisions are checked last, as in etcd. So a txn with an unknown lease and a compacted
    revision gets the error for the lease.
    """
    ranges, in_slice = [], keys_in_slice()
    for count, (request, _) in enumerate(plan, 1):
        if type(request) is PutRequest:
            check_kept(store, request)
            check_lease(lessor, request)
        elif type(request) is RangeRequest:
            ranges.append(request)
        if count % in_slice == 0:
            yield Work(SLICE_BYTES)
    for request in ranges:
        check_revision(store, request.revision)


def check_revision(store: Store, revision: int) -> None:
    """Raise Compacted or FutureRevision if a range in a txn cannot read `revision`.

    Outside of a txn, a negative revision means the current one. In a txn it is first compared with
    the compacted revision, which is -1 before the first compaction, and refused if it is lower.
    """
    if revision < 0 and revision < store.compact_rev:
        raise Compacted(revision, store.compact_rev)
    store.check_revision(revision)


def check_kept(store: Store, request: PutRequest) -> None:
    """Raise KeyNotFound if a put keeps the value or the lease of a key that does not exist."""
    if (request.ignore_value or request.ignore_lease) and store.index.get(request.key) is None:
        raise KeyNotFound


def check_lease(lessor: Lessor, request: PutRequest) -> None:
    """Raise LeaseNotFound if a put has a lease that does not exist."""
    if request.lease != NO_LEASE and not lessor.exists(request.lease):
        raise LeaseNotFound


def _write_steps(
    writing: WriteTxn,
    store: Store,
    plan: list[Planned],
    hit: Callable[[str], None],
    *,
    asked: bool,
) -> Steps[None]:
    """Part 3: execute the plan. Each response has the revision at the time of its operation."""
    response: Response
    in_slice = keys_in_slice()
    for count, (request, responses) in enumerate(plan, 1):
        hit("apply.in_write")
        if type(request) is PutRequest:
            before = execute_put(writing, store, request)
            response = PutResponse(writing.revision, before if request.prev_kv else None)
            if before is not None:
                yield Work(bytes_of([before]))
        elif type(request) is DeleteRangeRequest:
            response = yield from delete_steps(writing, store, request, asked=asked)
        elif type(request) is TxnResponse:
            response = request
            response.revision = writing.revision
        elif type(request) is RangeRequest and asked:
            store.counts.ranges += 1
            response = yield from range_steps(writing, request)
        else:
            response = RangeResponse(writing.revision)
        responses.append(response)
        if count % in_slice == 0:
            yield Work(SLICE_BYTES)


def end_steps(writing: WriteTxn, lessor: Lessor) -> Steps[int]:
    """End a write transaction and return its revision. First the revision becomes the current
    one. Then the lessor, which has the keys of each lease, is updated.
    """
    revision, changes = writing.end(), writing.lease_changes
    if not changes:
        return revision
    for start in range(0, len(changes), keys_in_slice()):
        part = changes[start : start + keys_in_slice()]
        lessor.follow(part)
        yield Work(PAIR_BYTES * len(part))
    return revision


# -- Single operations


def execute_put(writing: WriteTxn, store: Store, request: PutRequest) -> KeyValue | None:
    """Execute one checked put. Return the previous pair if it had to be read and the key
    existed.
    """
    key = request.key
    value = request.value
    lease = request.lease
    prev_kv = None
    if request.prev_kv or request.ignore_value:
        prev_kv = writing.get(key)
        if request.ignore_value and prev_kv is not None:
            value = prev_kv.value
    if request.ignore_lease:
        lease = store.lease_of(key)
    writing.put(key, value, lease)
    counts = store.counts
    counts.puts += 1
    counts.put_bytes += len(key) + len(value)
    return prev_kv


def delete_steps(
    writing: WriteTxn, store: Store, request: DeleteRangeRequest, *, asked: bool
) -> Steps[DeleteRangeResponse]:
    """Delete a range. The previous pairs are read only if a client of this member waits for them
    (`asked`).
    """
    prev_kv = request.prev_kv and asked
    deleted = yield from writing.delete_steps(request.key, request.range_end, prev_kv=prev_kv)
    store.counts.deletes += 1
    return DeleteRangeResponse(writing.revision, *deleted)


def range_response(found: RangeResult) -> RangeResponse:
    return RangeResponse(found.revision, found.kvs, found.more, found.count)


def options_of(request: RangeRequest) -> RangeOptions:
    return RangeOptions(
        revision=request.revision,
        limit=request.limit,
        sort_order=request.sort_order,
        sort_target=request.sort_target,
        keys_only=request.keys_only,
        count_only=request.count_only,
        min_mod_revision=request.min_mod_revision,
        max_mod_revision=request.max_mod_revision,
        min_create_revision=request.min_create_revision,
        max_create_revision=request.max_create_revision,
    )
