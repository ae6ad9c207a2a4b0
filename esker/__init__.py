"""esker: a Raft-replicated, multi-version key-value cluster that speaks etcd's v3 API.

    esker.raft      the replicated log
    esker.mvcc      the multi-version key-value store
    esker.node      a cluster member, built on both
    esker.ctl       eskerctl
    esker.analyzer  explains what fills a database (`eskerctl space`)
    esker.objects   decodes and compares values, such as Kubernetes objects
    esker.bbolt     reads and writes etcd's database files
    esker.testing   clusters for other projects' tests

In the source tree, `raft`, `mvcc` and `node` are top-level folders that this one symlinks to, so an
installed esker claims only one top-level package name.
"""
