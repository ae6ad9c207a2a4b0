"""A member's multi-version key-value store. It does not depend on `raft` or `node`.

Terms and rules shared by the whole package:

- Every write transaction that changes something gets the next **revision**, `main`. An empty store
  is at revision 1, so the first write gets 2. The changes within a transaction are numbered `sub` =
  0, 1, ... A transaction that changes nothing gets no revision.
- Values are never overwritten. Each change appends a row to the KEY table, keyed by its revision
  and holding the user's key, the value and some metadata. These rows, in revision order, are the
  **history**, which watchers replay and members compare.
- The **index** lists each key's revisions. It lives only in memory and is rebuilt at startup. A
  **generation** runs from the put that creates a key to the delete that ends it, which is recorded
  as a **tombstone**. `version` counts the generation's puts; `create_revision` is the first of them
  and `mod_revision` the latest.
- A read at revision r sees, for each key, the highest revision with main <= r. If that is a
  tombstone, the key does not exist at r.
- A **compaction** at R removes every revision that no read at or above R needs. Of a key's
  revisions at or below R it keeps only the latest, and only if the key exists at R. A tombstone
  exactly at R is also kept, because a watch may start at R. So the latest version of a live key
  always survives, and a deleted key disappears.
- Once a compaction is accepted, reads below its revision, `compact_rev`, are rejected. The rows are
  deleted later, in steps. `compact_rev` and the current revision survive a crash between steps.

Outside `mvcc/lmdb`, the package uses no clock, tasks or threads. Long operations (restore, large
ranges, compaction, hashing) run in steps driven by the caller, and writes may happen in between.
"""
