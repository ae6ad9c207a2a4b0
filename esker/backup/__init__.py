"""Continuous backup and point-in-time restore, through the public API of esker or etcd.

A backup consists of generations. A generation is an unbroken chain of one cluster's change files,
with snapshots from which the chain can be replayed.

    changes     (10,14] (14,19] (19,19] (19,31] (31,40] ...      one per second, from a watch
    snapshots      12                      27                    one per hour

Files are immutable, appear atomically, and have their revisions, time and checksum in their names.
There is no index and no lock. A revision has the same changes whoever records it, so the files of
two processes may overlap. A process that cannot prove that the cluster continues a generation
starts a new one.

Generations that follow from one another form an epoch. A new epoch begins when the cluster has gone
backwards or was replaced. Only a person can know which epoch has the right data, so retention never
deletes another epoch, and a restore never chooses among them. Within an epoch, retention keeps the
last state before every gap, since nobody saw what happened in it. Users choose by generation, so
messages and the manual do not speak of epochs.

    destination   where files are stored: a directory or S3
    files         their names and contents
    shipper       watches the cluster and writes change files
    keeper        takes snapshots, notices lost files, and deletes what has expired
    continuity    whether a cluster follows from a generation that has ended
    live_keys     sorts more keys than fit in memory
    catalog       what can be restored, judging by the names
    rebuild       turns a snapshot and changes into a new snapshot
    verification  restores and compares
    replay        appends changes to a member that was restored earlier
    moments       points in time as users write them
    times         translates those into revisions
"""
