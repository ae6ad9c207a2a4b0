"""Transactions (txns), executed in three phases: compare, check, write.

1. `plan_steps` evaluates the compares, including nested ones, against the state before the txn. The
   result is a plan: the operations that will run, in order, each paired with the list that receives
   its response.
2. `check_steps` validates each planned operation against the store: the lease exists, the revision
   is readable, there is a value to keep. Then the plan is charged to the prefix quotas.
3. Only then does writing start, and nothing may fail any more. A txn is therefore rejected or
   executed as a whole, identically on every member. An error in this phase is a bug, and stops the
   member before the entry counts as applied.

    txn  if a exists: [put b, txn if c exists: [delete d] else [], range e]

    plan   put b           > responses
           delete d        > responses of the nested txn       (or nothing, without c)
           nested txn ends > responses
           range e         > responses
           txn ends

Operations see the txn's earlier writes; compares never do.

A compare or delete may cover the whole keyspace, so every phase runs in steps (`mvcc/steps.py`).
The one exception is `conditional_put`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, Final

from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.kv import RangeOptions, RangeResult
from esker.mvcc.pairs import bytes_of
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, Steps, Work, keys_in_slice
from esker.mvcc.store import Store
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import ReadTxn, WriteTxn
from esker.node.apply.lessor import NO_LEASE, Lessor
from esker.node.apply.prefix_quotas import PrefixQuotas
from esker.protocol.errors import ApplyError, KeyNotFound, LeaseNotFound
from esker.protocol.kv import KeyValue
from esker.protocol.messages import (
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

Response = RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse

_VALUE: Final = int(CompareTarget.VALUE)
_MISSING: Final = KeyValue(b"")
_RELATIONS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    CompareResult.EQUAL: operator.eq,
    CompareResult.GREATER: operator.gt,
    CompareResult.LESS: operator.lt,
    CompareResult.NOT_EQUAL: operator.ne,
}
_COMPARED_FIELDS: Final[dict[int, str]] = {
    CompareTarget.VERSION: "version",
    CompareTarget.CREATE: "create_revision",
    CompareTarget.MOD: "mod_revision",
    CompareTarget.VALUE: "value",
    CompareTarget.LEASE: "lease",
}
"""For each compare target, the field's name in both KeyValue and Compare."""


Planned = tuple[PutRequest | RangeRequest | DeleteRangeRequest | TxnResponse, list[Response]]
"""An operation and the list that receives its response. A TxnResponse marks the end of that txn."""


# -- Reads, which bypass the log


def is_read_only(request: TxnRequest) -> bool:
    """Whether both branches contain only ranges, so that `request` can bypass the log."""
    return all(op.request_range is not None for op in request.success) and all(
        op.request_range is not None for op in request.failure
    )


def is_serializable(request: TxnRequest) -> bool:
    """Whether a read-only txn may be served from local state: all its ranges are serializable.

    Compares have no such option, so a txn without ranges is not serializable.
    """
    ranges = [op.request_range for op in request.success + request.failure]
    return bool(ranges) and all(each is not None and each.serializable for each in ranges)


def read_key(store: Store, request: RangeRequest) -> RangeResponse:
    """Execute a single-key range. Raises Compacted or FutureRevision.

    `range_steps` returns the same, but running a get in slices costs about 40% more CPU per RPC.
    """
    return range_response(store.view().range(request.key, b"", options_of(request)))


def range_steps(view: ReadTxn, request: RangeRequest) -> Steps[RangeResponse]:
    """Execute a range against `view`. Raises Compacted or FutureRevision."""
    found = yield from view.range_steps(request.key, request.range_end, options_of(request))
    return range_response(found)


def read_txn_steps(store: Store, request: TxnRequest) -> Steps[TxnResponse]:
    """Execute a read-only txn. Raises Compacted or FutureRevision.

    Every read sees the revision of the first step, unless it specifies another.
    """
    view = store.view()
    *plan, (response, _) = yield from plan_steps(view, request, [], [])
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
    """The put of a txn that consists of one true single-key compare and that put; otherwise None.

    This is how Kubernetes creates and updates objects. Applying such a txn as a plain put takes
    half the time of `txn_steps`, which saves the cluster 15% of its CPU time per txn.
    `tests/property/test_txn.py` checks that both paths have the same effects.
    """
    compares, success = request.compare, request.success
    if len(compares) != 1 or len(success) != 1:
        return None
    compare, put = compares[0], success[0].request_put
    if put is None or put.ignore_value or put.ignore_lease or compare.range_end:
        return None
    kv = store.view().get(compare.key, needs_value=compare.target == _VALUE)
    holds = _missing_satisfies(compare) if kv is None else _satisfies(kv, compare)
    return put if holds else None


def txn_steps(
    store: Store,
    lessor: Lessor,
    quotas: PrefixQuotas,
    request: TxnRequest,
    hit: Callable[[str], None],
    *,
    needs_result: bool,
) -> Steps[TxnResponse]:
    """Execute a committed txn. On ApplyError, Compacted or FutureRevision, nothing has changed.

    Ranges and previous values are read only if a local client is waiting for the response
    (`needs_result`). A hundred ranges over the whole keyspace may exhaust memory. If every member
    read them, all would crash, and crash again on replay.
    """
    plan = yield from plan_steps(store.view(), request, [], [])
    yield from check_steps(store, lessor, plan)
    if quotas.exist:
        yield from quotas.charge_steps(store.view(), [each for each, _ in plan])
    writing = store.write()
    try:
        yield from _write_steps(writing, store, plan, hit, needs_result=needs_result)
        yield from end_steps(writing, lessor)
    except (ApplyError, Compacted, FutureRevision) as error:
        raise AssertionError(f"a checked txn failed while it was written: {error!r}") from error
    store.counts.txns += 1
    response, _ = plan[-1]
    assert isinstance(response, TxnResponse), "a plan without an end"
    return response


def the_request(
    op: RequestOp,
) -> RangeRequest | PutRequest | DeleteRangeRequest | TxnRequest | None:
    """The request that `op` contains, or None."""
    return op.request_put or op.request_range or op.request_delete_range or op.request_txn


def plan_steps(
    view: ReadTxn, request: TxnRequest, plan: list[Planned], responses: list[Response]
) -> Steps[list[Planned]]:
    """Phase 1: extend `plan` with the operations that will run, then with the end of `request`,
    whose own response goes to `responses`. Return `plan`.

    Raises Compacted if the revision of `view` is compacted between steps.
    """
    succeeded = True
    for compare in request.compare:
        if compare.range_end:
            succeeded = yield from _holds_for_range(view, compare)
        else:
            view.check_revision(view.revision)
            kv = view.get(compare.key, needs_value=compare.target == _VALUE)
            if kv is None:
                succeeded = _missing_satisfies(compare)
            else:
                succeeded = _satisfies(kv, compare)
                yield Work(PAIR_BYTES + len(kv.value))
        if not succeeded:
            break
    response = TxnResponse(0, succeeded, [])
    for op in request.success if succeeded else request.failure:
        each = the_request(op)
        assert each is not None, "an operation without a request"
        if isinstance(each, TxnRequest):
            yield from plan_steps(view, each, plan, response.responses)
        else:
            plan.append((each, response.responses))
    plan.append((response, responses))
    if len(plan) % keys_in_slice() == 0:
        yield Work(SLICE_BYTES)
    return plan


def _holds_for_range(view: ReadTxn, compare: Compare) -> Steps[bool]:
    """Whether every key in the compare's range satisfies it."""
    found = False
    span, by_value = Span(compare.key, compare.range_end), compare.target == _VALUE
    for _, kvs in view.parts(span, view.revision, keys_only=not by_value):
        if not all(_satisfies(kv, compare) for kv in kvs):
            return False
        found = found or bool(kvs)
        yield Work(bytes_of(kvs) + kvs.dropped or SLICE_BYTES)
    return found or _missing_satisfies(compare)


def _missing_satisfies(compare: Compare) -> bool:
    """Evaluate a compare on a missing key: its numbers are all 0, and a value compare is false."""
    return compare.target != _VALUE and _satisfies(_MISSING, compare)


def _satisfies(kv: KeyValue, compare: Compare) -> bool:
    """Evaluate a compare on `kv`. Unknown targets and relations were rejected before proposal."""
    field = _COMPARED_FIELDS[compare.target]
    return _RELATIONS[compare.result](getattr(kv, field), getattr(compare, field))


def check_steps(store: Store, lessor: Lessor, plan: list[Planned]) -> Steps[None]:
    """Phase 2: raise an error if an operation cannot run against the state before the txn.

    As in etcd, the first operation that fails decides the error.
    """
    in_slice = keys_in_slice()
    for count, (request, _) in enumerate(plan, 1):
        if type(request) is PutRequest:
            check_put(store, lessor, request)
        elif type(request) is RangeRequest:
            check_revision(store, request.revision)
        if count % in_slice == 0:
            yield Work(SLICE_BYTES)


def check_revision(store: Store, revision: int) -> None:
    """Raise Compacted or FutureRevision if a range in a txn cannot read `revision`.

    Outside a txn, any negative revision means the current one. Inside, it is first compared with
    the compacted revision (-1 before the first compaction), and rejected if it is lower.
    """
    if revision < 0 and revision < store.compact_rev:
        raise Compacted(revision, store.compact_rev)
    store.check_revision(revision)


def check_put(store: Store, lessor: Lessor, request: PutRequest) -> None:
    """Raise LeaseNotFound, or KeyNotFound for `ignore_value` or `ignore_lease` on a missing key."""
    if request.lease != NO_LEASE and not lessor.exists(request.lease):
        raise LeaseNotFound
    if (request.ignore_value or request.ignore_lease) and store.index.get(request.key) is None:
        raise KeyNotFound


def _write_steps(
    writing: WriteTxn,
    store: Store,
    plan: list[Planned],
    hit: Callable[[str], None],
    *,
    needs_result: bool,
) -> Steps[None]:
    """Phase 3: execute the plan. Each response carries the revision as of its operation."""
    response: Response
    in_slice, plain_put = keys_in_slice(), PutResponse(store.current_rev + 1)
    for count, (request, responses) in enumerate(plan, 1):
        hit("apply.in_write")
        if type(request) is PutRequest:
            before = execute_put(writing, store, request)
            response = plain_put
            if before is not None:
                response = PutResponse(writing.revision, before if request.prev_kv else None)
                yield Work(bytes_of([before]))
        elif type(request) is DeleteRangeRequest:
            response = yield from delete_steps(writing, store, request, needs_result=needs_result)
        elif type(request) is TxnResponse:
            response = request
            response.revision = writing.revision
        elif type(request) is RangeRequest and needs_result:
            store.counts.ranges += 1
            response = yield from range_steps(writing, request)
        else:
            response = RangeResponse(writing.revision)
        responses.append(response)
        if count % in_slice == 0:
            yield Work(SLICE_BYTES)


def end_steps(writing: WriteTxn, lessor: Lessor) -> Steps[int]:
    """Publish the txn's revision, then update the lessor's keys. Return the revision."""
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
    """Execute a validated put. Return the previous pair, if it existed and had to be read."""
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
    writing: WriteTxn, store: Store, request: DeleteRangeRequest, *, needs_result: bool
) -> Steps[DeleteRangeResponse]:
    """Delete a range. Previous pairs are read only with `needs_result`."""
    prev_kv = request.prev_kv and needs_result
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
