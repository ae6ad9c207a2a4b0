"""The replicated log: all members of a cluster agree on the same entries in the same order.

The package does not depend on `mvcc` or `node`. It treats the data of an entry as opaque bytes.

`raft.core`, "the core", is the state machine of the protocol. Its inputs are messages and ticks of
a clock. Its output is a `Ready`: a list of work for the caller. The core has no clock, disk,
socket, thread or randomness of its own. The caller, `raft.driver.driver`, supplies them.

The duties of the caller for each Ready
---------------------------------------
`RawNode` is the interface of the core. It hands out each message and each entry only once. The
caller takes a Ready whenever `has_ready()` returns True. It may take the next Ready while the
entries of the previous Ready are still being written. But it must process them in their order:

1. Send `ready.messages` at once. A leader sends its appends while its own disk is still syncing
   (thesis 10.2.1). The other messages in this list do not depend on this member's disk:
   heartbeat responses, read index requests, forwarded proposals.
2. Write `ready.snapshot`, then `ready.entries` and `ready.hard_state` (term, vote, commit index) to
   the write-ahead log (WAL), in one batch. Sync the batch when `ready.must_sync` is set (entries, a
   snapshot, or a new term or vote). A new commit index alone needs no sync, but the next synced
   batch must contain it. Then a member that restarts with an entry on disk knows of every
   configuration change that was committed before that entry.
3. When that batch *and every earlier one* is durable, send `ready.messages_after_append` (votes,
   vote requests, append responses). Then call `raw_node.appended(ready.mark)`.
4. Apply `ready.committed` in order, now or later, and then call `raw_node.applied(index)`. These
   entries are durable here and on a quorum. They ascend without gaps, and each is handed out once.
   - Call `raw_node.apply_conf_change()` for a configuration change when it is applied, before any
     later entry, and only when the commit index in the WAL on disk includes this entry. The reason:
     a removed member stops when another member tells it of the removal. If that other member
     then crashed and forgot the commit, it would need the vote of the member that has stopped.
   - A Ready with a `snapshot` has no `committed` entries. Apply the snapshot before any later
     entry, and call `applied(snapshot.index)`. Then the configuration of the snapshot takes effect.
     Earlier entries that are not applied yet may be applied or skipped.
5. Answer each read in `ready.read_states` when its `index` is applied. `ready.soft_state` (leader
   and role) is only for information.

Differences from the thesis
---------------------------
- Pre-vote and check-quorum are always on.
- A configuration takes effect when its entry is applied, not when it is appended.
- The leader numbers its reads and sends the latest number in its heartbeats. The followers confirm
  this number, not each single request (`core/read_queue.py`).
- A leader that was removed, or made a learner (a member without a vote), goes on leading until a
  quorum of the others knows that its log is committed. Before that they could not elect a new
  leader.
- A member that refuses a vote tells the candidate which index it knows to be committed
  (`core/election.py`).
"""
