"""Decides who a member is, from its flags, its files and what its peers say.

`decide` is pure. A starting member calls it until it may run, and a running one whenever it hears
from a process that is not connected to it. The README beside this file has the terms, and the
same table.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from esker.mvcc.state import FIRST_REV
from esker.node.apply.lineage import conflict
from esker.node.identity.description import (
    Description,
    Running,
    RunningEtcd,
    State,
    Urls,
    Waiting,
    is_damaged,
    sealed_for,
)
from esker.node.identity.facts import (
    Cluster,
    Condition,
    Files,
    Flags,
    Heard,
    are_different_tokens,
    by_name,
)
from esker.protocol.messages import Member
from esker.raft.core.types import Position

LISTEN_SECONDS = 1.2
"""Members contact a disconnected peer every 0.5 s, so they get two chances within this time."""
ELECTION_SECONDS = 4.0
"""Within this time, members notice that their leader is gone, and elect one if they can."""


class Action(Enum):
    OPEN = auto()
    BIRTH = auto()
    """Draw an origin, and begin a cluster with these files, or with none."""
    JOIN = auto()
    """Take the seat. Files that do not fit it are moved aside."""
    OFFER = auto()
    """Wait, and offer the cluster a new ID."""
    SEAL = auto()
    WAIT = auto()
    EXIT = auto()


class Row(Enum):
    """The table in node/identity/README.md, in its order."""

    CHANGING = "changing", Action.WAIT
    FORCE_REFUSED = "force-refused", Action.EXIT
    FORCED = "forced", Action.BIRTH
    REPLACED = "replaced", Action.SEAL
    SEALED = "sealed", Action.WAIT
    LOST_WRITES = "lost-writes", Action.SEAL
    REMOVED = "removed", Action.EXIT
    NO_REPAIR = "no-repair", Action.EXIT
    REPAIRED = "repaired", Action.JOIN
    SEAT_USED = "seat-used", Action.OFFER
    MISSING_VOTERS = "missing-voters", Action.WAIT
    SEAT_UNUSED = "seat-unused", Action.JOIN
    LISTED = "listed", Action.OFFER
    NO_SEAT = "no-seat", Action.WAIT
    CLAIMED = "claimed", Action.WAIT
    NOT_A_FOUNDER = "not-a-founder", Action.WAIT
    MISSING_PEERS = "missing-peers", Action.WAIT
    OTHER_FOUNDER = "other-founder", Action.WAIT
    NEW = "new", Action.BIRTH
    DUPLICATE = "duplicate", Action.WAIT
    FOREIGN = "foreign", Action.WAIT
    RIVAL = "rival", Action.SEAL
    INTACT = "intact", Action.OPEN
    LISTENING = "listening", Action.WAIT


class Decision(NamedTuple):
    """A row, and the cluster, the seat and the peers (by name) that it is about.

    `floor` bounds what may have been promised with this ID, beyond what the files say.
    """

    row: Row
    cluster: Cluster | None = None
    seat: Member | None = None
    peers: Mapping[str, Urls] = {}
    floor: Position = Position()

    @property
    def action(self) -> Action:
        return self.row.value[1]


def decide(flags: Flags, files: Files, heard: Heard) -> Decision:
    """Return what the member does next. It must have asked every peer that it knows of."""
    own, condition = files.state, files.condition
    if condition is Condition.CHANGING:
        return Decision(Row.CHANGING)
    clusters = [each for each in heard.clusters() if concerns(flags, own, each)]
    clusters.sort(key=lambda each: each.state.member_at(flags.urls) is None)
    successor = next((each for each in clusters if _succeeds(flags, files, each)), None)
    home = successor or next((each for each in clusters if _is_own(flags, own, each)), None)
    if flags.force and condition in (Condition.INTACT, Condition.ETCD):
        return _forced(flags, own, heard, home)
    if successor and not files.seal:
        return Decision(Row.REPLACED, successor)
    if files.seal:
        if home and (not own.cluster or (successor and _loses_nothing(files, successor.state))):
            # The operator has asked for this by recovering the cluster.
            return _unusable(flags._replace(may_repair=True), files, heard, home)
        return Decision(Row.SEALED, home)
    if condition in (Condition.RESTORED, Condition.ETCD):
        return _unborn(flags, own, heard, clusters)
    if condition is Condition.INTACT and not _is_unusable(flags, own, home):
        return _intact(flags, own, heard, clusters)
    if home and conflict(own.lineage, home.state.lineage):
        return Decision(Row.LOST_WRITES, home)
    decision = _unusable(flags, files, heard, home)
    if condition is Condition.EMPTY and decision.row is Row.NO_SEAT:
        return _unborn(flags, own, heard, clusters)
    return decision


def has_data(state: State) -> bool:
    """Whether these files list their own member, and could become a cluster of their own."""
    is_listed = any(state.member == each.ID for each in state.members)
    return is_listed and bool(state.index or state.etcd)


def is_founder(flags: Flags, own: State) -> bool:
    """Whether a member with these unborn files may be the one that gives birth."""
    if own.cluster:
        return any(own.member == each.ID for each in own.voters)
    return flags.may_found and not flags.had_files


def _has_leader(state: State) -> bool:
    return isinstance(state, Running) and state.has_leader


def _has_listened(flags: Flags, own: State, heard: Heard) -> bool:
    """Even on loopback, a lone voter with peers in its flags must give them time to respond."""
    listens = flags.listens or (own.is_lone_voter and bool(flags.peers))
    return not listens or _has_not_grown(flags, own) or heard.seconds >= LISTEN_SECONDS


def _has_not_grown(flags: Flags, own: State) -> bool:
    """Whether these files are, or are restored from, those of a cluster that still has no peers."""
    origins = [own.origin] if own.origin else own.past.origins
    return flags.ran_alone in origins and own.is_lone_voter and not flags.peers


# -- How a running cluster relates to this member


def _is_listed(flags: Flags, cluster: Cluster) -> bool:
    return any(urls & cluster.heard_at for urls in flags.peers.values())


def concerns(flags: Flags, own: State, cluster: Cluster) -> bool:
    """A seat alone proves nothing: a cluster may list a dead member whose address was reused."""
    theirs = cluster.state
    if _is_listed(flags, cluster) or own.is_kin(theirs):
        return True
    if theirs.cluster == (own.cluster or flags.cluster_id):
        return True
    seat = theirs.member_at(flags.urls)
    is_named = seat is not None and seat.name in ("", flags.name)
    return is_named and not are_different_tokens(own.token or flags.token, theirs.token)


def _has_agreed(files: Files, theirs: State) -> bool:
    """Whether the operator has given up these files for that cluster."""
    agreed = files.seal.origin if files.seal else 0
    return agreed != 0 and agreed in (theirs.origin, *theirs.past.origins)


def _list_each_other(flags: Flags, cluster: Cluster) -> bool:
    return _is_listed(flags, cluster) and cluster.state.lists(flags.urls)


def _succeeds(flags: Flags, files: Files, cluster: Cluster) -> bool:
    """A cluster that has left all the old addresses is a separate one by now."""
    own, theirs = files.state, cluster.state
    urls = own.urls or flags.urls.union(*flags.peers.values())  # A WAL has no member list.
    return (own.origin in theirs.past.origins and bool(theirs.urls & urls)) or _has_agreed(
        files, theirs
    )


def _loses_nothing(files: Files, successor: State) -> bool:
    return _has_agreed(files, successor) or successor.contains(files.state)


def _is_own(flags: Flags, own: State, cluster: Cluster) -> bool:
    theirs = cluster.state
    if own.cluster:
        return own.is_same_cluster(theirs)
    seat = theirs.member_at(flags.urls)
    if seat and seat.name == flags.name and not (flags.peers and flags.may_found):
        return True
    return bool(flags.peers) and (_is_listed(flags, cluster) or theirs.cluster == flags.cluster_id)


def _forced(flags: Flags, own: State, heard: Heard, home: Cluster | None) -> Decision:
    """A copy that is forced at another address takes nothing from its original."""
    if not has_data(own):
        return Decision(Row.FORCE_REFUSED)
    peers = [state for state in heard.states if own.is_same_cluster(state)]
    running = [state for state in heard.running if own.is_same_cluster(state)]
    newest = max([own, *running], key=lambda each: each.index)
    has_quorum = newest.is_quorum({state.member for state in running} - {own.member})
    if home and own.member_at(flags.urls):
        if has_quorum or own.etcd or not own.is_same_cluster(home.state):
            return Decision(Row.FORCE_REFUSED, home)
        if home.has_leader:  # That may have been this member.
            is_certain = heard.seconds >= ELECTION_SECONDS
            return Decision(Row.FORCE_REFUSED if is_certain else Row.LISTENING, home)
    if own.etcd is None:
        return Decision(Row.FORCED)
    if ahead := [state for state in peers if state.etcd and state.etcd.last > own.etcd.last]:
        is_running = isinstance(ahead[0], RunningEtcd)
        return Decision(Row.FORCE_REFUSED, seat=None if is_running else own.get(ahead[0].member))
    if len(own.members) > 1 and heard.seconds < LISTEN_SECONDS:
        return Decision(Row.LISTENING)
    return Decision(Row.FORCED, floor=_etcd_term([own, *peers]))


# -- Files that are empty, damaged, removed or a peer's


def _is_in_place(flags: Flags, own: State) -> bool:
    seat = own.member_at(flags.urls)
    return seat is not None and own.member == seat.ID


def _is_brought_here(flags: Flags, own: State) -> bool:
    """Whether these files have never run under this name or at this address."""
    member = None if flags.may_grow and len(own.members) == 1 else own.get(own.member)
    return member is not None and member.name != flags.name and not _is_in_place(flags, own)


def _is_unusable(flags: Flags, own: State, home: Cluster | None) -> bool:
    """Whether intact files are a peer's, or a lone voter's copy from before its cluster grew."""
    # After a crash, the files may not know yet that their own member has been moved here.
    seats = (each.member_at(flags.urls) for each in ([own, home.state] if home else [own]))
    if _is_brought_here(flags, own) and any(seat and own.member != seat.ID for seat in seats):
        return True
    if not (home and own.is_lone_voter and own.origin) or _are_copies(own, home.state):
        return False
    return home.state.index > own.position.last_index


def _are_copies(own: State, other: State) -> bool:
    """Copies of a lone member's files have one origin, but have each begun a log of their own."""
    is_same = (own.origin, own.member) == (other.origin, other.member)
    is_alone = own.is_lone_voter and other.is_lone_voter
    return is_same and is_alone and bool(conflict(own.lineage, other.lineage))


def _unusable(flags: Flags, files: Files, heard: Heard, home: Cluster | None) -> Decision:
    own, is_empty = files.state, files.condition is Condition.EMPTY
    seat = home.state.member_at(flags.urls) if home else None
    is_used = bool(home and seat and home.state.has_started(seat))
    if files.condition is Condition.REMOVED:
        is_known = home is not None and not home.state.get(own.member)
        if not (is_known and flags.may_repair and (is_used or flags.is_listed)):
            return Decision(Row.REMOVED, home)
    if not flags.may_repair and (is_used or not is_empty):
        return Decision(Row.NO_REPAIR, home, seat)
    has_peers = flags.peers or len(own.members) > 1 or len(heard.met) > len(flags.urls)
    if not (is_empty or home or has_peers or flags.is_listed):
        return Decision(Row.NO_REPAIR if heard.seconds >= LISTEN_SECONDS else Row.LISTENING)
    if home and seat:
        if heard.new_id == seat.ID:
            return Decision(Row.REPAIRED, home, seat)
        if is_used or (not is_empty and own.member in (0, seat.ID)):
            return Decision(Row.SEAT_USED, home, seat)
        return _take_unused_seat(flags, heard, home, seat)
    return Decision(Row.LISTED if home and flags.is_listed else Row.NO_SEAT, home)


def _take_unused_seat(flags: Flags, heard: Heard, home: Cluster, seat: Member) -> Decision:
    """The seat only looks unused if its member was wiped before these peers learned its name.

    Any other voter may hold its vote or its acknowledgment, so all must respond, and their furthest
    position is the floor. Otherwise only a new ID is safe.
    """
    theirs = home.state
    logs = {
        state.member: Position.furthest(state.position, state.floor)
        for state in sorted(heard.states, key=lambda each: each.position)
        if state.is_same_cluster(theirs) and theirs.get(state.member)
        if not is_damaged(state) and sealed_for(state) is None
    }

    def is_new(member: Member) -> bool:
        state = heard.at(member.peerURLs)
        return not theirs.has_started(member) and state is not None and not is_damaged(state)

    others = [member for member in theirs.voters if seat.ID != member.ID]
    without_log = [member for member in others if member.ID not in logs]
    missing = by_name(member for member in without_log if not is_new(member))
    # A learner's promises count for nothing. Among an even number of voters, two quorums share
    # another member besides this one. In both cases, it is enough that most of the others respond.
    is_redundant = seat.isLearner or len(others) % 2 == 1
    if missing and not (is_redundant and len(without_log) < len(others) / 2):
        may_replace = flags.may_repair and home.has_leader and heard.seconds >= ELECTION_SECONDS
        return Decision(Row.SEAT_USED if may_replace else Row.MISSING_VOTERS, home, seat, missing)
    # A floor could block a single other voter forever, if it lost an entry that it had not synced.
    floor = Position.furthest(*logs.values()) if len(others) > 1 else Position()
    return Decision(Row.SEAT_UNUSED, home, seat, floor=floor)


# -- Files that are empty, restored or etcd's


def _unborn(flags: Flags, own: State, heard: Heard, clusters: Sequence[Cluster]) -> Decision:
    for cluster in clusters:
        theirs, seat = cluster.state, cluster.state.get(own.member)
        has_all = own.etcd is None or (theirs.adopted and own.etcd.last <= theirs.adopted)
        if own.cluster == theirs.cluster and has_all and seat and not theirs.has_started(seat):
            return Decision(Row.SEAT_UNUSED, cluster, seat)
    # Empty members that list each other are a cluster of their own, whoever else lists them.
    addresses = frozenset() if flags.peers and not own.cluster else flags.urls | own.urls
    for cluster in clusters:
        if _is_listed(flags, cluster) or cluster.state.urls & addresses:
            return Decision(Row.CLAIMED, cluster)
    if not own.cluster and heard.has_met_etcd:
        return Decision(Row.CLAIMED)
    if not own.cluster and not is_founder(flags, own):
        return Decision(Row.NOT_A_FOUNDER)
    # A learner that has never started has no files to wait with.
    others = (m for m in own.members if own.member != m.ID and (m.name or not m.isLearner))
    peers = by_name(others) if own.cluster else flags.peers
    states = {name: heard.at(urls) for name, urls in peers.items()}
    missing = {
        n: peers[n] for n, state in states.items() if not _agrees(flags, own, n, peers[n], state)
    }
    if missing := missing | _unlisted_peers(flags, own, heard):
        return Decision(Row.MISSING_PEERS, peers=missing)
    waiting = {name: state for name, state in states.items() if isinstance(state, Waiting)}
    ranks = {
        name: _rank_as_founder(state, state.name)
        for name, state in waiting.items()
        if state.is_founder
    }
    if is_founder(flags, own):
        ranks[flags.name] = _rank_as_founder(own, flags.name)
    best = max(ranks, key=lambda name: ranks[name], default="")
    if best != flags.name:
        return Decision(Row.OTHER_FOUNDER, peers={best: peers[best]} if best else {})
    if not _has_listened(flags, own, heard):
        return Decision(Row.LISTENING)
    return Decision(Row.NEW, floor=_etcd_term([own, *waiting.values()]))


def _agrees(flags: Flags, own: State, name: str, urls: Urls, peer: Description | None) -> bool:
    """Whether a peer is unborn too, with files that fit this member's."""
    if not isinstance(peer, Waiting) or peer.origin or peer.is_damaged:
        return False
    if peer.sealed_for is not None or bool(peer.etcd) != bool(own.etcd):
        return False
    if own.cluster:
        seat = own.member_at(urls)
        return not peer.cluster or (peer.cluster, peer.member) == (own.cluster, seat and seat.ID)
    return (peer.founds, peer.name) == (flags.cluster_id, name)


def _unlisted_peers(flags: Flags, own: State, heard: Heard) -> dict[str, Urls]:
    """Whoever else keeps these files from giving birth."""
    if own.etcd and len(own.members) > 1:
        # Under etcd, a member works even if its URL in the member list is out of date.
        urls = frozenset(url for m in own.members if own.member == m.ID for url in m.peerURLs)
        return {} if heard.was_reached and not heard.at(urls) else {flags.name: urls}
    if own.cluster:
        # These peers list this member too, but were restored apart or are from another etcd.
        states = {name: heard.at(urls) for name, urls in flags.peers.items()}
        return {
            name: flags.peers[name]
            for name, state in states.items()
            if state and state.cluster not in (0, own.cluster) and state.lists(flags.urls)
            if sealed_for(state) is None and not own.member_at(flags.peers[name])
        }
    # The flags may list only this member, although its cluster has grown since.
    unlisted = heard.met.difference(flags.urls, *flags.peers.values())
    silent = {url: frozenset([url]) for url in sorted(unlisted) if not heard.at([url])}
    return silent | {
        state.name: frozenset()
        for state in heard.waiting
        if state.name not in flags.peers and state.cluster and state.members
        if not are_different_tokens(flags.token, state.token)
    }


def _rank_as_founder(state: State, name: str) -> tuple[object, ...]:
    """The best data wins. etcd's most recent log has every acknowledged write, as in an election.

    A quorum would be enough for that, but two members could hear different ones.
    """
    return state.etcd or (), bool(state.cluster), state.member, name


def _etcd_term(states: Sequence[State]) -> Position:
    """Clients such as Patroni reject a member whose term is lower than one that they have seen."""
    return Position(max((state.etcd.term for state in states if state.etcd), default=0))


# -- Intact files


def _intact(flags: Flags, own: State, heard: Heard, clusters: Sequence[Cluster]) -> Decision:
    member = own.get(own.member)
    if member is None:
        return Decision(Row.INTACT)  # It was removed, but its peers may need it to learn that.
    twin = heard.at(member.peerURLs)  # The process at the seat is the member.
    if twin and twin.member == own.member and own.is_same_cluster(twin):
        return Decision(Row.DUPLICATE, seat=member)
    is_new_here = _is_brought_here(flags, own)
    if is_new_here and flags.peers and not any(map(own.member_at, flags.peers.values())):
        return Decision(Row.FOREIGN, seat=member)
    imminent = (each for each in heard.imminent_clusters() if concerns(flags, own, each))
    for cluster in (*clusters, *imminent):
        if not own.is_same_cluster(cluster.state) and _yields_to(flags, own, cluster):
            return Decision(Row.RIVAL, cluster)
    for report in heard.reports:
        for cluster in (*Heard([report]).clusters(), *Heard([report]).imminent_clusters()):
            if _yields_to_copy(flags, own, cluster):
                return Decision(Row.RIVAL, cluster)
    if any(_yields_to_etcd(own, state) for state in heard.states if state.etcd):
        return Decision(Row.RIVAL)
    if (own.is_lone_voter or is_new_here) and not _has_listened(flags, own, heard):
        return Decision(Row.LISTENING)
    return _open(own, heard)


def _open(own: State, heard: Heard) -> Decision:
    """These files may be an older copy, so they elect no log that lacks a peer's committed writes.

    A rightful leader has those anyway.
    """
    peers = [s for s in heard.states if s.origin == own.origin != 0 and sealed_for(s) is None]
    silent = {voter.ID for voter in own.voters} - {own.member, *(state.member for state in peers)}
    has_leader = any(map(_has_leader, peers))
    if own.origin and silent and not has_leader and heard.seconds < LISTEN_SECONDS:
        return Decision(Row.LISTENING)
    logs = (state.lineage for state in peers if not conflict(own.lineage, state.lineage))
    floor = Position.furthest(*(Position(0, log.term, log.index) for log in logs))
    return Decision(Row.INTACT, floor=floor)


def _yields_to(flags: Flags, own: State, other: Cluster) -> bool:
    """At most one of two clusters yields: equal sets of voters have only one majority, and
    otherwise the rank is the same from both sides.
    """
    theirs = other.state
    is_succession = theirs.origin in own.past.origins or own.origin in theirs.past.origins
    if is_succession and (own.urls & theirs.urls or not _list_each_other(flags, other)):
        return False  # The older one is replaced, or they have nothing to do with each other.
    is_related = own.is_kin(theirs) or _list_each_other(flags, other)
    if len(theirs.members) == 1 and not is_related:
        return False  # Two lone members with the default peer URL are no rivals.
    seats = [flags.urls if own.member == each.ID else each.peerURLs for each in own.voters]
    taken = [theirs.member_at(urls) for urls in seats]
    is_same_id = own.cluster == theirs.cluster
    is_larger = is_same_id and len(theirs.voters) > len(own.voters)
    if all(seat and not seat.isLearner for seat in taken) and (other.has_leader or is_larger):
        return True
    is_rival = is_related or (is_same_id and any(taken))
    return is_rival and other.has_leader and _rank_as_rival(theirs) > _rank_as_rival(own)


def _yields_to_copy(flags: Flags, own: State, other: Cluster) -> bool:
    theirs = other.state
    if not (_are_copies(own, theirs) and _list_each_other(flags, other)):
        return False
    return (_rank_as_rival(theirs), theirs.name) > (_rank_as_rival(own), flags.name)


def _rank_as_rival(state: State) -> tuple[int, ...]:
    """A cluster without writes stops, or else the smaller, or the one that does not serve yet."""
    is_serving = _has_leader(state) and state.is_lone_voter
    has_writes = state.revision > FIRST_REV
    return has_writes, len(state.voters), len(state.members), is_serving, state.origin


def _yields_to_etcd(own: State, etcd: State) -> bool:
    """Whether this cluster was founded empty because etcd's volume was late."""
    if own.source or own.adopted or own.past.origins or not own.index or own.get(etcd.member):
        return False
    return len(own.members) == 1 or own.cluster == etcd.cluster
