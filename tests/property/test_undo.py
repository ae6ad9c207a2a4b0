"""Undo against a model store, with other writers, lost responses and interruptions."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.ctl.client import CallError, b64, unb64
from esker.ctl.undo.plan import Plan, Reason, make_plan, read_pairs
from esker.ctl.undo.writer import Writer, batches

# Base64 sorts the last two keys differently than their bytes do.
INSIDE = [b64(key) for key in (b"p", b"p\0", b"pa", b"pb", b"pc", b"p\xff")]
OUTSIDE = [b64(b"o"), b64(b"q")]
SPAN = {"key": b64(b"p"), "range_end": b64(b"q")}

KEYS = st.sampled_from(INSIDE + OUTSIDE)
WRITES = st.one_of(
    st.tuples(
        st.just("put"), KEYS, st.sampled_from(["", "MQ==", "Mg=="]), st.sampled_from([0, 0, 1, 2])
    ),
    st.tuples(st.just("delete"), KEYS),
    st.tuples(st.just("revoke"), st.sampled_from([1, 2])),
)
FAULTS = st.sampled_from(["", "", "", "", "resend", "interrupt before", "interrupt after"])
TURNS = st.lists(
    st.tuples(st.lists(WRITES, max_size=3), FAULTS, st.lists(WRITES, max_size=1)), min_size=8
)
"""For each request: the writes before it, its fault, and the writes before it is resent."""

State = dict[str, dict[str, Any]]


class Model:
    """Every revision as a dict. `undone` has each write of the undo: the key and what it held."""

    def __init__(self, ops_max: int) -> None:
        self.history: list[State] = [{}, {}]
        self.leases = {1, 2}
        self.undone: list[tuple[str, dict[str, Any] | None]] = []
        self._ops_max = ops_max

    def write(self, writes: list[tuple[Any, ...]]) -> None:
        for kind, *arguments in writes:
            state = dict(self.history[-1])
            if kind == "revoke":
                self.leases.discard(arguments[0])
                state = {key: kv for key, kv in state.items() if kv.get("lease") != arguments[0]}
            elif kind == "delete":
                state.pop(arguments[0], None)
            elif arguments[2] in {0, *self.leases}:
                state[arguments[0]] = self._pair(*arguments)
            self.history.append(state)

    def _pair(self, key: str, value: str, lease: int) -> dict[str, Any]:
        fields = {"key": key, "value": value, "lease": lease, "mod_revision": len(self.history)}
        return {name: field for name, field in fields.items() if field}

    def call(self, path: str, body: Mapping[str, Any]) -> Any:
        if path == "lease/timetolive":
            return {"TTL": 9 if body["ID"] in self.leases else -1}
        return self._range(body) if path == "kv/range" else self._txn(body)

    def _range(self, body: Mapping[str, Any]) -> Any:
        state, start = self.history[body.get("revision", -1)], unb64(body["key"])
        end = unb64(body["range_end"]) if "range_end" in body else start + b"\0"
        found = [state[key] for key in sorted(state, key=unb64) if start <= unb64(key) < end]
        limit = body.get("limit", 1)
        return {"kvs": found[:limit], "more": len(found) > limit} if found else {}

    def _txn(self, body: Mapping[str, Any]) -> Any:
        if len(body["success"]) > self._ops_max:
            raise CallError("etcdserver: too many operations in txn request")
        state, responses = dict(self.history[-1]), []
        succeeded = all(
            state.get(each["key"], {}).get("mod_revision", 0) == each["mod_revision"]
            for each in body.get("compare", [])
        )
        operations = body["success" if succeeded else "failure"]
        if {each.get("request_put", {}).get("lease", 0) for each in operations} - {0, *self.leases}:
            raise CallError("etcdserver: requested lease not found")
        for operation in operations:
            ((kind, request),) = operation.items()
            if kind == "request_range":
                responses.append({"response_range": self._range(request)})
                continue
            self.undone.append((request["key"], state.pop(request["key"], None)))
            if kind == "request_put":
                state[request["key"]] = self._pair(**request)
        self.history.append(state)
        return {"succeeded": succeeded, "responses": responses}


def content(state: State, key: str) -> tuple[str, int] | None:
    return (state[key].get("value", ""), state[key].get("lease", 0)) if key in state else None


def plan_for(model: Model, call: Callable[..., Any], target: int, *, drop_leases: bool) -> Plan:
    sides = (read_pairs(call, SPAN, revision) for revision in (target, len(model.history) - 1))
    with patch("esker.ctl.kv.PAGE_KEYS", 2):
        return make_plan(call, *sides, drop_leases=drop_leases)


@settings(max_examples=max(100, settings().max_examples))
@given(
    past=st.lists(WRITES, min_size=4),
    mistake=st.lists(WRITES, min_size=4),
    turns=TURNS,
    limits=st.tuples(st.integers(1, 6), st.integers(1, 6)),
    drop_leases=st.booleans(),
)
def test_undo_spares_later_writes_and_a_second_run_finishes_it(
    past: Any, mistake: Any, turns: Any, limits: tuple[int, int], drop_leases: bool
) -> None:
    model = Model(limits[0])
    model.write(past)
    target = len(model.history) - 1
    model.write(mistake)
    old, previewed = model.history[target], model.history[-1]
    touched: set[str] = set()

    def others_write(writes: Any) -> None:
        for write in writes:
            model.write([write])
            before, after = model.history[-2:]
            touched.update(key for key in INSIDE if before.get(key) != after.get(key))

    def call(path: str, body: Mapping[str, Any]) -> Any:
        before, fault, between = turns.pop() if turns else ([], "", [])
        others_write(before)
        if fault in ("resend", "interrupt after"):
            with suppress(CallError):
                model.call(path, body)
            others_write(between)
        if fault.startswith("interrupt") and path == "kv/txn":
            raise KeyboardInterrupt
        return model.call(path, body)

    plan, writer = plan_for(model, call, target, drop_leases=drop_leases), Writer(call)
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

    check_a_quiet_run(model, target, old, drop_leases=drop_leases)


def check_a_quiet_run(model: Model, target: int, old: State, *, drop_leases: bool) -> None:
    before = model.history[-1]
    plan, writer = plan_for(model, model.call, target, drop_leases=drop_leases), Writer(model.call)
    writer.write(plan.changes)
    assert not writer.skipped
    for key in INSIDE:
        wanted, had = content(old, key), content(before, key)
        if wanted and wanted[1] not in {0, *model.leases}:
            differs = not had or had[0] != wanted[0]
            assert (key in plan.expired) == (differs and not drop_leases)
            wanted = (wanted[0], 0) if differs and drop_leases else had
        assert content(model.history[-1], key) == wanted
    assert not plan_for(model, model.call, target, drop_leases=drop_leases).changes
