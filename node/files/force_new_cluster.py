"""--force-new-cluster: turns a surviving member into a one-member cluster after quorum is lost.

Keys, history, leases, alarms and users are kept, as are the cluster and member IDs. The other
members count as removed: their IDs are never reused, and their messages are rejected.

Every entry takes effect, including those that may be uncommitted. The lost members can no longer
tell us which were committed, and any of them may have been acknowledged to a client. Only unapplied
membership changes are replaced with empty entries, because they could add members back. So are
unapplied publications, or the new cluster would take its origin from an entry of the old one.

Running this on two members of one cluster creates two clusters with the same IDs. One of them stops
when they meet (`node.membership.decision`).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.lineage import Lineage
from esker.node.apply.members import Members
from esker.node.apply.requests import is_of_type
from esker.raft.core.types import Entry, EntryType, Snapshot
from esker.raft.wal.replay import WalState
from esker.raft.wal.wal import Wal

log = logging.getLogger("esker.bootstrap")


def force_new_cluster(
    wal: Wal,
    state: WalState,
    backend: LmdbBackend,
    members: Members,
    *,
    own: int,
    urls: Sequence[str],
    requests: Sequence[str],
) -> WalState:
    """Make this member, at `urls`, the only one in its cluster, and return the new WAL state.
    For `requests`, see `Members.recoveries`; a force by hand has none.

    The WAL is durable on return, and the database once the backend is closed. After a crash in
    between, the member still belongs to the old cluster and must be started with the flag again.
    """
    state = _drop_member_changes(wal, state, backend.applied()[0], members.origin)
    state = _drop_origin(wal, state, backend, members)
    others = [member.ID for member in members.list() if own != member.ID]
    members.keep_only(own, urls)
    if requests:
        members.put_recoveries(requests)
    backend.end_entries(*backend.applied())
    log.warning(
        "forced a new one-member cluster",
        extra={"member": f"{own:x}", "removed": ",".join(f"{number:x}" for number in others)},
    )
    return state


def _drop_member_changes(wal: Wal, state: WalState, applied: int, origin: int) -> WalState:
    """Replace the membership changes and publications after index `applied` with empty entries.

    A database without an `origin` keeps the publications, which alone identify its cluster.
    """

    def is_dropped(entry: Entry) -> bool:
        if entry.index <= applied:
            return False
        if entry.type == EntryType.CONF_CHANGE:
            return True
        return origin != 0 and is_of_type(entry.data, MemberAttributesRequest)

    entries = [
        Entry(entry.term, entry.index, EntryType.NORMAL, b"") if is_dropped(entry) else entry
        for entry in state.entries
    ]
    changed = [at for at, entry in enumerate(state.entries) if entry is not entries[at]]
    if changed:
        wal.append(None, entries[changed[0] :], None, sync=True)
    return state._replace(entries=entries)


def _drop_origin(wal: Wal, state: WalState, backend: LmdbBackend, members: Members) -> WalState:
    """Write a snapshot marker without an origin at the last applied entry.

    The WAL then no longer passes for the old cluster's, and takes its origin from the next
    publication, as the database does (`node.membership.publish.origin_in`).
    """
    index, term = backend.applied()
    lineage = Lineage(backend)
    lineage.restore()
    marker = Snapshot(index, term, members.conf_state, lineage.encode_context(index, origin=0))
    hard_state = state.hard_state._replace(commit=max(state.hard_state.commit, index))
    wal.append(hard_state, [], marker, sync=True)
    entries = [entry for entry in state.entries if entry.index > index]
    return state._replace(hard_state=hard_state, snapshot=marker, entries=entries)
