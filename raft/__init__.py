"""Raft: the members of a cluster agree on one sequence of log entries.

The package depends on neither `mvcc` nor `node`, and treats entry data as opaque bytes.

`raft.core` is the protocol as a pure state machine. Messages and clock ticks go in, and a `Ready`,
a batch of work for the caller, comes out. The core has no clock, disk, sockets, threads or
randomness; `raft.driver` supplies them.

Handling a Ready
----------------
`RawNode` is the core's interface, and returns each message and entry exactly once. Take a Ready
whenever `has_ready()` is true. The next one may be taken while the previous one is still being
written, but Readies must be processed in order:

1. Send `ready.messages` immediately. A leader replicates in parallel with its own fsync (thesis
   §10.2.1). The other messages in this list (heartbeat responses, read index requests, forwarded
   proposals) do not depend on the local disk.
2. Write `ready.snapshot`, then `ready.entries` and `ready.hard_state` to the WAL in one batch, and
   fsync if `ready.must_sync` is set (entries, a snapshot, or a new term or vote). A new commit
   index alone needs no fsync, but the next synced batch must include it. That way, a member that
   restarts with an entry on disk knows of every configuration change committed before that entry.
3. Once that batch *and every earlier one* is durable, send `ready.messages_after_append` (votes,
   vote requests, append responses), then call `raw_node.appended(ready.mark)`.
4. Apply `ready.committed` in order, now or later, then call `raw_node.applied(index)`. These
   entries are contiguous, and durable both locally and on a quorum.
   - For a configuration change, call `raw_node.apply_conf_change()` before applying any later
     entry, and only once the commit index on disk covers the change. A removed member shuts down
     when a peer tells it about the removal. If that peer then crashed and forgot the commit, it
     would need the vote of a member that is gone for good.
   - A Ready with a `snapshot` has no `committed` entries. Install the snapshot before applying any
     later entry, then call `applied(snapshot.index)`, which activates its configuration. Earlier
     entries that are still unapplied may be applied or skipped.
5. Serve each read in `ready.read_states` once its `index` is applied. `ready.soft_state` (leader
   and role) is informational.

Differences from the thesis
---------------------------
- Pre-vote and check-quorum are always on.
- A configuration takes effect when its entry is applied, not when it is appended. Members are
  added and removed one at a time; there is no joint consensus.
- The leader numbers its reads and puts the latest number in its heartbeats. Followers acknowledge
  that number rather than individual requests (`core/read_queue.py`).
- A leader that is removed or demoted keeps leading until a quorum of the others knows that its log
  is committed. Until then they might be unable to elect a successor.
- A vote rejection carries the sender's commit index (`core/election.py`).
"""
