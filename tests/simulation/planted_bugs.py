"""The planted bugs. Each replaces a line or two of the real code while a test runs.

A change names a function, a snippet that occurs exactly once in its source, and the replacement. If
the snippet no longer matches, a test fails and the bug has to be adapted.
"""

from __future__ import annotations

from typing import NamedTuple


class Change(NamedTuple):
    """A mutation of one function, named as `module:qualified.name`."""

    function: str
    right: str
    wrong: str


class Bug(NamedTuple):
    """A planted bug.

    `like` points to a similar bug reported in another system. `needs` names a field of
    `swarm.Options` that a run needs in order to expose the bug, or is "repairs", "operator" or
    "recipes" for the runs of that kind.
    """

    name: str
    what: str
    changes: tuple[Change, ...]
    like: str = ""
    needs: str = ""


def bug(name: str, what: str, *changes: tuple[str, str, str], like: str = "") -> Bug:
    return Bug(name, what, tuple(Change(*change) for change in changes), like)


RAFT = (
    bug(
        "vote-forgotten",
        "a vote is never written to the log",
        (
            "raft.driver.ready_handler:ReadyHandler._write",
            "job = WalJob(ready.hard_state, ",
            "job = WalJob((now := ready.hard_state) and type(now)(now.term, 0, now.commit), ",
        ),
    ),
    bug(
        "vote-before-disk",
        "a vote is sent before it is on disk",
        (
            "raft.core.raft:Raft.send",
            "if message.type in AFTER_APPEND:",
            "if message.type in AFTER_APPEND and message.type != MessageType.VOTE_RESPONSE:",
        ),
    ),
    bug(
        "term-not-written",
        "the log is not written when only the term or the vote has changed",
        (
            "raft.core.raw_node:RawNode.ready",
            "or raft.term != before.term\n        or raft.vote != before.vote",
            "or False",
        ),
    ),
    bug(
        "two-votes",
        "a member votes twice in the same term",
        (
            "raft.core.election:on_vote_request",
            "or (raft.vote == NONE and raft.leader == NONE)",
            "or raft.leader == NONE",
        ),
    ),
    bug(
        "vote-for-shorter-log",
        "a member votes for a candidate whose log lacks entries",
        (
            "raft.core.election:on_vote_request",
            "if may_grant and up_to_date and",
            "if may_grant and",
        ),
    ),
    bug(
        "old-term-by-counting",
        "a leader commits an entry of an older term by counting copies (figure 8 of the raft "
        "paper)",
        (
            "raft.core.log:RaftLog.maybe_commit",
            "if index <= self.committed or self.term(index) != term:",
            "if index <= self.committed:",
        ),
    ),
    bug(
        "acknowledged-before-sync",
        "a follower acknowledges entries before they are on its disk",
        (
            "raft.core.raft:Raft.send",
            "if message.type in AFTER_APPEND:",
            "if message.type in AFTER_APPEND and message.type != MessageType.APPEND_RESPONSE:",
        ),
    ),
    bug(
        "log-not-synced",
        "the log is written but never synced",
        (
            "raft.driver.ready_handler:ReadyHandler._write",
            "sync=ready.must_sync",
            "sync=False",
        ),
    ),
    bug(
        "leader-counts-itself",
        "a leader counts itself before its own disk holds the entry",
        (
            "raft.core.leader:propose_data",
            "raft.append_due = True",
            "raft.append_due = True\n"
            "    raft.tracker.progress[raft.id].maybe_update(raft.log.last_index())",
        ),
    ),
    bug(
        "old-append-truncates",
        "an append message that arrives late removes entries of a later one",
        (
            "raft.core.log:RaftLog.maybe_append",
            "known = self._count_known(entries)",
            "known = max(0, self.committed - previous)",
        ),
    ),
    bug(
        "previous-term-unchecked",
        "a follower accepts an append without comparing the term of the previous entry",
        (
            "raft.core.log:RaftLog.maybe_append",
            "if not self.match_term(previous, previous_term):",
            "if previous > self.last_index():",
        ),
    ),
    bug(
        "follower-commits-too-much",
        "a follower treats all entries that it received as committed",
        (
            "raft.core.log:RaftLog.maybe_append",
            "self.commit_to(min(commit, last_new))",
            "self.commit_to(last_new)",
        ),
    ),
    bug(
        "learner-in-quorum",
        "learners count in the quorum that commits",
        (
            "raft.core.tracker:Tracker.committed",
            "for voter in self.conf.voters",
            "for voter in members_of(self.conf)",
        ),
    ),
    bug(
        "change-on-append",
        "a leader uses a new configuration as soon as it is appended",
        (
            "raft.core.leader:propose_entries",
            "raft.pending_conf_index = index",
            "raft.pending_conf_index = index\n"
            "                from esker.raft.core import step\n"
            "                step.apply_conf_change(raft, decode_conf_change(data))",
        ),
    ),
    bug(
        "forwarded-twice",
        "a follower forwards each proposal twice",
        (
            "raft.core.follower:forward_proposal",
            "raft.send(Message(type=MessageType.PROPOSE, to=raft.leader, entries=entries))",
            "for _ in range(2):\n"
            "        raft.send(Message(type=MessageType.PROPOSE, to=raft.leader, entries=entries))",
        ),
    ),
    bug(
        "log-cut-too-early",
        "the log is cut at the applied index, although the database on disk is behind it",
        (
            "raft.driver.driver:RaftDriver._tick",
            "self._checkpoints.shorten(self._machine.durable_index())",
            "self._checkpoints.shorten(self._applying.applied)",
        ),
    ),
    bug(
        "torn-tail-kept",
        "the checksums at the end of the log are not verified",
        (
            "raft.wal.format:_read_record",
            "if crc != stored or tail != _TAILS[len(tail) - 1]:",
            "if False:",
        ),
    ),
)

READS = (
    bug(
        "read-without-quorum",
        "a leader serves linearizable reads without confirming that it still leads",
        (
            "raft.core.read_index:read_index",
            "elif raft.tracker.is_only_voter(raft.id):",
            "elif True:",
        ),
    ),
    bug(
        "read-confirmed-by-any-term",
        "a follower's read confirms a leader whatever term the follower is in",
        ("raft.core.read_index:on_leader", "message.log_term == raft.term and ", ""),
    ),
    bug(
        "read-before-first-commit",
        "a new leader uses its commit index for reads before it has committed in its term",
        (
            "raft.core.read_index:read_index",
            "if not raft.committed_in_term():",
            "if False:",
        ),
        like="etcd PR 14258",
    ),
    bug(
        "read-token-ignored",
        "a response to an earlier round of reads confirms the current round",
        (
            "node.replication.read_index:LinearizableReads.ready",
            "if current is None or token not in current.tokens:",
            "if current is None:",
        ),
    ),
    bug(
        "read-before-apply",
        "a read does not wait until this member has applied its index",
        (
            "node.replication.read_index:LinearizableReads.ready",
            "if index <= self._applied():",
            "if True:",
        ),
    ),
    bug(
        "newcomers-join-round",
        "a read that arrives during a round is confirmed by that round",
        (
            "node.replication.read_index:LinearizableReads.ready",
            "current.index = index",
            "current.index = index\n"
            "    current.readers += self._gathering\n    self._gathering = []",
        ),
    ),
)

APPLY = (
    bug(
        "applied-twice",
        "the applied index reaches the database later than the effects of the entry",
        (
            "node.replication.replica:Replica.apply",
            "self.backend.end_entries(entries[-1].index",
            "self._loop.call_later(0.02, self.backend.end_entries, entries[-1].index",
        ),
        ("mvcc.overlay:Overlay.begin_entries", "self._in_entry = True", "pass"),
    ),
    bug(
        "applied-index-ahead",
        "the applied index in the database is one too high",
        (
            "node.replication.replica:Replica.apply",
            "self.backend.end_entries(entries[-1].index",
            "self.backend.end_entries(entries[-1].index + 1",
        ),
    ),
    bug(
        "request-ids-reused",
        "request ids start at the same number in every process",
        (
            "node.replication.proposals:Proposals.__init__",
            "COUNTER_BITS | first_id",
            "COUNTER_BITS",
        ),
    ),
    bug(
        "prev-kv-after-write",
        "a put reads prev_kv after its write",
        (
            "node.apply.txn:execute_put",
            "return prev_kv",
            "return writing.get(key) if request.prev_kv else None",
        ),
    ),
    bug(
        "compares-see-the-past",
        "the compares of a txn miss the last write before it",
        (
            "node.apply.txn:txn_steps",
            "plan_steps(store.view()",
            "plan_steps(ReadTxn(store, max(store.compact_rev, store.current_rev - 1))",
        ),
    ),
    bug(
        "ignore-lease-detaches",
        "a put with ignore_lease removes the key's lease",
        (
            "node.apply.txn:execute_put",
            "lease = store.lease_of(key)",
            "lease = 0",
        ),
    ),
    bug(
        "snapshot-half-taken",
        "a snapshot replaces the keys, but not the leases, alarms and members",
        (
            "node.replication.replica:Replica.install_snapshot",
            "self.applier.restore(store)",
            "self.applier.store = store",
        ),
    ),
    bug(
        "snapshot-without-index",
        "a snapshot replaces the rows, but not the index of keys",
        (
            "node.replication.replica:Replica.install_snapshot",
            "for _ in store.restore():",
            "for _ in ():",
        ),
    ),
    bug(
        "snapshot-old-index",
        "a snapshot is installed under the previous applied index",
        (
            "raft.driver.applying:Applying.installed",
            "self.applied = snapshot.index",
            "pass",
        ),
        like="etcd PR 13933",
    ),
    bug(
        "promotion-not-stored",
        "the promotion of a learner is not stored",
        (
            "node.apply.members:Members.apply",
            "self._write(msgspec.structs.replace(current, isLearner=False))",
            "self._members[member.ID] = msgspec.structs.replace(current, isLearner=False)",
        ),
    ),
    bug(
        "configuration-not-stored",
        "raft's configuration is not stored with the members",
        (
            "node.apply.members:Members.put_conf_state",
            "self._backend.put(META, CONF_STATE, msgspec.msgpack.encode(conf_state))",
            "self._backend.get(META, CONF_STATE) or self._backend.put(\n"
            "        META, CONF_STATE, msgspec.msgpack.encode(conf_state)\n"
            "    )",
        ),
    ),
)

HISTORY = (
    bug(
        "scheduled-mark-missing",
        "a compaction is not recorded before it starts",
        (
            "mvcc.store:Store.compact",
            "self.backend.put(META, SCHEDULED_COMPACTED_REV, encode_int(revision))",
            "pass",
        ),
    ),
    bug(
        "compaction-not-resumed",
        "a compaction that a crash interrupted is not resumed",
        (
            "node.replication.replica:Replica._resume_compaction",
            "if pending is not None:",
            "if False:",
        ),
    ),
    bug(
        "keep-one-less",
        "a compaction also deletes the state at its own revision",
        (
            "mvcc.key_index:KeyIndex.compact",
            "count -= 1",
            "pass",
        ),
    ),
    bug(
        "tombstone-dropped",
        "a compaction deletes the tombstone at its own revision",
        (
            "mvcc.key_index:KeyIndex.vanishes",
            "self.main < revision",
            "self.main <= revision",
        ),
        (
            "mvcc.key_index:KeyIndex.compact",
            "if live or main == revision:",
            "if live:",
        ),
        like="etcd issue 18089",
    ),
    bug(
        "reads-below-compaction",
        "a read below the compacted revision is not rejected",
        (
            "mvcc.txn:ReadTxn.check_revision",
            "if revision < self._store.compact_rev:",
            "if revision < self._store.compact_rev - 3:",
        ),
    ),
)

WATCHES = (
    bug(
        "victim-gap",
        "a watcher with a full queue is treated as if it had received the events",
        (
            "mvcc.watch.watchable_store:WatchableStore._deliver",
            "self._place(watcher, reached)",
            "self._place(watcher, reached + 1)",
        ),
        like="etcd issue 17529",
    ),
    bug(
        "slow-watcher-skipped",
        "a watcher whose queue fills up while it reads history loses that slice",
        (
            "mvcc.watch.watchable_store:WatchableStore._replay",
            "self._place(watcher, reached)",
            "self._place(watcher, batch.end)",
        ),
    ),
    bug(
        "event-twice",
        "a watch starts one revision too early when it reads history",
        (
            "mvcc.watch.watchable_store:WatchableStore.begin",
            "options.start_rev or",
            "max(0, options.start_rev - 1) or",
        ),
    ),
    bug(
        "slice-overlaps",
        "the next slice of history starts with the last revision of the previous one",
        (
            "mvcc.watch.watchable_store:WatchableStore._replay",
            "self._place(watcher, reached)",
            "self._place(watcher, max(watcher.min_rev + 1, reached - (reached == batch.end)))",
        ),
    ),
    bug(
        "progress-too-early",
        "a watcher gets a progress notice before earlier events",
        (
            "mvcc.watch.watchable_store:WatchableStore.respond_to_progress",
            "if queue.progress_due and self.up_to_date and not queue.lagging and not queue.full:",
            "if queue.progress_due:",
        ),
        (
            "mvcc.watch.watch_stream:WatchStream.notify_progress",
            "if watcher.progress_notify and watcher.state is State.SYNCED and not self.full:",
            "if watcher.progress_notify:",
        ),
        like="etcd PR 15695",
    ),
    bug(
        "progress-goes-back",
        "a member that is behind a watcher reports its own revision as progress",
        (
            "mvcc.watch.watcher:Watcher.is_ahead_of",
            "return revision < self.start_rev or revision < self.min_rev - 1",
            "return False",
        ),
    ),
    bug(
        "watch-starts-late",
        "a watch from the newest revision on misses that revision",
        (
            "mvcc.watch.watchable_store:WatchableStore.begin",
            "options.start_rev or self.store.current_rev + 1",
            "(options.start_rev or self.store.current_rev + 1)"
            " + (options.start_rev == self.store.current_rev)",
        ),
    ),
    bug(
        "snapshot-forgets-watchers",
        "watchers do not receive the events that a snapshot contained",
        (
            "mvcc.watch.watchable_store:WatchableStore.attach",
            "if older or not self.watched:",
            "self._synced_rev = store.current_rev\n    if older or not self.watched:",
        ),
    ),
)

LEASES = (
    bug(
        "lease-forgotten",
        "a new leader only ends leases that were granted in its own term",
        (
            "node.apply.lease_expiry:LeaseExpiry.promote",
            "list(leases)",
            "[]",
        ),
    ),
    bug(
        "lease-ends-early",
        "a new leader does not give leases their full time again",
        (
            "node.apply.lease_expiry:LeaseExpiry.promote",
            "expiry = begun + (lease.remaining_ttl or lease.TTL) * SECOND",
            "expiry = now",
        ),
    ),
    bug(
        "renewal-not-counted",
        "a renewal succeeds, but the lease still ends at its old time",
        (
            "node.apply.lease_expiry:LeaseExpiry.renew",
            "clock.expiry = clock.due = now + clock.ttl * SECOND",
            "pass",
        ),
    ),
    bug(
        "lease-row-stays",
        "the row of a revoked lease stays in the database",
        (
            "node.apply.lessor:Lessor.revoke",
            "self._backend.delete(LEASE, id_key(number))",
            "pass",
        ),
    ),
    bug(
        "lease-ended-by-deposed",
        "a former leader goes on ending leases, and members apply that without checking its term",
        (
            "node.lease.expiry:LeaseClock._revoke_expired",
            "self._consensus.linearizable(proved)",
            "proved(None)",
        ),
        (
            "node.lease.expiry:LeaseClock.role_changed",
            "if self.term and not (leads and term == self.term):",
            "if False:",
        ),
        (
            "node.apply.applier:Applier._check_term",
            "if term != self._entry.term:",
            "if False:",
        ),
    ),
    bug(
        "renewed-by-deposed",
        "a leader that was paused renews leases without confirming that it still leads",
        (
            "node.lease.expiry:LeaseClock.renew_now",
            "ttl = None if self._doubtful else self.expiry.renew(number, now)",
            "ttl = self.expiry.renew(number, now)",
        ),
    ),
)

BUGS: dict[str, Bug] = {
    bug.name: bug for bug in (*RAFT, *READS, *APPLY, *HISTORY, *WATCHES, *LEASES)
}
