"""Serves ranges and read-only transactions from this member's own state, without a log entry.

    linearizable   wait until everything that was committed on arrival is applied ─┐
    serializable   read immediately, even without a leader ────────────────────────┤
                                    check permissions, read in slices, respond ◄───┘

A range can cover the whole store, so it is read one slice per loop iteration. In between, the
member sends heartbeats, serves other clients and applies entries. All slices see the revision of
the first.

A large result is charged to the client's memory account, and waits if the budget has no room.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

from esker.mvcc.errors import Compacted, CorruptionError, FutureRevision
from esker.mvcc.pairs import bytes_of
from esker.mvcc.steps import SLICE_BYTES, LongWork
from esker.mvcc.store import Store
from esker.node.apply.requests import Caller
from esker.node.apply.txn import is_serializable, range_steps, read_key, read_txn_steps
from esker.node.auth.access import AccessControl
from esker.node.replication.admission import Admission
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import Cancel, Done, TimedDone
from esker.node.runtime.histograms import Histogram, by_outcome, doubling
from esker.node.runtime.memory import SMALL_BYTES, Hold
from esker.node.runtime.scheduler import Scheduler
from esker.protocol import errors
from esker.protocol.errors import Stopped
from esker.protocol.messages import (
    AlarmType,
    DeleteRangeResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)

_clock: Final = perf_counter


def response_bytes(response: object) -> int:
    """Estimate the memory of the key-values in a response."""
    if isinstance(response, TxnResponse):
        return sum(map(response_bytes, response.responses))
    if isinstance(response, RangeResponse):
        return bytes_of(response.kvs)
    if isinstance(response, DeleteRangeResponse):
        return bytes_of(response.prev_kvs)
    return 0


class Reader:
    """Starts reads. `fail(error)` stops the member, and is called if its database is unreadable."""

    def __init__(
        self,
        replica: Replica,
        *,
        consensus: Consensus,
        admission: Admission,
        access: AccessControl,
        scheduler: Scheduler,
        fail: Callable[[BaseException], None],
    ) -> None:
        self.replica = replica
        self.access = access
        self.scheduler = scheduler
        self.fail = fail
        self.range_seconds = Histogram(
            "etcd_server_range_duration_seconds",
            "Time to read a range, without the wait for the leader's confirmation.",
            doubling(0.0001, 20),
            by_outcome,
        )
        self._consensus = consensus
        self._admission = admission
        self._alarms = replica.applier.alarms

    def read(
        self,
        request: RangeRequest | TxnRequest,
        done: Done,
        caller: Caller = None,
        hold: Hold | None = None,
    ) -> Cancel:
        """Call `done` exactly once, unless the returned function cancels the read first.

        The response is charged to `hold`, or else to the unary RPC that is starting.
        """
        read = _Read(self, request, done, caller, hold)
        if isinstance(request, RangeRequest):
            serializable = request.serializable
        else:
            serializable = is_serializable(request)
        rejection = self._admission.admit(request)
        if rejection is not None:
            done(rejection)
        elif not serializable:
            self._consensus.linearizable(read.confirmed)
        elif self._has_corrupt_alarm():
            done(errors.Corrupt())
        else:
            read.start()
        return read.cancel

    def _has_corrupt_alarm(self) -> bool:
        alarms = self._alarms
        return alarms.corrupt and alarms.raised(self._consensus.member_id, AlarmType.CORRUPT)


class _Read:
    """One read, from its arrival to its response.

    If the first slice does not fit into the memory budget, it is discarded, and the read starts
    over once there is room. Thousands of reads can therefore wait without holding any data.

    - `_request`: None once the read has finished or been canceled. A canceled read can stay in a
      queue for seconds, so it lets go of everything that it refers to.
    - `_began`: when a range began to be read; 0 before that, and for a transaction.
    - `_hold`: the memory of the RPC, which releases it. None for the member's own reads.
    """

    __slots__ = ("_began", "_caller", "_client", "_done", "_hold", "_reader", "_request", "_scan")

    def __init__(
        self,
        reader: Reader,
        request: RangeRequest | TxnRequest,
        done: Done,
        caller: Caller,
        hold: Hold | None,
    ) -> None:
        self._reader = reader
        self._request: RangeRequest | TxnRequest | None = request
        self._done = done
        self._caller = caller
        self._client = client = reader.scheduler.client
        self._hold = hold or (None if client is None else client.starting)
        self._scan: _Scan | None = None
        self._began = 0.0

    def confirmed(self, error: object) -> None:
        """Continue a linearizable read. Thousands can be confirmed at once, hence the scheduler."""
        if error is None:
            self._reader.scheduler.run(self._client, self.start)
        else:
            self._finish(error)

    def start(self, *, again: bool = False) -> None:
        reader, request = self._reader, self._request
        if request is None:
            return
        if reader.replica.installing:
            self._finish(errors.NoLeader())
            return
        if reader.access.enabled:
            try:
                reader.access.check_read(self._caller, request)
            except errors.RequestError as error:
                self._finish(error)
                return
        store = reader.replica.store
        if type(request) is RangeRequest:
            if not again:
                store.counts.ranges += 1
                self._began = _clock()
            if not request.range_end:
                self._read_key(store, request)
                return
        # Permissions can change before the last slice is read.
        self._scan = _Scan(store, request, reader.access.fail_if_auth_changed(self._done))
        self._read_slice(first=True)

    def _restart(self) -> None:
        self._scan = None
        self.start(again=True)

    def _read_key(self, store: Store, request: RangeRequest) -> None:
        try:
            response = read_key(store, request)
        except (Compacted, FutureRevision) as error:
            self._finish(error)
        except Exception as error:
            self._fail(error)
        else:
            size = bytes_of(response.kvs)
            if size <= SMALL_BYTES or self._reserve(size):
                self._reader.range_seconds.of().observe(_clock() - self._began)
                self._done(response)
            else:
                self._wait(size, self._restart)

    def _read_slice(self, *, first: bool = False) -> None:
        scan, replica = self._scan, self._reader.replica
        if scan is None:
            return
        if scan.store is not replica.store or replica.installing:
            # A snapshot has replaced the store, so later slices would show a different state.
            self._finish(errors.LeaderChanged())
            return
        try:
            finished = scan.work.do_slice()
        except (Compacted, FutureRevision) as error:
            if scan.store.compact_rev == scan.compact_rev:
                # The traceback would keep the key-values that were read in memory.
                self._finish(error.with_traceback(None))
            else:
                # A compaction has overtaken the read. A client that asked for the current revision
                # must not be told that it is compacted.
                self._restart()
            return
        except Exception as error:
            self._fail(error)
            return
        size = response_bytes(scan.work.result) if finished and first else scan.work.kept
        if self._reserve(size) or (finished and not first):
            if finished:
                self._finish(scan.work.result)
            else:
                self._reader.scheduler.later(self._client, self._read_slice)
        elif first:
            self._scan = None
            self._wait(size, self._restart)
        else:
            self._wait(size + SLICE_BYTES, self._read_slice).resize(size)  # It is read already.

    def _reserve(self, size: int) -> bool:
        hold = self._hold
        return hold is None or size <= max(SMALL_BYTES, hold.size) or hold.try_resize(size)

    def _wait(self, size: int, then: Callable[[], None]) -> Hold:
        assert self._hold is not None
        self._hold.wait(size, lambda: self._reader.scheduler.later(self._client, then))
        return self._hold

    def _fail(self, error: Exception) -> None:
        """Stop the member. If the error reached the event loop instead, it would only be logged."""
        self._reader.fail(error)
        # Damage is no bug, and another member can serve the read.
        self._finish(Stopped() if isinstance(error, CorruptionError) else error)

    def _finish(self, result: object) -> None:
        scan, done = self._scan, self._done
        if self._began:
            failed = isinstance(result, Exception)
            self._reader.range_seconds.of(None, failed).observe(_clock() - self._began)
        self.cancel()
        if scan is None:
            done(result)
        else:
            if isinstance(done, TimedDone):
                done.executing = scan.began
            scan.done(result)

    def cancel(self) -> None:
        self._request = self._scan = None
        self._done = _ignore


def _ignore(_result: object) -> None:
    """Take the place of `done` in a read that is over."""


class _Scan:
    """One attempt at a sliced read. `store` and `compact_rev` are those of its first slice."""

    __slots__ = ("began", "compact_rev", "done", "store", "work")

    def __init__(self, store: Store, request: RangeRequest | TxnRequest, done: Done) -> None:
        self.began = asyncio.get_running_loop().time()
        self.store = store
        self.compact_rev = store.compact_rev
        self.done = done
        self.work: LongWork[Any]
        if isinstance(request, TxnRequest):
            self.work = LongWork(read_txn_steps(store, request))
        else:
            self.work = LongWork(range_steps(store.view(), request))
