"""Decides who a member is, from its flags, its data directory and what its peers say.

`decide` is pure. A starting member calls it until it says to open, found, join or exit
(`node.member.lifecycle`), and a running member calls it again whenever it hears from a process that
is not connected to it (`lookout.py`). docs/self-repair.md has the same rules as a table.

A member's *seat* is the entry with its peer URL in some cluster's member list.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple, TypeGuard

from esker.node.api.messages import Member
from esker.node.apply.lineage import conflict
from esker.node.files.etcd_files.directory import EtcdProgress
from esker.node.membership.facts import (
    Cluster,
    Condition,
    Directory,
    Flags,
    Heard,
    Urls,
    are_different_tokens,
    clusters_in,
)
from esker.node.membership.kinship import are_related, has_recovered, supersedes, takes_precedence
from esker.node.membership.peers import Description
from esker.node.membership.spec import Recovery
from esker.raft.core.types import Position

LISTEN_SECONDS = 1.2
"""Members contact a disconnected peer every 0.5 s, so they get two chances within this time."""
ELECTION_SECONDS = 4.0
"""Within this time, members notice that their leader is gone, and elect one if they can."""
JOIN_SECONDS = 10.0
"""How long a member that was never part of a cluster looks for one that has added it."""


class Action(Enum):
    OPEN = auto()
    """Use the data directory as it is."""
    FOUND = auto()
    """Write the initial state that the flags describe."""
    JOIN = auto()
    """Move any files aside, and take the seat with an empty log."""
    REPLACE = auto()
    """Wait, and offer the cluster a new ID for the seat."""
    ADOPT = auto()
    """Convert etcd's files or, given a cluster to join, replace them with an empty log."""
    FORCE = auto()
    """Open the data directory as a cluster of its own, as --force-new-cluster does."""
    RESTORE = auto()
    """Move any files aside, and restore a snapshot as a cluster of its own."""
    WAIT = auto()
    EXIT = auto()


class Reason(Enum):
    """The rows of the table in docs/self-repair.md. `advice.py` has their messages."""

    BEHIND = "behind"
    CLAIMED = "claimed"
    CONFLICT = "conflict"
    CUT_OFF = "cut-off"
    DIVERGED = "diverged"
    DROPPED = "dropped"
    DUPLICATE = "duplicate"
    EMPTIED = "emptied"
    ETCD_ADOPTED = "etcd-adopted"
    ETCD_BEHIND = "etcd-behind"
    ETCD_CLAIMED = "etcd-claimed"
    ETCD_CONFLICT = "etcd-conflict"
    ETCD_NEWEST = "etcd-newest"
    ETCD_NO_FORCE = "etcd-no-force"
    ETCD_NO_VOTE = "etcd-no-vote"
    ETCD_PEERS = "etcd-peers"
    ETCD_TWIN = "etcd-twin"
    ETCD_UNREACHABLE = "etcd-unreachable"
    FENCED = "fenced"
    FOREIGN = "foreign"
    INTACT = "intact"
    LISTENING = "listening"
    MISSING_PEERS = "missing-peers"
    MISSING_VOTERS = "missing-voters"
    NEW = "new"
    NO_CLUSTER = "no-cluster"
    NO_PEERS = "no-peers"
    NO_REPAIR = "no-repair"
    NO_RESPONSE = "no-response"
    NO_SEAT = "no-seat"
    NO_SURVIVOR = "no-survivor"
    NOT_A_FOUNDER = "not-a-founder"
    NOT_A_MEMBER = "not-a-member"
    NOT_ADDED = "not-added"
    NOT_STOPPED = "not-stopped"
    OLD_SURVIVOR = "old-survivor"
    ONLY_RECORD = "only-record"
    OUTGROWN = "outgrown"
    QUORUM_EXISTS = "quorum-exists"
    RECOVERED = "recovered"
    RECOVERING = "recovering"
    REMOVED = "removed"
    REMOVED_BY_OTHER = "removed-by-other"
    REPLACED = "replaced"
    REQUESTED = "requested"
    RESTORED_AGAIN = "restored-again"
    RESTORING = "restoring"
    RIVAL = "rival"
    SEAT_UNUSED = "seat-unused"
    SEAT_USED = "seat-used"
    SIBLING = "sibling"
    SUPERSEDED = "superseded"
    TAKEN = "taken"
    TWIN = "twin"
    TWO_HISTORIES = "two-histories"
    UNIDENTIFIED = "unidentified"
    UNKNOWN_PEER = "unknown-peer"
    UNRECORDED = "unrecorded"
    WITHDRAWN = "withdrawn"
    WRONG_SURVIVOR = "wrong-survivor"


class Decision(NamedTuple):
    """What to do and why, with the cluster, the seat and the peers (by name) that it is about.

    `floor` bounds what an earlier process may have promised with the seat's ID, or names a
    committed entry that the files lack. `recovery` is a request of the cluster spec that has yet to
    be carried out.
    """

    action: Action
    reason: Reason
    cluster: Cluster | None = None
    seat: Member | None = None
    peers: Mapping[str, Urls] = {}
    floor: Position = Position()
    recovery: Recovery | None = None

    @property
    def is_waiting_for_home(self) -> bool:
        """Whether the member has found its own cluster, but cannot take its seat yet."""
        return self.action is Action.REPLACE or self.reason is Reason.MISSING_VOTERS

    @property
    def gives_way(self) -> bool:
        """Whether the member's cluster must stop for another one, and stay down."""
        return self.reason in (Reason.TWIN, Reason.ETCD_TWIN, Reason.SIBLING, Reason.SUPERSEDED)


_OPEN = Decision(Action.OPEN, Reason.INTACT)
_LISTEN = Decision(Action.WAIT, Reason.LISTENING)

_Home = tuple[Cluster, Member]
"""A member's own cluster, and its seat there."""


def decide(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    """Return what the member does next. It must have asked every peer that it knows of."""
    return keep_if_conflicting(directory.state, _by_condition(flags, directory, heard))


def keep_if_conflicting(files: Description, decision: Decision) -> Decision:
    """Exit, if `decision` would give up files with committed entries that their cluster lacks.

    A longer log need not contain a shorter one: the cluster may have been reset to old copies, and
    gone on from there. Its member list then says nothing about these files. Files whose origin is
    unknown, such as a WAL without a database, count as this cluster's.
    """
    if decision.action not in (Action.REPLACE, Action.JOIN) or decision.cluster is None:
        return decision
    theirs = decision.cluster.state
    if files.origin in (0, theirs.origin) and conflict(files.lineage, theirs.lineage):
        return Decision(Action.EXIT, Reason.CONFLICT, decision.cluster)
    return decision


def _by_condition(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    match directory.condition:
        case Condition.RESTORING:
            return Decision(Action.WAIT, Reason.RESTORING)
        case Condition.DIVERGED:
            return Decision(Action.EXIT, Reason.DIVERGED)
        case Condition.ETCD:
            return _with_etcd_files(flags, directory.state, heard)
        case Condition.EMPTY:
            return _without_files(flags, directory, heard)
        case Condition.EMPTIED:
            decision = _without_files(flags, directory, heard)
            is_founding = decision.action is Action.FOUND or decision.reason is Reason.MISSING_PEERS
            return Decision(Action.WAIT, Reason.EMPTIED) if is_founding else decision
        case Condition.TAKEN:
            return Decision(Action.WAIT, Reason.TAKEN)
        case Condition.DAMAGED:
            return _with_unusable_files(flags, directory, heard)
        case Condition.REMOVED:
            return _after_removal(flags, directory, heard)
    heard = _without_copy(directory.state, _without_original(flags, directory.state, heard))
    if flags.force_new_cluster:
        return _forced(flags, directory, heard)
    if directory.condition is Condition.RESTORED:
        # The same file and flags give the same IDs. That cluster would overwrite the restore.
        for cluster in clusters_in(heard.reports):
            seat = cluster.seat_of(flags)
            if cluster.state.cluster == directory.state.cluster and seat and seat.name:
                return Decision(Action.WAIT, Reason.RESTORED_AGAIN, cluster)
    if directory.condition is Condition.SUSPECT:
        repair = _with_unusable_files(flags, directory, heard)
        if repair.action is Action.JOIN:
            return repair
        if repair.action is not Action.EXIT and heard.seconds < ELECTION_SECONDS:
            return repair
    return _with_intact_files(flags, directory, heard)


def sibling_urls(directory: Directory, heard: Heard) -> Urls:
    """The other addresses of the siblings that were heard. Their members must all hear of us."""
    files = directory.state
    siblings = _siblings(directory, _without_copy(files, heard))
    return frozenset().union(*(each.state.urls for each in siblings)) - files.urls


def former_peers(flags: Flags, files: Description) -> Urls:
    """Where to look for a sibling. A copy of the directory that runs elsewhere has none."""
    return frozenset() if _has_moved(flags, files) else files.dropped_urls


# -- Which cluster is its own


def _find_home(flags: Flags, files: Description, heard: Heard) -> _Home | None:
    for cluster in clusters_in(heard.reports):
        seat = cluster.get(files.member)
        if seat is None or seat.name != flags.name:  # The files may be a peer's.
            seat = cluster.seat_of(flags) or cluster.get(flags.founder_id) or seat
        if seat is not None and _is_own(flags, files, cluster, seat):
            return cluster, seat
    return None


def _is_own(flags: Flags, files: Description, cluster: Cluster, seat: Member) -> bool:
    """A seat alone proves nothing: a cluster may list a dead member whose address was reused."""
    state = cluster.state
    if not files.cluster:
        return _is_named_by_flags(flags, cluster, seat)
    if files.cluster != state.cluster:
        return False
    if files.origin and files.origin == state.origin:
        return True
    if not cluster.has_started(seat) and files.member != seat.ID:
        return True  # It was added again, perhaps after --force-new-cluster changed the origin.
    is_named = seat.name == flags.name or _is_named_by_flags(flags, cluster, seat)
    return is_named and files.is_same_cluster(state)


def _is_named_by_flags(flags: Flags, cluster: Cluster, seat: Member) -> bool:
    if flags.peers:
        return cluster.state.cluster == flags.cluster_id or _has_listed_peer(flags, cluster)
    return _is_named(flags, cluster, seat)


def _is_named(flags: Flags, cluster: Cluster, seat: Member) -> bool:
    """Whether the seat was made for a member with this one's name, URL and token."""
    if not seat.name:
        return flags.founder_id == seat.ID
    return seat.name == flags.name and not are_different_tokens(flags.token, cluster.state.token)


def _has_listed_peer(flags: Flags, cluster: Cluster) -> bool:
    return any(urls & cluster.heard_at for urls in flags.peers.values())


# -- An empty directory


def _without_files(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    home = _find_home(flags, directory.state, heard)
    if home is None:
        return _without_seat(flags, heard)
    cluster, seat = home
    if heard.new_id == seat.ID:
        return Decision(Action.JOIN, Reason.REPLACED, *home)
    if cluster.has_started(seat):
        if not flags.may_repair:
            return Decision(Action.EXIT, Reason.NO_REPAIR, *home)
        return Decision(Action.REPLACE, Reason.SEAT_USED, *home)
    unknown = {name: urls for name, urls in flags.peers.items() if not cluster.member_at(urls)}
    if flags.is_existing and unknown:
        return Decision(Action.EXIT, Reason.UNKNOWN_PEER, *home, unknown)
    has_founded = (flags.cluster_id, flags.founder_id) == (cluster.state.cluster, seat.ID)
    action = Action.FOUND if has_founded and not flags.is_existing else Action.JOIN
    return _take_unused_seat(action, flags, heard, home)


def _take_unused_seat(action: Action, flags: Flags, heard: Heard, home: _Home) -> Decision:
    """The seat only looks unused if its member was wiped before these peers learned its name.

    Any other voter may hold its vote or its acknowledgment, so all must respond, and their furthest
    position is the floor. Otherwise only a new ID is safe.
    """
    cluster, seat = home
    logs = heard.logs_in(cluster)
    others = [m for m in cluster.state.members if not m.isLearner and seat.ID != m.ID]
    without_log = [member for member in others if member.ID not in logs]
    missing = [member for member in without_log if not _is_new(member, cluster, heard)]
    # A learner's promises count for nothing. Among an even number of voters, two quorums share
    # another member besides this one. In both cases, it is enough that most of the others respond.
    is_redundant = seat.isLearner or len(others) % 2 == 1
    if missing and not (is_redundant and len(without_log) < len(others) / 2):
        may_replace = flags.may_repair and cluster.has_leader and heard.seconds >= ELECTION_SECONDS
        action = Action.REPLACE if may_replace else Action.WAIT
        return Decision(action, Reason.MISSING_VOTERS, *home, _by_name(missing))
    # A floor could block a single other voter forever, if it lost an entry that it had not synced.
    positions = [state.position for state in logs.values()] if len(others) > 1 else []
    return Decision(action, Reason.SEAT_UNUSED, *home, floor=Position.furthest(*positions))


def _is_new(member: Member, cluster: Cluster, heard: Heard) -> bool:
    """Whether `member` has not started either, and says that it has no log of this cluster."""
    state = heard.at(frozenset(member.peerURLs))
    return not cluster.has_started(member) and state is not None and not state.is_damaged


def _without_seat(flags: Flags, heard: Heard) -> Decision:
    is_patient = heard.seconds < JOIN_SECONDS or heard.former is not None
    give_up = Action.WAIT if is_patient else Action.EXIT
    if heard.is_claimed_by_etcd:
        return Decision(Action.WAIT, Reason.ETCD_CLAIMED)
    clusters = clusters_in(heard.reports)
    for cluster in clusters:
        if _has_listed_peer(flags, cluster):
            return Decision(give_up, Reason.NOT_A_MEMBER, cluster)
    if flags.is_existing:
        return Decision(give_up, Reason.NO_RESPONSE)
    for cluster in () if flags.peers else clusters:
        seat = cluster.member_at(flags.urls)
        if seat is not None and (not seat.name or cluster.state.cluster == flags.cluster_id):
            return Decision(Action.WAIT, Reason.CLAIMED, cluster, seat)
    if missing := _missing_founders(flags, heard):
        return Decision(Action.WAIT, Reason.MISSING_PEERS, peers=missing)
    return Decision(Action.FOUND, Reason.NEW) if _has_listened(flags, heard) else _LISTEN


def _missing_founders(flags: Flags, heard: Heard) -> dict[str, Urls]:
    """The peers that might hold an existing cluster, or would found a different one."""
    missing = {}
    for name, urls in heard.peers(flags).items():
        state = heard.at(urls)
        founds = 0 if state is None else state.founds
        if not founds or (name in flags.peers and founds != flags.cluster_id):
            missing[name] = urls
    return missing


def _has_listened(flags: Flags, heard: Heard) -> bool:
    return not flags.listens or heard.seconds >= LISTEN_SECONDS


# -- Files that this member cannot use


def _with_unusable_files(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    if not flags.may_repair:
        return Decision(Action.EXIT, Reason.NO_REPAIR)
    files = directory.state
    if home := _find_home(flags, files, heard):
        cluster, seat = home
        if directory.is_unidentified:
            return Decision(Action.WAIT, Reason.UNIDENTIFIED, cluster)
        if heard.new_id == seat.ID:
            return Decision(Action.JOIN, Reason.REPLACED, *home)
        if not cluster.has_started(seat) and files.member not in (0, seat.ID):
            return _take_unused_seat(Action.JOIN, flags, heard, home)
        return Decision(Action.REPLACE, Reason.SEAT_USED, *home)
    if heard.peers(flags) or len(files.members) > 1:
        for cluster in clusters_in(heard.reports):
            if cluster.has_leader and (
                _has_listed_peer(flags, cluster) or cluster.state.cluster == files.cluster
            ):
                return Decision(Action.WAIT, Reason.NO_SEAT, cluster)
        return Decision(Action.WAIT, Reason.NO_CLUSTER)
    return Decision(Action.EXIT, Reason.NO_PEERS) if heard.seconds >= LISTEN_SECONDS else _LISTEN


def _after_removal(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    if home := _find_home(flags, directory.state, heard):
        cluster, seat = home
        if directory.state.member != seat.ID and cluster.has_started(seat) and flags.may_repair:
            return Decision(Action.REPLACE, Reason.SEAT_USED, *home)
    for cluster in clusters_in(heard.reports):
        state, files = cluster.state, directory.state
        if state.cluster == files.cluster and not files.is_same_cluster(state):
            return Decision(Action.EXIT, Reason.REMOVED_BY_OTHER, cluster)
    return Decision(Action.EXIT, Reason.REMOVED)


# -- etcd's files


def _with_etcd_files(flags: Flags, files: Description, heard: Heard) -> Decision:
    """Once all members wait with etcd's files, the voter with the most recent log converts its own.

    That log has every acknowledged write, as in an election. A quorum would be enough for that, but
    two members that heard different quorums could both convert theirs.
    """
    assert files.etcd is not None
    own = Cluster(files).get(files.member)
    states = {m.ID: heard.at(frozenset(m.peerURLs)) for m in files.members}
    at_seat = states.pop(files.member, None)
    if _is_member(at_seat, files.cluster, files.member) and at_seat.process != heard.process:
        return Decision(Action.EXIT, Reason.DUPLICATE, seat=own)
    for cluster in clusters_in(heard.reports):
        if cluster.state.cluster == files.cluster:
            seat, adopted = cluster.get(files.member), cluster.state.adopted
            has_everything = adopted is not None and files.etcd.last <= adopted
            is_free = seat is not None and not cluster.has_started(seat)
            if has_everything and is_free and not flags.force_new_cluster:
                return Decision(Action.ADOPT, Reason.ETCD_ADOPTED, cluster, seat)
            return Decision(Action.WAIT, Reason.ETCD_CONFLICT, cluster)
    if own and states and not flags.force_new_cluster and not heard.was_reached:
        # Under etcd, a member works even if its URL in the member list is out of date.
        return Decision(Action.WAIT, Reason.ETCD_UNREACHABLE, seat=own)
    if own is None or (own.isLearner and not flags.force_new_cluster):
        return Decision(Action.WAIT, Reason.ETCD_NO_VOTE)
    progress = {files.member: files.etcd} | {
        number: state.etcd
        for number, state in states.items()
        if _is_member(state, files.cluster, number) and state.etcd
    }
    return _among_etcd_members(flags, files.members, own, progress, heard)


def _among_etcd_members(
    flags: Flags,
    members: Sequence[Member],
    own: Member,
    progress: Mapping[int, EtcdProgress],
    heard: Heard,
) -> Decision:
    """`progress` has the members that are waiting with etcd's files, by ID."""
    missing = [m for m in members if m.ID not in progress and (m.name or not m.isLearner)]
    waiting = [member for member in members if member.ID in progress]
    candidates = [member for member in waiting if flags.force_new_cluster or not member.isLearner]
    newest = max(candidates, key=lambda member: (progress[member.ID], member.ID))
    if flags.force_new_cluster:
        if missing and heard.is_dialed_by_etcd:
            return Decision(Action.EXIT, Reason.ETCD_NO_FORCE)
        if progress[newest.ID].last > progress[own.ID].last:
            return Decision(Action.EXIT, Reason.ETCD_NO_FORCE, seat=newest)
        if missing and heard.seconds < LISTEN_SECONDS:
            return _LISTEN
    elif missing:
        return Decision(Action.WAIT, Reason.ETCD_PEERS, peers=_by_name(missing))
    elif newest != own:
        return Decision(Action.WAIT, Reason.ETCD_BEHIND, seat=newest)
    # Clients such as Patroni reject a member whose term is lower than one that they have seen.
    floor = Position(max(each.term for each in progress.values()))
    return Decision(Action.ADOPT, Reason.ETCD_NEWEST, floor=floor)


def _is_member(state: Description | None, cluster: int, member: int) -> TypeGuard[Description]:
    return state is not None and (state.cluster, state.member) == (cluster, member)


def _by_name(members: Sequence[Member]) -> dict[str, Urls]:
    return {each.name or f"member {each.ID:x}": frozenset(each.peerURLs) for each in members}


# -- Intact files


def _has_moved(flags: Flags, files: Description) -> bool:
    """Whether the flags give this member another address than its own member list does."""
    own = Cluster(files).get(files.member)
    return own is not None and flags.urls.isdisjoint(own.peerURLs)


def _without_original(flags: Flags, files: Description, heard: Heard) -> Heard:
    """A copy that was forced elsewhere, say for a test, still lists its original's URL as its own.
    The cluster there is not its concern.
    """
    known = flags.urls.union(*flags.peers.values(), [""])
    reports = [r for r in heard.reports if r.url in known or files.is_same_cluster(r.state)]
    return heard._replace(reports=reports) if _has_moved(flags, files) else heard


def _without_copy(files: Description, heard: Heard) -> Heard:
    """Nor is that copy its original's concern, although the copy's new members dial it."""

    def is_copy(state: Description) -> bool:
        was_forced_elsewhere = state.ancestor and not state.former_urls
        is_other = state.cluster == files.cluster and not files.is_same_cluster(state)
        return bool(was_forced_elsewhere and is_other and Cluster(state).get(files.member))

    return heard._replace(reports=[each for each in heard.reports if not is_copy(each.state)])


def _forced(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    files = directory.state
    for cluster in _siblings(directory, heard):
        return Decision(Action.EXIT, Reason.SIBLING, cluster)
    for cluster in clusters_in(heard.reports):
        # The flag was probably left set, and would remove the members that were added since.
        if cluster.has_leader and files.is_same_cluster(cluster.state) and cluster.seat_of(flags):
            is_settled = heard.seconds >= ELECTION_SECONDS  # The leader may have just died.
            action = Action.EXIT if is_settled else Action.WAIT
            return Decision(action, Reason.QUORUM_EXISTS, cluster)
    return _OPEN


def _siblings(directory: Directory, heard: Heard) -> list[Cluster]:
    """The writable clusters that come from the same cluster as this member's, by force or restore.
    The cluster that it was forced from is not among them.
    """
    files = directory.state
    return [
        cluster
        for cluster in clusters_in(heard.reports)
        if cluster.has_leader and not files.is_same_cluster(cluster.state)
        if are_related(files, cluster.state) and not _was_forced_from(directory, cluster)
    ]


def _was_forced_from(directory: Directory, other: Cluster) -> bool:
    """Whether `other` still lists the member that was forced, beside those that it has removed."""
    files = directory.state
    if files.cluster != other.state.cluster:
        return False  # A restore may give a member the ID that it had before.
    is_removed = other.state.member in directory.removed
    candidates = [each.ID for each in files.members] if is_removed else [files.member]
    return len(other.state.members) > 1 and any(map(other.get, candidates))


def _with_intact_files(flags: Flags, directory: Directory, heard: Heard) -> Decision:
    files = directory.state
    own = Cluster(files).get(files.member)
    if own is None:
        return _OPEN  # It has no copy yet, or was removed. Raft takes care of both.
    if copy := _as_copy(flags, directory, heard, own):
        return copy
    if flags.may_repair and _has_outlived_peers(flags, directory, heard):
        return _with_unusable_files(flags, directory, heard)
    lists_peer = any(Cluster(files).member_at(urls) for urls in flags.peers.values())
    if _is_stranger(flags, files, own) and own.name and flags.peers and not lists_peer:
        return Decision(Action.EXIT, Reason.FOREIGN, seat=own)
    if any(_gives_way_to_etcd(flags, directory, report.state) for report in heard.reports):
        return Decision(Action.EXIT, Reason.ETCD_TWIN)
    is_alone, others = len(files.members) == 1, _other_clusters(directory, heard)
    if is_alone and (decision := _as_only_member(flags, directory, heard, own, others)):
        return decision
    for other in others:
        # A cluster that this one has superseded stops by the next rule, so this one must not.
        is_superseded = supersedes(files, other.state)
        if _gives_way(flags, directory, other) and not is_superseded:
            return Decision(Action.EXIT, Reason.TWIN, other, other.seat_of(flags))
    for sibling in _siblings(directory, heard):
        theirs = sibling.state
        if (is_alone or has_recovered(files, theirs)) and takes_precedence(theirs, files):
            if not (is_alone or heard.has_leader(files)) and sibling.seat_of(flags):
                return Decision(Action.WAIT, Reason.RIVAL, sibling)  # As in a rolling restore.
            return Decision(Action.EXIT, Reason.SIBLING, sibling)
    is_new_here = (files.source and not own.name) or _is_stranger(flags, files, own)
    if (is_alone or is_new_here) and not _has_listened(flags, heard):
        return _LISTEN
    for other in others:
        if other.has_leader and other.seat_of(flags) and not files.has_leader:
            # An unused cluster stops once it hears from this member, which must run for that.
            is_final = other.state.revision > 1 and _has_taken_over(other, files)
            return Decision(Action.WAIT if is_final else Action.OPEN, Reason.RIVAL, other)
    return _OPEN


def _has_outlived_peers(flags: Flags, directory: Directory, heard: Heard) -> bool:
    """Whether the files have no origin, and all their peers have new IDs by now.

    Such a member trusts only the IDs that it knows (`Peers.learn`), so it may never catch up.
    """
    files = directory.state
    if files.origin or files.has_leader or not (home := _find_home(flags, files, heard)):
        return False
    cluster, seat = home
    peers = [each for each in files.members if files.member != each.ID]
    return (
        cluster.has_leader
        and directory.logged_origin in (0, cluster.state.origin)
        and seat.ID in (files.member, heard.new_id)
        and any(cluster.heard_at.intersection(peer.peerURLs) for peer in peers)
        and not any(cluster.get(peer.ID) for peer in peers)
    )


def _has_taken_over(other: Cluster, files: Description) -> bool:
    """Whether `other` lists all addresses in the files, and runs at one of them."""
    is_there = any(not other.heard_at.isdisjoint(member.peerURLs) for member in files.members)
    return is_there and all(other.member_at(member.peerURLs) for member in files.members)


def _is_stranger(flags: Flags, files: Description, own: Member) -> bool:
    """Whether these files have never run with this name and address."""
    return own.name != flags.name and _has_moved(flags, files)


def _as_copy(flags: Flags, directory: Directory, heard: Heard, own: Member) -> Decision | None:
    """The decision if the files are a copy of another member's, or None."""
    files = directory.state
    is_stranger = _is_stranger(flags, files, own)
    is_duplicate = any(
        report.state.member == files.member
        and report.state.process != heard.process
        and files.is_same_cluster(report.state)
        and (is_stranger or report.url in own.peerURLs)  # The process at the seat is the member.
        for report in heard.reports
    )
    home = _find_home(flags, files, heard)
    seat = home[1] if home else Cluster(files).member_at(flags.urls)
    has_other_seat = seat is not None and own.ID != seat.ID and _has_moved(flags, files)
    if has_other_seat and (is_duplicate or is_stranger):
        return _with_unusable_files(flags, directory, heard)
    return Decision(Action.EXIT, Reason.DUPLICATE, seat=own) if is_duplicate else None


def _as_only_member(
    flags: Flags, directory: Directory, heard: Heard, own: Member, others: Sequence[Cluster]
) -> Decision | None:
    """Such a member needs nobody for a quorum, so nothing else keeps it from taking writes."""
    files = directory.state
    for cluster in clusters_in(heard.reports):
        has_grown = len(cluster.state.members) > 1 and cluster.state.index > files.index
        is_older_copy = has_grown and files.is_same_cluster(cluster.state)
        if is_older_copy and cluster.has_leader and not files.has_leader:
            if directory.is_unidentified:
                return Decision(Action.WAIT, Reason.UNIDENTIFIED, cluster)
            return _with_unusable_files(flags, directory, heard)
    for other in others:
        if other.has_leader and _is_rival(flags, files, own, other):
            return Decision(Action.WAIT, Reason.RIVAL, other)
    return None


def _is_rival(flags: Flags, files: Description, own: Member, other: Cluster) -> bool:
    seat = other.seat_of(flags)
    if not own.name or _is_stranger(flags, files, own):  # It has not served here yet.
        return seat is not None or _has_listed_peer(flags, other)
    return seat is not None and _is_named(flags, other, seat) and _has_moved(flags, files)


def _other_clusters(directory: Directory, heard: Heard) -> list[Cluster]:
    """Leave out the members that --force-new-cluster has removed: it is they who must stop."""
    files = directory.state
    reports = [
        report
        for report in heard.reports
        if not files.is_same_cluster(report.state)
        and not (report.state.cluster == files.cluster and report.state.member in directory.removed)
    ]
    return clusters_in(reports)


def _gives_way(flags: Flags, directory: Directory, other: Cluster) -> bool:
    """Whether this member's cluster has taken seats of `other`, and must stop.

    One member with old files never stops a cluster that is in use, unless it knows members that
    the cluster's founders never asked.
    """
    files, theirs = directory.state, other.state
    if are_different_tokens(files.token, theirs.token):
        return False
    seat, has_same_id = other.member_at(flags.urls), theirs.cluster == files.cluster
    outsiders = [each for each in theirs.members if not Cluster(files).member_at(each.peerURLs)]
    has_own_quorum = other.has_leader and len(outsiders) > len(theirs.members) // 2
    if has_same_id and has_own_quorum and seat is not None and other.has_started(seat):
        return True
    is_dialed = len(files.members) == 1 and seat is None and other.seat_of(flags) is not None
    if not is_dialed and not all(_has_seat_in(other, m, files.cluster) for m in files.members):
        return False
    is_larger = len(theirs.members) > len(files.members)
    if is_larger and other.has_leader:
        return True
    if _is_deliberate(flags, directory):
        return False
    has_grown = has_same_id and is_larger and theirs.index > files.index
    return has_grown or files.revision == 1 < theirs.revision


def _gives_way_to_etcd(flags: Flags, directory: Directory, theirs: Description) -> bool:
    """The same question, if the other member runs etcd or is waiting with etcd's files.

    Had it made contact earlier, this cluster would not have been founded. An only member asked
    nobody, so neither its ID nor any later writes or flags show that it is wanted.
    """
    files = directory.state
    if theirs.etcd is None or Cluster(files).get(theirs.member):
        return False
    if len(files.members) == 1:
        return not (files.source or directory.removed or files.adopted)
    if _is_deliberate(flags, directory):
        return False
    is_ahead = theirs.etcd.last_index > files.index or theirs.etcd.revision > files.revision
    return is_ahead and (theirs.cluster == files.cluster or files.revision == 1)


def _is_deliberate(flags: Flags, directory: Directory) -> bool:
    """Whether the cluster was restored, forced or adopted, which shows that it is wanted."""
    files = directory.state
    return bool(files.cluster != flags.cluster_id or directory.removed or files.adopted)


def _has_seat_in(other: Cluster, member: Member, cluster_id: int) -> bool:
    seat = other.member_at(member.peerURLs)
    if seat is None:
        return False
    if other.state.cluster == cluster_id:
        return True
    return seat.name == member.name if seat.name and member.name else seat.ID == member.ID
