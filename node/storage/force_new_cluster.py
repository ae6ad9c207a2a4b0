"""--force-new-cluster: turns a member into a cluster with a single member, after most members of
its cluster are lost. Without a majority the old cluster can no longer commit anything.

Keys, history, leases, alarms and users are kept, and so are the ids of the cluster and of this
member. The other members are treated as removed from now on: their ids are never used again, and if
they still run, this member refuses their messages.

The whole log is kept, also the entries that may not have been committed. The lost members can no
longer say which entries were committed, and a client may have received an answer for any of them.
Only the changes of the membership that were not applied yet are replaced by empty entries, because
they could add members again.

If an operator does this with two members of one cluster, there are two clusters with the same ids.
The program cannot prevent that.
"""

from __future__ import annotations

import logging

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.apply.members import Members
from esker.raft.core.types import Entry, EntryType
from esker.raft.wal.replay import WalState
from esker.raft.wal.wal import Wal

log = logging.getLogger("esker.bootstrap")


def force_new_cluster(
    wal: Wal, state: WalState, backend: LmdbBackend, members: Members, own: int
) -> WalState:
    """Make this member the only member of its cluster. Return the new state of the log.

    The changed log is durable on return. The changed database is durable after the backend was
    closed. After a crash before that, the member still belongs to the old cluster, and must be
    started with the flag again.
    """
    state = _strike_out_changes(wal, state, backend.applied()[0])
    others = [member.ID for member in members.list() if own != member.ID]
    members.keep_only(own)
    backend.end_entries(*backend.applied())
    log.warning(
        "this member goes on alone",
        extra={"member": f"{own:x}", "removed": ",".join(f"{number:x}" for number in others)},
    )
    return state


def _strike_out_changes(wal: Wal, state: WalState, applied: int) -> WalState:
    """Replace the changes of the membership after the index `applied` by empty entries."""
    struck = [
        Entry(entry.term, entry.index, EntryType.NORMAL, b"")
        if entry.type == EntryType.CONF_CHANGE and entry.index > applied
        else entry
        for entry in state.entries
    ]
    changed = [at for at, entry in enumerate(state.entries) if entry.type != struck[at].type]
    if changed:
        wal.append(None, struck[changed[0] :], None, sync=True)
    return state._replace(entries=struck)
