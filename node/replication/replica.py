"""Replica: one member's copy of the replicated state, and the state machine that Raft drives.

    committed entries ──► applier ──► store, leases, users, members
                             └──► responses to the requests waiting on this member

If the member needs entries that the leader has compacted, a snapshot replaces its whole state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, Final

from mypy_extensions import mypyc_attr

from esker.mvcc.backend import Backend
from esker.mvcc.store import Store
from esker.node.apply.applier import UNFINISHED, Applier
from esker.node.apply.members import decode_change
from esker.node.apply.requests import decode, request_id_of, type_of
from esker.node.replication.proposals import Proposals
from esker.node.runtime.callbacks import run_in_slices, wait_for_result
from esker.node.runtime.histograms import Histogram, by_entry, doubling
from esker.node.storage.compactor import Compactor
from esker.protocol import errors
from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.kinds import Role
from esker.raft.core.types import NONE, ConfState, Snapshot, SoftState
from esker.raft.driver.state_machine import CommittedEntry, StateMachine
from esker.raft.net.transport import SnapshotSource
from esker.raft.wal.snapshotter import NoRoom

log = logging.getLogger("esker.replica")

ITERATION_SECONDS: Final = 0.02
"""The time budget of one `Replica.apply` call. Without it, many clients each deleting a thousand
keys would together block the event loop for a second.
"""
SLOW_APPLY_SECONDS: Final = 0.1
"""Batches that take longer than this, stalling every local client, are counted in /metrics."""


_clock: Final = perf_counter


@mypyc_attr(allow_interpreted_subclasses=True)
class Replica(StateMachine):
    """A member's state as of its applied index.

    Installing a snapshot replaces `store`. While `installing` is set, no entry is applied and no
    read may start.

    Components that are built on top of the replica subscribe to it in their constructors:

    - `role_observers`: (is leader, term), when the role or the known leader changes.
    - `term_observers`: (term), when the first entries of a term have been applied.
    - `index_observers`: (index), when the applied index advances. That follows `is_applying`.
    - `read_observers`: (token, index), the responses to the driver's `read_index`.
    - `store_observers`: (store), when a snapshot has replaced the store.

    `_resumed` is the time at which an entry that needs more slices began to execute.

    The times in `apply_seconds` are too short for the loop's clock, which counts milliseconds.
    `_spent` is the time of the unfinished entry's slices so far.

    `leader` is the known leader, or NONE. `_lost_term` is the latest term whose leader's process is
    known to have exited.

    Except during an installation, the applier writes to `store`, and the database's applied index
    never exceeds `applied_index`.
    """

    def __init__(
        self,
        *,
        backend: Backend,
        applier: Applier,
        proposals: Proposals,
        compactor: Compactor,
        copy_state: Callable[[], SnapshotSource],
        hit: Callable[[str], None],
    ) -> None:
        self.backend = backend
        self.store = applier.store
        self.applier = applier
        self.proposals = proposals
        self.compactor = compactor
        self.role_observers: list[Callable[[bool, int], None]] = []
        self.term_observers: list[Callable[[int], None]] = []
        self.index_observers: list[Callable[[int], None]] = []
        self.read_observers: list[Callable[[int, int], None]] = []
        self.store_observers: list[Callable[[Store], None]] = []
        self.applied_index = backend.applied()[0]
        self.leader_changes = 0
        self.slow_applies = 0
        self.apply_seconds = Histogram(
            "etcd_server_apply_duration_seconds",
            "Time to execute a committed entry, by operation.",
            doubling(0.0001, 20),
            by_entry,
        )
        self._spent = 0.0
        self.installing = self.is_applying = False
        self._resumed: float | None = None
        self._copy_state = copy_state
        self._hit = hit
        self._loop = asyncio.get_running_loop()
        self._now = self._loop.time
        self.leader = NONE
        self._lost_term = 0
        self._applied_term = 0
        applier.compaction_observers.append(compactor.submit)
        self._resume_compaction()

    def _resume_compaction(self) -> None:
        """Resume a compaction that a crash or a snapshot interrupted."""
        pending = self.store.pending_compaction()
        if pending is not None:
            log.info("resuming compaction", extra={"rev": pending.revision})
            self.compactor.submit(pending)

    def decode(self, data: bytes) -> object:
        """Decode an entry's request, or reuse it if it was proposed here. Raises ValueError."""
        waiting = self.proposals.request(request_id_of(data))
        return decode(data)[1] if waiting is None else waiting

    def decode_change(self, context: bytes) -> object:
        """Decode the membership change in a configuration change. Raises ValueError."""
        return decode_change(context)

    def apply(self, entries: list[CommittedEntry]) -> int:
        """Apply entries in order and respond to waiting clients. Return how many completed.

        The call stops early if it runs out of time or reaches an entry that needs more slices. Raft
        then passes the first incomplete entry again, on its own, in the next loop iteration. The
        backend commits nothing of an entry until it completes.
        """
        started = self._now()
        # If an entry raises, `end_entries` is never called, so none of its rows reach the disk.
        self.backend.begin_entries()
        self.is_applying = True
        done = self._execute(entries, started)
        self.is_applying = False
        if done == len(entries):
            self.backend.end_entries(entries[-1].index, entries[-1].term)
        if done:
            self._applied(entries[done - 1])
        if self._now() - started > SLOW_APPLY_SECONDS:
            self.slow_applies += 1
        return done

    def _execute(self, entries: list[CommittedEntry], started: float) -> int:
        began, until, self._resumed = self._resumed or started, started + ITERATION_SECONDS, None
        proposals, now = self.proposals, self._now
        lineage = self.applier.lineage
        for done, entry in enumerate(entries):
            data = entry.data
            if opens_term := entry.term != lineage.term:
                lineage.begin_term(entry.index, entry.term, data)
            if not data:
                continue
            request_id = request_id_of(data)
            own = proposals.request(request_id)
            needs_result, before = own is not None, _clock()
            result = self.apply_entry(entry, own if needs_result else entry.request, needs_result)
            seconds, self._spent = self._spent + _clock() - before, 0.0
            if result is UNFINISHED:
                self._resumed, self._spent = began, seconds
                return done
            if not opens_term:  # A leader's first entry is a no-op; see `lineage.first_entry`.
                self.apply_seconds.of(type_of(data), isinstance(result, Exception)).observe(seconds)
            proposal = proposals.take(request_id) if needs_result else None
            if proposal is not None:
                if proposal.call is not None:
                    proposal.call.executing = began
                proposal.done(result)
            if (began := now()) >= until:
                return done + 1
        return len(entries)

    def apply_entry(self, entry: CommittedEntry, request: Any, needs_result: bool) -> object:
        """The simulation wraps this, to compare every result across members."""
        index, term, data = entry.index, entry.term, entry.data
        return self.applier.apply_normal(index, term, data, request, needs_result=needs_result)

    def _applied(self, last: CommittedEntry) -> None:
        """Advance the applied index to `last`, and notify the observers."""
        self.applied_index = self.applier.lineage.index = last.index
        if last.term != self._applied_term:
            self._applied_term = last.term
            if last.term > self._lost_term:
                self.proposals.fail_lost()
            for term_applied in self.term_observers:
                term_applied(last.term)
        for applied in self.index_observers:
            applied(last.index)

    def leader_gone(self, term: int) -> None:
        """The leader of `term` has exited. A proposal sent to it is lost, unless it precedes the
        next leader's first entry in the log.
        """
        self._lost_term = term
        self.proposals.leader_gone()

    def blocked(self, resume: Callable[[], None]) -> bool:
        return self.backend.blocked(resume)

    def durable_index(self) -> int:
        return self.backend.durable_index

    def role_changed(self, soft: SoftState, term: int) -> None:
        if soft.leader != self.leader:
            self.leader = soft.leader
            if soft.leader != NONE:
                self.leader_changes += 1
        log.info(
            "role changed",
            extra={"role": soft.role.name, "term": term, "leader": f"{soft.leader:x}"},
        )
        for role_changed in self.role_observers:
            role_changed(soft.role is Role.LEADER, term)

    def read_ready(self, token: int, index: int) -> None:
        for ready in self.read_observers:
            ready(token, index)

    def dropped(self, ids: Sequence[int], entries: Sequence[bytes]) -> None:
        """Hold proposals that Raft has dropped, so that `Consensus` retries them."""
        for request_id, data in zip(ids, entries, strict=True):
            self.proposals.hold(request_id, data)

    def snapshot_context(self, index: int) -> bytes:
        return self.applier.lineage.encode_context(index, self.applier.members.origin)

    async def open_snapshot(self) -> SnapshotSource:
        """A copy of the database as of its last commit, for Raft to send to a lagging peer."""
        return await self._loop.run_in_executor(None, self._copy_state)

    def expect_snapshot(self) -> None:
        if not self.backend.make_room():
            raise NoRoom("the database is being defragmented")

    async def install_snapshot(self, snapshot: Snapshot, path: str) -> None:
        """Replace the state with a received database. Raft applies no entries in the meantime."""
        self.installing = True
        self.compactor.reset()
        await wait_for_result(lambda done: self.backend.install(path, done))
        store = Store(self.backend, hit=self._hit)
        for _ in store.restore():
            await asyncio.sleep(0)
        replaced, self.store = self.store, store
        self.applier.restore(store)
        for store_replaced in self.store_observers:
            store_replaced(store)
        index, _ = self.backend.applied()
        assert index == snapshot.index, f"snapshot of index {snapshot.index} holds index {index}"
        self.applied_index = index
        self._resume_compaction()
        self.installing = False
        for applied in self.index_observers:
            applied(index)
        log.info("installed a snapshot", extra={"index": index, "rev": store.current_rev})
        run_in_slices(replaced.dismantle())

    def apply_conf_change(
        self, entry: CommittedEntry, configure: Callable[[bool], ConfState]
    ) -> None:
        """Change the membership together with Raft's configuration."""
        change = entry.request
        result: object
        self.backend.begin_entries()
        try:
            result = self.applier.apply_conf_change(change, configure)
        except ConfChangeRejected as error:
            result = errors.InvalidArgument(str(error))
        self.backend.end_entries(entry.index, entry.term)
        proposal = self.proposals.take(change.request_id)
        if proposal is not None:
            # Respond in the next loop iteration. Until then Raft does not know that this change is
            # applied, and would reject the client's next one.
            self._loop.call_soon(proposal.done, result)
        self._applied(entry)

    def check_invariants(self) -> None:
        self.proposals.check_invariants()
        if not self.installing:
            assert self.store is self.applier.store, "reads and writes use different stores"
            indexes = [self.backend.durable_index, self.backend.applied()[0], self.applied_index]
            assert indexes == sorted(indexes), f"durable, written and applied index: {indexes}"
