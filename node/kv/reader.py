"""Reader: answers range requests, and transactions that only read. They have no log entry: each
member reads its own state.

    linearizable   wait until this member has applied every entry that was committed on arrival ─┐
    serializable   read at once, even without a leader ──────────────────────────────────────────┤
                                             check permissions, read in slices, answer ◄─────────┘

A linearizable read shows all writes that were acknowledged before it. A serializable read may show
an older state.

A range can contain every key of the store. So this module reads it in slices, one in each turn of
the event loop. Between two slices the member sends heartbeats, serves other clients and applies
entries. All slices show the revision of the first slice.

A caller is the user who sent a request; None while authentication is off. `done` is a callback that
receives the response or an error.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.steps import LongWork
from esker.node.api import errors
from esker.node.api.messages import AlarmType, RangeRequest, TxnRequest
from esker.node.apply.alarm import Alarms
from esker.node.apply.requests import Caller
from esker.node.apply.txn import is_serializable, range_steps, read_key, read_txn_steps
from esker.node.auth.access import AccessControl
from esker.node.kv.memory_budget import CancelToken, LargeAnswers, Reading
from esker.node.replication.admission import Admission
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import Cancel, Done
from esker.node.runtime.scheduler import Scheduler


class Reader:
    """Answers reads from this member's own state.

    `read` returns a function with which the caller can give up the read. `done` is called exactly
    once, unless the caller gives up. Then it is called once or not at all.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        consensus: Consensus,
        admission: Admission,
        access: AccessControl,
        alarms: Alarms,
        scheduler: Scheduler,
        answers: LargeAnswers,
        fail: Callable[[BaseException], None],
    ) -> None:
        """`fail(error)` stops the member. It is called when the member cannot read its own
        database.
        """
        self.replica = replica
        self.answers = answers
        self.fail = fail
        self._consensus = consensus
        self._admission = admission
        self._access = access
        self._alarms = alarms
        self._scheduler = scheduler

    def read(self, request: RangeRequest | TxnRequest, done: Done, caller: Caller = None) -> Cancel:
        """Read the keys of a range, or execute a transaction that has only ranges
        (`is_read_only`).
        """
        cancel_token = CancelToken(self._scheduler.client)
        if isinstance(request, RangeRequest):
            serializable = request.serializable
        else:
            serializable = is_serializable(request)
        refusal = self._admission.rejection(request)
        if refusal is not None:
            done(refusal)
        elif not serializable:
            self._consensus.linearizable(
                partial(self._confirmed, request, done, caller, cancel_token)
            )
        elif self._is_suspect():
            done(errors.Corrupt())
        else:
            self._read_now(request, done, caller, cancel_token)
        return cancel_token.end

    def _is_suspect(self) -> bool:
        """Return whether an alarm says that this member's data differ from the data of the other
        members.
        """
        alarms = self._alarms
        return alarms.corrupt and alarms.raised(self._consensus.member_id, AlarmType.CORRUPT)

    def _confirmed(
        self,
        request: RangeRequest | TxnRequest,
        done: Done,
        caller: Caller,
        cancel_token: CancelToken,
        error: object,
    ) -> None:
        """Continue a linearizable read, because this member is up to date. Very many reads can
        become ready together, so the scheduler spreads them over several turns of the event loop.
        """
        if error is None:
            self._scheduler.run(
                cancel_token.client, self._read_now, request, done, caller, cancel_token
            )
        else:
            done(error)

    def _read_now(
        self,
        request: RangeRequest | TxnRequest,
        done: Done,
        caller: Caller,
        cancel_token: CancelToken,
    ) -> None:
        if cancel_token.ended:
            return
        if self.replica.installing:
            done(errors.NoLeader())
            return
        if self._access.enabled:
            try:
                self._access.check_read(caller, request)
            except errors.RequestError as refusal:
                done(refusal)
                return
        store = self.replica.store
        if type(request) is RangeRequest:
            store.counts.ranges += 1
        if type(request) is not RangeRequest or request.range_end:
            # The permissions are checked already, but may change before the last slice is read.
            LongRead(self, request, self._access.fail_if_auth_changed(done), cancel_token)
            return
        try:
            response: object = read_key(store, request)
        except (Compacted, FutureRevision) as error:
            response = error
        except Exception as error:
            # The scheduler may have called this method. The event loop would only log the error.
            self.fail(error)
            response = error
        done(response)


class LongRead:
    """One read in slices. The constructor reads the first slice.

    If a compaction removes the revision that the slices show, the read begins again with a new
    revision. A client that asks for the newest revision must not get the error that this revision
    is compacted.

    `_compacted` is the revision of the last compaction before the first slice. If it is still the
    same, an error about a revision comes from the request itself, and would come again.
    """

    __slots__ = (
        *("_compacted", "_done", "_interest", "_reader", "_reading", "_request", "_store"),
        "_work",
    )

    def __init__(
        self,
        reader: Reader,
        request: RangeRequest | TxnRequest,
        done: Done,
        cancel_token: CancelToken,
    ) -> None:
        self._reader = reader
        self._request = request
        self._done = done
        self._interest = cancel_token
        self._start()

    def _start(self) -> None:
        self._store = store = self._reader.replica.store
        self._compacted = store.compact_rev
        self._work: LongWork[Any]
        if isinstance(self._request, TxnRequest):
            self._work = LongWork(read_txn_steps(store, self._request))
        else:
            self._work = LongWork(range_steps(store.view(), self._request))
        self._reading = Reading(self._interest)
        self._read_slice()

    def _go_on(self, refusal: object) -> None:
        replica = self._reader.replica
        if self._interest.ended:
            return
        if refusal is not None:
            self._done(refusal)
        elif self._store is not replica.store or replica.installing:
            # A snapshot has replaced the store, so the next slices would show another state than
            # the first slices. The client may try again.
            self._done(errors.LeaderChanged())
        else:
            self._read_slice()

    def _read_slice(self) -> None:
        work = self._work
        kept = work.kept
        try:
            finished = work.do_slice()
        except (Compacted, FutureRevision) as error:
            if self._store.compact_rev == self._compacted:
                # The traceback refers to the key-value pairs that were read, and would keep them in
                # memory.
                self._done(error.with_traceback(None))
            else:
                self._start()
            return
        except Exception as error:
            # The event loop calls the later slices. It would only log this error, and the client
            # would wait for ever.
            self._done(error)
            self._reader.fail(error)
            return
        if finished:
            self._done(work.result)
        else:
            self._reader.answers.grown(self._reading, work.kept - kept, self._go_on)
