"""One member's state machine over a backend in memory."""

from __future__ import annotations

from collections.abc import Callable

from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import MvccError
from esker.node.apply.applier import UNFINISHED, restored_applier
from esker.node.apply.requests import Caller, Request, encode
from esker.protocol.errors import ApplyError
from esker.protocol.messages import (
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import restored


class Crash(Exception):
    """The process died at a failpoint."""


class Machine:
    """An applier, and the little that a server does around it: skip, count, end entries."""

    def __init__(
        self,
        backend: MemoryBackend | None = None,
        *,
        hit: Callable[[str], None] = lambda name: None,
    ) -> None:
        self.backend = backend or MemoryBackend()
        self.store = restored(self.backend)
        self.applier = restored_applier(self.store, hit)
        self.lessor = self.applier.lessor
        self.alarms = self.applier.alarms
        self.members = self.applier.members
        self.auth = self.applier.auth
        self.jobs: list[Compaction] = []
        self.applier.compaction_observers.append(self.jobs.append)
        self.index, self.term = self.backend.applied()[0], 1
        self.between_slices: Callable[[], None] = lambda: None

    def restarted(self) -> Machine:
        """Another process on what is durable; it takes up an unfinished compaction."""
        again = Machine(self.backend.crash())
        pending = again.store.pending_compaction()
        if pending is not None:
            again.jobs.append(pending)
        return again

    def apply(self, request: Request, caller: Caller = None, *, decoded: bool = True) -> object:
        """Execute `request` as the next entry of the log; its response, or the exception returned.

        `decoded` False: as a member that did not propose it.
        """
        data = encode(self.index + 1, request, caller)
        return self.entry(self.index + 1, data, request if decoded else None)

    def entry(self, index: int, data: bytes, request: Request | None = None) -> object:
        """Execute one entry, unless the backend holds it already."""
        if index <= self.backend.applied()[0]:
            return None
        self.backend.begin_entries()
        execute = self.applier.apply_normal
        while (result := execute(index, self.term, data, request)) is UNFINISHED:
            self.between_slices()
        self.backend.end_entries(index, self.term)
        self.index = index
        return result

    def step_compaction(self, rows: int) -> None:
        """One step of the oldest unfinished compaction, between two entries."""
        if self.jobs[0].step(rows):
            self.jobs.pop(0)
        self.backend.end_entries(*self.backend.applied())

    def put(self, key: bytes, value: bytes = b"", **fields: int | bool) -> object:
        return self.apply(PutRequest(key, value, **fields))  # type: ignore[arg-type]

    def value(self, key: bytes) -> bytes | None:
        kv = self.store.view().get(key)
        return None if kv is None else kv.value

    def keys(self) -> list[bytes]:
        return [kv.key for kv in self.store.view().range(b"\0", b"\0").kvs]

    def leases(self) -> list[object]:
        """A copy of all leases with their keys, to compare later."""
        leases = sorted(self.lessor.all(), key=lambda lease: lease.ID)
        return [(each.ID, each.TTL, each.remaining_ttl, sorted(each.keys)) for each in leases]

    def hash_kv(self) -> int:
        """Over everything applied, durable or not."""
        self.backend.force_commit()
        if self.backend.hold:
            self.backend.commit()
        for step in self.store.hash_kv(self.backend.snapshot()):
            if step is not None:
                return step.hash
        raise AssertionError("a hash without a result")

    def check(self) -> None:
        self.store.check_invariants()
        self.lessor.check_invariants(self.store.leases)
        self.alarms.check_invariants()
        self.members.check_invariants()
        self.auth.check_invariants()


def error_type(result: object) -> type[Exception]:
    """The type of a rejection; fails for a response."""
    assert isinstance(result, ApplyError | MvccError), result
    return type(result)


def put_op(key: bytes, value: bytes = b"", **fields: int | bool) -> RequestOp:
    return RequestOp(request_put=PutRequest(key, value, **fields))  # type: ignore[arg-type]


def txn_op(success: list[RequestOp], failure: list[RequestOp] | None = None) -> RequestOp:
    return RequestOp(request_txn=TxnRequest([], success, failure or []))


def range_op(key: bytes, range_end: bytes = b"", **fields: int | bool) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key, range_end, **fields))  # type: ignore[arg-type]


def delete_op(key: bytes, range_end: bytes = b"", prev_kv: bool = False) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key, range_end, prev_kv))
