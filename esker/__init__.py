"""esker: a Raft-replicated, multi-version key-value cluster that speaks etcd's v3 API.

    esker.client    the client for esker and etcd, which `esker.connect` returns
    esker.process   members as child processes: `esker.serve` and `esker local`
    esker.django    a backend for Django's Tasks framework
    esker.testing   clusters for other projects' tests
    esker.protocol  the messages, RPCs and errors that clients and members share
    esker.raft      the replicated log
    esker.mvcc      the multi-version key-value store
    esker.node      a cluster member, built on both
    esker.ctl       eskerctl
    esker.backup, esker.undo, esker.doctor, esker.snapshots    the libraries below it
    esker.analyzer  explains what fills a database (`eskerctl space`)
    esker.objects   decodes and compares values, such as Kubernetes objects
    esker.bbolt     reads and writes etcd's database files

In the source tree, `raft`, `mvcc` and `node` are top-level folders that this one symlinks to, so an
installed esker claims only one top-level package name.
"""

from importlib import import_module
from typing import TYPE_CHECKING

import esker.started as _started  # noqa: F401 - it notes the time

__all__ = ["connect", "connect_blocking"]

if TYPE_CHECKING:
    from esker.client import connect, connect_blocking
    from esker.process.embedded import ServeError as ServeError
    from esker.process.embedded import serve as serve
else:

    def __getattr__(name: str) -> object:
        """Import the client on first use, so that a member does not load it."""
        if name == "client":
            return import_module("esker.client")
        if name in __all__:
            return getattr(import_module("esker.client"), name)
        if name in ("serve", "ServeError"):  # Not in `__all__`, because esker-client lacks them.
            return getattr(import_module("esker.process.embedded"), name)
        raise AttributeError(f"module 'esker' has no attribute {name!r}")
