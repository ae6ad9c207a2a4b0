"""Undo against a model store, with other writers, lost responses and interruptions."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.client import KeyValue, LeaseNotFound, Rejected, RequestTooLarge, op, rpcs
from esker.protocol import messages as m
from esker.undo.plan import LeaseOptions, Plan, Reason, make_plan
from esker.undo.writer import Writer, batches

INSIDE = [b"p", b"p\0", b"pa", b"pb", b"pc", b"p\xff"]
OUTSIDE = [b"o", b"q"]

KEYS = st.sampled_from(INSIDE + OUTSIDE)
WRITES = st.one_of(
    st.tuples(
        st.just("put"), KEYS, st.sampled_from([b"", b"1", b"2"]), st.sampled_from([0, 0, 1, 2])
    ),
    st.tuples(st.just("delete"), KEYS),
    st.tuples(st.just("revoke"), st.sampled_from([1, 2])),
)
FAULTS = st.sampled_from(["", "", "", "", "resend", "interrupt before", "interrupt after"])
TURNS = st.lists(
    st.tuples(st.lists(WRITES, max_size=3), FAULTS, st.lists(WRITES, max_size=1)), min_size=8
)
"""For each request: the writes before it, its fault, and the writes before it is resent."""

State = dict[bytes, KeyValue]


class Model:
    """Every revision as a dict. `undone` has each write of the undo: the key and what it held."""

    def __init__(self, ops_max: int) -> None:
        self.history: list[State] = [{}, {}]
        self.leases = {1, 2}
        self.undone: list[tuple[bytes, KeyValue | None]] = []
        self._ops_max = ops_max

    def write(self, writes: list[tuple[Any, ...]]) -> None:
        for kind, *arguments in writes:
            state = dict(self.history[-1])
            if kind == "revoke":
                self.leases.discard(arguments[0])
                state = {key: kv for key, kv in state.items() if kv.lease != arguments[0]}
            elif kind == "delete":
                state.pop(arguments[0], None)
            elif arguments[2] in {0, *self.leases}:
                state[arguments[0]] = self._pair(*arguments)
            self.history.append(state)

    def _pair(self, key: bytes, value: bytes, lease: int) -> KeyValue:
        revision, old = len(self.history), self.history[-1].get(key)
        return KeyValue(key, value, old.create_revision if old else revision, revision, lease=lease)

    def call(self, rpc: rpcs.Rpc[Any, Any], request: Any) -> Any:
        if rpc is rpcs.LEASE_TIME_TO_LIVE:
            return m.LeaseTimeToLiveResponse(0, request.ID, 9 if request.ID in self.leases else -1)
        return self._txn(request)

    def _txn(self, txn: m.TxnRequest) -> op.TxnResult:
        if len(txn.success) > self._ops_max:
            raise RequestTooLarge("etcdserver: too many operations in txn request")
        state, responses = dict(self.history[-1]), []
        succeeded = all(
            state.get(each.key, KeyValue(b"")).mod_revision == each.mod_revision
            for each in txn.compare
        )
        operations = txn.success if succeeded else txn.failure
        if {each.request_put.lease for each in operations if each.request_put} - {0, *self.leases}:
            raise LeaseNotFound("etcdserver: requested lease not found")
        for each in operations:
            if read := each.request_range:
                responses.append(m.RangeResponse(0, [state[read.key]] if read.key in state else []))
            elif put := each.request_put:
                self.undone.append((put.key, state.get(put.key)))
                state[put.key] = self._pair(put.key, put.value, put.lease)
            elif delete := each.request_delete_range:
                self.undone.append((delete.key, state.pop(delete.key, None)))
        self.history.append(state)
        return op.TxnResult(0, succeeded, responses)


def client_of(call: Callable[..., Any]) -> Any:
    def txn(*, idempotent: bool = False, **parts: Any) -> Any:
        return call(rpcs.TXN, op.txn(**parts))

    return SimpleNamespace(call=call, txn=txn)


def content(state: State, key: bytes) -> tuple[bytes, int] | None:
    return (state[key].value, state[key].lease) if key in state else None


def plan_for(model: Model, call: Callable[..., Any], target: int, leases: LeaseOptions) -> Plan:
    old, new = (
        [state[key] for key in INSIDE if key in state]
        for state in (model.history[target], model.history[-1])
    )
    return make_plan(client_of(call), old, new, leases)


@settings(max_examples=max(100, settings().max_examples))
@given(
    past=st.lists(WRITES, min_size=4),
    mistake=st.lists(WRITES, min_size=4),
    turns=TURNS,
    limits=st.tuples(st.integers(1, 6), st.integers(1, 6)),
    leases=st.builds(LeaseOptions, st.booleans(), st.booleans()),
)
def test_undo_spares_later_writes_and_a_second_run_finishes_it(
    past: Any, mistake: Any, turns: Any, limits: tuple[int, int], leases: LeaseOptions
) -> None:
    model = Model(limits[0])
    model.write(past)
    target = len(model.history) - 1
    model.write(mistake)
    old, previewed = model.history[target], model.history[-1]
    touched: set[bytes] = set()

    def others_write(writes: Any) -> None:
        for write in writes:
            model.write([write])
            before, after = model.history[-2:]
            touched.update(key for key in INSIDE if before.get(key) != after.get(key))

    def call(rpc: rpcs.Rpc[Any, Any], request: Any) -> Any:
        before, fault, between = turns.pop() if turns else ([], "", [])
        others_write(before)
        if fault in ("resend", "interrupt after"):
            with suppress(Rejected):
                model.call(rpc, request)
            others_write(between)
        if fault.startswith("interrupt") and rpc is rpcs.TXN:
            raise KeyboardInterrupt
        return model.call(rpc, request)

    plan, writer = plan_for(model, call, target, leases), Writer(client_of(call))
    with suppress(KeyboardInterrupt):
        for batch in batches(plan.changes, limits[1]):
            writer.write(batch)
        assert writer.done + len(writer.skipped) == len(plan.changes)
        for change in plan.changes:
            if change.key not in writer.skipped:
                assert change.key in touched or change.is_done(model.history[-1].get(change.key))
            elif writer.skipped[change.key] is Reason.CHANGED:
                assert change.key in touched
            else:
                assert change.lease not in {0, *model.leases}
    assert all(key in INSIDE and lost == previewed.get(key) for key, lost in model.undone)

    check_a_quiet_run(model, target, old, leases)


def check_a_quiet_run(model: Model, target: int, old: State, leases: LeaseOptions) -> None:
    before, since = model.history[-1], model.history[target:]

    def was_deleted(key: bytes) -> bool:
        return any(key not in state for state in since)

    plan, writer = (
        plan_for(model, model.call, target, leases),
        Writer(client_of(model.call)),
    )
    writer.write(plan.changes)
    assert not writer.skipped
    for key in INSIDE:
        wanted, had = content(old, key), content(before, key)
        is_held = bool(had and had[1]) and was_deleted(key) and not leases.revive
        if wanted and wanted[1] not in {0, *model.leases}:
            differs = not had or had[0] != wanted[0]
            may_write = leases.drop_expired and not is_held
            assert (key in plan.skipped) == (differs and not may_write)
            wanted = (wanted[0], 0) if differs and may_write else had
        elif wanted and wanted[1] and not leases.revive and was_deleted(key):
            assert (key in plan.skipped) == (not had or had[0] != wanted[0])
            wanted = had
        elif is_held:
            assert key in plan.skipped
            wanted = had
        assert content(model.history[-1], key) == wanted
    assert not plan_for(model, model.call, target, leases).changes
