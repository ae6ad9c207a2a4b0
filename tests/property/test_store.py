"""The store, compared with the reference model."""

from __future__ import annotations

from unittest.mock import patch

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

import esker.mvcc.steps
from esker.mvcc.backend import KEY
from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import Compacted
from esker.mvcc.kv import RangeOptions, RangeResult
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, Steps, finish
from esker.mvcc.store import Store
from esker.mvcc.txn import ReadTxn, WriteTxn
from esker.protocol.messages import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.model import Model
from tests.unit.mvcc.stores import events_between

KEYS = st.sampled_from([b"a", b"a\x00", b"b", b"c"])
ENDS = st.one_of(st.sampled_from([b"", b"\x00", b"d"]), KEYS)
VALUES = st.sampled_from([b"", b"1", b"22"])
LEASES = st.sampled_from([0, 0, 7, 8])
OPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS, VALUES, LEASES),
        st.tuples(st.just("delete"), KEYS, ENDS),
    ),
    min_size=1,
    max_size=3,
)


def model_write(model: Model, ops: list[tuple]) -> list[list[tuple[bytes, int]]]:
    """Apply `ops` as one txn. For each delete, return (key, mod revision) of the deleted keys."""
    branch = [
        RequestOp(request_put=PutRequest(*rest))
        if kind == "put"
        else RequestOp(request_delete_range=DeleteRangeRequest(*rest, prev_kv=True))
        for kind, *rest in ops
    ]
    return [
        [(kv.key, kv.mod_revision) for kv in response.prev_kvs]
        for response in model.execute(TxnRequest(success=branch)).responses
        if isinstance(response, DeleteRangeResponse)
    ]


def run(txn: WriteTxn, ops: list[tuple]) -> list[list[tuple[bytes, int]]]:
    deleted = []
    for kind, key, *rest in ops:
        if kind == "put":
            txn.put(key, *rest)
        else:
            hit = finish(txn.delete_steps(key, rest[0], prev_kv=True))
            deleted.append([(kv.key, kv.mod_revision) for kv in hit.prev_kvs])
    return deleted


def restored(backend: MemoryBackend) -> Store:
    store = Store(backend)
    for _ in store.restore():
        pass
    return store


def all_rows(backend: MemoryBackend) -> list[tuple[bytes, bytes]]:
    return backend.range(KEY, b"\x00", b"\xff", 0)


class StoreMachine(RuleBasedStateMachine):
    """Two stores get the same entries. Only `store` crashes, and is compacted in small steps.

    After a crash, the entries that were not durable are replayed from `log`, as from a write-ahead
    log.
    """

    def __init__(self) -> None:
        super().__init__()
        self.backend = MemoryBackend(hold=True)
        self.store = Store(self.backend)
        self.model = Model()
        self.model.leases = {7: 10, 8: 10}
        self.jobs: list[Compaction] = []
        self.log: list[list[tuple] | int] = []
        self.twin_backend = MemoryBackend()
        self.twin = Store(self.twin_backend)
        self.reading: tuple[Steps[RangeResult], int, RangeResult] | None = None

    def teardown(self) -> None:
        esker.mvcc.steps.SLICE_BYTES = SLICE_BYTES

    def _apply(self, entry: list[tuple] | int) -> list[list[tuple[bytes, int]]]:
        """Apply one entry as the apply module does: first its effects, then its index."""
        deleted = []
        if isinstance(entry, int):
            self.jobs.append(self.store.compact(entry))
            self.backend.force_commit()
        else:
            txn = self.store.write()
            deleted = run(txn, entry)
            txn.end()
        self.backend.end_entries(self.backend.applied()[0] + 1, 1)
        return deleted

    @rule(ops=OPS)
    def write(self, ops: list[tuple]) -> None:
        self.log.append(ops)
        expected = model_write(self.model, ops)
        assert self._apply(ops) == expected
        txn = self.twin.write()
        run(txn, ops)
        events = [event.decoded() for event in txn.changes]
        main = txn.end()
        assert self.twin.current_rev == self.model.revision
        assert events_between(self.twin, main, main + 1) == events or not events

    @rule(back=st.integers(0, 3))
    def compact(self, back: int) -> None:
        revision = self.model.revision - back
        if revision <= self.model.compacted:
            return
        self.log.append(revision)
        self.model.compacted = revision
        self._apply(revision)
        job = self.twin.compact(revision)
        while not job.step(1000):
            pass

    @precondition(lambda self: self.jobs)
    @rule(limit=st.integers(1, 3))
    def step(self, limit: int) -> None:
        if self.jobs[0].step(limit):
            del self.jobs[0]
        self.backend.end_entries(*self.backend.applied())

    @rule()
    def finish(self) -> None:
        """Finish all compactions, with no entry in between."""
        while self.jobs:
            self.step(2)

    @rule()
    def commit(self) -> None:
        self.backend.commit()

    @rule(lost=st.booleans())
    def crash(self, lost: bool) -> None:
        if not lost:
            self.backend.commit()
        self.reading = None
        self.backend = self.backend.crash()
        self.store = restored(self.backend)
        self.store.check_invariants()
        pending = self.store.pending_compaction()
        self.jobs = [pending] if pending else []
        for entry in self.log[self.backend.applied()[0] :]:
            self._apply(entry)

    @rule(
        key=KEYS, end=ENDS, back=st.integers(-1, 5), limit=st.integers(0, 3), size=st.integers(1, 3)
    )
    def begin_read(self, key: bytes, end: bytes, back: int, limit: int, size: int) -> None:
        """Start a read in steps. Writes, compactions and crashes happen between the steps."""
        revision = 0 if back < 0 else max(1, self.model.revision - back)
        options = RangeOptions(revision=revision, limit=limit)
        esker.mvcc.steps.SLICE_BYTES = size * PAIR_BYTES
        steps = self.store.view().range_steps(key, end, options)
        at = revision or self.model.revision
        hit = self.model.select(key, end, at)
        expected = RangeResult(
            hit[:limit] if limit else hit, len(hit), 0 < limit < len(hit), self.model.revision
        )
        self.reading = (steps, at, expected)
        self.continue_read()

    @precondition(lambda self: self.reading)
    @rule()
    def continue_read(self) -> None:
        steps, at, expected = self.reading
        compacted = at < self.model.compacted
        try:
            next(steps)
            assert not compacted
        except StopIteration as end:
            assert not compacted and end.value == expected
            self.reading = None
        except Compacted as error:
            assert compacted
            assert (error.revision, error.compact_revision) == (at, self.model.compacted)
            self.reading = None

    @rule(back=st.integers(0, 2))
    def hashes_agree(self, back: int) -> None:
        """Compare the hashes, also during a compaction that the other store has finished."""
        revision = max(self.model.compacted, self.model.revision - back, 1)
        self.backend.commit()
        self.twin_backend.end_entries(1, 1)
        self.twin_backend.commit()
        with patch("esker.mvcc.hash_kv.SLICE_ROWS", 2):
            mine = list(self.store.hash_kv(self.backend.snapshot(), revision))[-1]
        twins = list(self.twin.hash_kv(self.twin_backend.snapshot(), revision))[-1]
        assert mine == twins

    @invariant()
    def agrees(self) -> None:
        store, model = self.store, self.model
        store.check_invariants()
        assert store.current_rev == model.revision
        assert store.compact_rev == model.compacted
        now = model.select(b"\x00", b"\x00", model.revision)
        assert store.leases == {kv.key: kv.lease for kv in now if kv.lease}
        assert store.view().range(b"\x00", b"\x00").kvs == now
        for revision in range(max(model.compacted, model.revision - 1, 1), model.revision + 1):
            view = ReadTxn(store, revision)
            for key in store.index.entries:
                found, expected = view.get(key, needs_value=False), model.state(key, revision)
                assert found in (expected, expected and replace(expected, value=b""))
        if not self.jobs:
            assert store.finished_compact_rev == model.compacted
            assert all_rows(self.backend) == all_rows(self.twin_backend)


StoreMachine.TestCase.settings = settings(
    max_examples=examples(80), stateful_step_count=40, deadline=None
)
TestStore = StoreMachine.TestCase
