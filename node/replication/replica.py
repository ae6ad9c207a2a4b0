"""Replica: one member's copy of the replicated state. It is the state machine that raft drives
(`raft.driver.state_machine`): raft decides the order of the entries, and the replica executes them.

    committed entries ──► apply module ──► store, leases, users, members
                              └──► responses to the requests that wait here

If a member needs entries that the log no longer has, raft replaces the member's whole state by a
snapshot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.store import Store
from esker.node.api import errors
from esker.node.apply.applier import UNFINISHED, Applier
from esker.node.apply.members import decode_change
from esker.node.apply.requests import decode, request_id_of
from esker.node.replication.proposals import Proposals
from esker.node.runtime.callbacks import run_in_slices, wait_for_result
from esker.node.storage.compactor import Compactor
from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.types import NONE, ConfState, Role, Snapshot, SoftState
from esker.raft.driver.state_machine import CommittedEntry
from esker.raft.net.transport import SnapshotSource

log = logging.getLogger("esker.replica")

TURN_SECONDS = 0.02
"""How long `Replica.apply` may execute entries before it returns. Many clients may each delete a
thousand keys at the same time. Together these entries would stop the event loop for a second.
"""
SLOW_APPLY_SECONDS = 0.1
"""/metrics shows how many batches of entries took longer than this. All clients of this member
wait for such a batch.
"""


class Replica:
    """The state of one member, as far as it has applied the log.

    `store` is replaced when a snapshot is installed. `installing` is true during the installation.
    Then no entry is applied, and no read may begin.

    Other parts of the member have to react to changes of the replica. Their constructors append
    functions to these lists:

    - `role_observers`: (this member leads, term), when the role or the leader changes.
    - `leader_observers`: called without arguments, when there is a new leader.
    - `term_observers`: (term), when the first entries of a term are applied.
    - `index_observers`: (index), when all entries up to an index are applied.
    - `read_observers`: (token, index), the answers to the driver's `read_index`.
    - `store_observers`: (store), when a snapshot has replaced the store.

    `_lost_term` is the newest term whose leader's process has ended.

    Invariants, except during an installation: the applier writes to `store`, and the database names
    no entry that is not applied.
    """

    def __init__(
        self,
        *,
        backend: LmdbBackend,
        applier: Applier,
        proposals: Proposals,
        compactor: Compactor,
        copy_state: Callable[[LmdbBackend], SnapshotSource],
        hit: Callable[[str], None],
    ) -> None:
        self.backend = backend
        self.store = applier.store
        self.applier = applier
        self.proposals = proposals
        self.compactor = compactor
        self.role_observers: list[Callable[[bool, int], None]] = []
        self.leader_observers: list[Callable[[], None]] = []
        self.term_observers: list[Callable[[int], None]] = []
        self.index_observers: list[Callable[[int], None]] = []
        self.read_observers: list[Callable[[int, int], None]] = []
        self.store_observers: list[Callable[[Store], None]] = []
        self.applied_index = backend.applied()[0]
        self.leader_changes = 0
        self.slow_applies = 0
        self.installing = False
        self._copy_state = copy_state
        self._hit = hit
        self._loop = asyncio.get_running_loop()
        self._known_leader = NONE
        self._lost_term = 0
        self._applied_term = 0
        applier.compaction_observers.append(compactor.submit)
        self._resume_compaction()

    def _resume_compaction(self) -> None:
        """Continue a compaction that a crash or a snapshot has interrupted."""
        pending = self.store.pending_compaction()
        if pending is not None:
            log.info("going on with a compaction", extra={"rev": pending.revision})
            self.compactor.submit(pending)

    def decode(self, data: bytes) -> object:
        """Return the request that an entry contains. If this member has proposed it, the request
        is still in memory and need not be decoded. Raises ValueError if the bytes contain no
        request of this version.
        """
        waiting = self.proposals.request(request_id_of(data))
        return decode(data)[1] if waiting is None else waiting

    def decode_change(self, context: bytes) -> object:
        """Return the change of the membership that a configuration change contains. Raises
        ValueError as `decode` does.
        """
        return decode_change(context)

    def apply(self, entries: Sequence[CommittedEntry]) -> int:
        """Execute committed entries in order, and answer the clients that wait for them. Return how
        many entries are finished.

        If some entries are not finished, then this call has taken long enough, or the first of them
        is a long entry, and only a part of it is executed. Raft calls `apply` again with the first
        of them alone, in the next turn of the event loop. Until it is finished, the backend commits
        nothing of it.
        """
        started = self._loop.time()
        # If an error interrupts an entry, `end_entries` is not called, so none of its rows reaches
        # the disk.
        self.backend.begin_entries()
        done = self._execute(entries, started + TURN_SECONDS)
        if done == len(entries):
            self.backend.end_entries(entries[-1].index, entries[-1].term)
        if done:
            self._applied(entries[done - 1])
        if self._loop.time() - started > SLOW_APPLY_SECONDS:
            self.slow_applies += 1
        return done

    def _execute(self, entries: Sequence[CommittedEntry], until: float) -> int:
        proposals, execute, now = self.proposals, self.applier.apply_normal, self._loop.time
        for done, entry in enumerate(entries):
            data = entry.data
            if not data:
                continue  # The first entry of a new leader is empty.
            request_id = request_id_of(data)
            own = proposals.request(request_id)
            request, asked = own or entry.request, own is not None
            result = execute(entry.index, entry.term, data, request, asked=asked)
            if result is UNFINISHED:
                return done
            waiting = proposals.take(request_id) if asked else None
            if waiting is not None:
                waiting[1](result)
            if now() >= until:
                return done + 1
        return len(entries)

    def _applied(self, last: CommittedEntry) -> None:
        """Tell the observers that all entries up to `last` are executed."""
        self.applied_index = last.index
        if last.term != self._applied_term:
            self._applied_term = last.term
            if last.term > self._lost_term:
                self.proposals.fail_lost()
            for term_applied in self.term_observers:
                term_applied(last.term)
        for applied in self.index_observers:
            applied(last.index)

    def leader_gone(self, term: int) -> None:
        """Note the waiting proposals, because the process that led in `term` has ended. A
        proposal that was sent to this process is lost, unless it is in the log before the first
        entry of the next leader.
        """
        self._lost_term = term
        self.proposals.leader_gone()

    def blocked(self, resume: Callable[[], None]) -> bool:
        return self.backend.blocked(resume)

    def durable_index(self) -> int:
        return self.backend.durable_index

    def role_changed(self, soft: SoftState, term: int) -> None:
        """Tell the observers that there is another leader, or none, or that this member has
        another role.
        """
        if soft.leader != self._known_leader:
            self._known_leader = soft.leader
            if soft.leader != NONE:
                self.leader_changes += 1
                for leader_changed in self.leader_observers:
                    leader_changed()
        log.info(
            "role changed",
            extra={"role": soft.role.name, "term": term, "leader": f"{soft.leader:x}"},
        )
        for role_changed in self.role_observers:
            role_changed(soft.role == Role.LEADER, term)

    def read_ready(self, token: int, index: int) -> None:
        for ready in self.read_observers:
            ready(token, index)

    def dropped(self, ids: Sequence[int], entries: Sequence[bytes]) -> None:
        """Hold proposals that Raft has dropped, so that `Consensus` retries them."""
        for request_id, data in zip(ids, entries, strict=True):
            self.proposals.hold(request_id, data)

    async def open_snapshot(self) -> SnapshotSource:
        """Return a copy of the database as of its newest commit. Raft sends it to a peer that
        needs entries which the log no longer has.
        """
        return await self._loop.run_in_executor(None, self._copy_state, self.backend)

    async def install_snapshot(self, snapshot: Snapshot, path: str) -> None:
        """Replace the state by a received database. Raft applies no entry meanwhile."""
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
        """Change the membership, and raft's configuration with it."""
        change = entry.request
        result: object
        self.backend.begin_entries()
        try:
            result = self.applier.apply_conf_change(change, configure)
        except ConfChangeRejected as error:
            result = errors.InvalidArgument(str(error))
        self.backend.end_entries(entry.index, entry.term)
        waiting = self.proposals.take(change.request_id)
        if waiting is not None:
            # Answer the client in the next turn of the event loop. Until then raft does not know
            # that this change is applied, and would refuse the client's next change.
            self._loop.call_soon(waiting[1], result)
        self._applied(entry)

    def check_invariants(self) -> None:
        self.proposals.check_invariants()
        if not self.installing:
            assert self.store is self.applier.store, "reads and writes use different stores"
            indexes = [self.backend.durable_index, self.backend.applied()[0], self.applied_index]
            assert indexes == sorted(indexes), f"durable, written and applied index: {indexes}"
