"""Apply: the deterministic state machine that executes Raft's committed entries.

    entry ──► Applier ──► keys      (mvcc)                   a response
                     ├──► leases    (lessor)            ──►  or an error
                     ├──► users     (auth_store)
                     ├──► members   (members)
                     └──► alarms    (alarm, downgrade, cluster_quota, prefix_quotas)

Members that have applied the same entries must have the same state, so nothing here may depend on a
clock, on randomness, or on one member's settings or file size. Checks that do depend on those run
before a request is proposed (`node/replication/admission.py`).

All of an entry's changes go to the backend in one commit, together with the entry's index.
"""
