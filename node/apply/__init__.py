"""The apply module: executes the committed entries of raft's log.

An entry is one request of a client or of a member. It is committed when a majority of the members
has stored it. Each member then applies it: it changes its own keys, leases, users, members and
alarms.

The result depends only on the log. So all members that have applied the same entries have the same
state. Nothing here may depend on a clock, on a random number, or on the size or the settings of one
member.

    entry ──► Applier ──► keys      (mvcc)                   a response,
                     ├──► leases    (lessor)            ──►  or an error
                     ├──► users     (auth_store)             (errors)
                     ├──► members   (members)
                     └──► alarms    (alarm, downgrade, cluster_quota)

All changes of an entry are written to one database, the backend, in one commit together with the
index of the entry. Some checks are made before a request is proposed. They may use the settings of
a member, and are in `node/replication/admission.py`.
"""
