"""What a starting member decides if it has a cluster spec. These rules precede those of `decide`.

    the spec requests a recovery ──► every member stops and waits
                                     one forces or restores a cluster of its own
                                     the others offer it new IDs, and join as in a scale-up

A member records a recovery when it carries it out, or joins a cluster that has recorded it. That
makes a request happen once. The files of another cluster are given up only for a cluster that has
recorded a request. If they may have writes of their own, the spec must still have that request, and
that cluster must have replaced theirs.

A restore that was withdrawn is recorded too, and refused from then on. A rollback of the spec would
otherwise discard all writes since. A survivor needs no such rule, as it must have the latest data.
"""

from __future__ import annotations

from msgspec.structs import replace

from esker.node.membership.decision import (
    LISTEN_SECONDS,
    Action,
    Decision,
    Reason,
    decide,
    keep_if_conflicting,
)
from esker.node.membership.facts import (
    Cluster,
    Condition,
    Directory,
    Flags,
    Heard,
    are_different_tokens,
    clusters_in,
)
from esker.node.membership.kinship import share_an_ancestor
from esker.node.membership.peers import Description
from esker.node.membership.spec import Recovery, Spec, Voters
from esker.raft.core.types import Position

SILENCE_SECONDS = 10.0
"""How long a recovery waits for a silent member, which may be restarting with more recent data."""
_STARTING_OVER = (Reason.NEW, Reason.MISSING_PEERS, Reason.REQUESTED, Reason.NO_SURVIVOR)
"""The decisions that found or restore a cluster, or advise how to."""
_ATTEMPT = " (attempt "


def decide_by_spec(flags: Flags, spec: Spec | None, directory: Directory, heard: Heard) -> Decision:
    """Like `decide`. `spec` is None if it is unreadable. Otherwise the peers in `flags` are its
    other members. `flags.is_existing` only keeps this member from starting a new cluster.
    """
    if directory.condition in (Condition.RESTORING, Condition.TAKEN, Condition.ETCD):
        return decide(flags, directory, heard)
    if spec is None and directory.has_lost_record:
        return Decision(Action.WAIT, Reason.UNRECORDED)
    files, recovery = directory.state, spec.recovery if spec else None
    # The record of an unlisted member counts too: it may be the last one with any data.
    others = [*(report.state for report in heard.reports), *filter(None, [heard.former])]
    related = [state for state in others if not are_different_tokens(flags.token, state.token)]
    if recovery and not any(recovery.request in state.recoveries for state in (files, *related)):
        if directory.has_lost_record:
            return Decision(Action.WAIT, Reason.UNRECORDED)
        return _recover(flags, recovery, directory, heard)
    listed = [state for state in map(heard.at, flags.peers.values()) if state in related]
    later = [state for state in related if _is_later(state, files, recovery)]
    is_superseded = bool(later) and not directory.is_empty
    current = [
        cluster
        for cluster in clusters_in(report for report in heard.reports if report.state in listed)
        if not any(_is_later(state, cluster.state, recovery) for state in (files, *later))
    ]
    for cluster in current:
        if _is_later(cluster.state, files, recovery) and not directory.is_empty:
            return _after_recovery(flags, recovery, directory, heard, cluster)
        if not is_superseded and _is_outside(flags, directory, cluster):
            return keep_if_conflicting(files, _with_new_id(flags, heard, cluster))
    if is_superseded:
        return Decision(Action.WAIT, Reason.RECOVERED)
    decision = decide(flags._replace(is_existing=False), directory, heard)
    if flags.is_existing and decision.reason in (Reason.NEW, Reason.MISSING_PEERS):
        return Decision(Action.WAIT, Reason.NOT_A_FOUNDER)
    has_only_record = recovery and not any(recovery.request in each.recoveries for each in related)
    if decision.reason is Reason.DIVERGED and has_only_record:
        return Decision(Action.EXIT, Reason.ONLY_RECORD)
    for cluster in current:
        if decision.action is Action.OPEN and _would_compete(flags, directory, heard, cluster):
            return Decision(Action.EXIT, Reason.SUPERSEDED, cluster)
    return decision


def withdrawn_restores(directory: Directory, heard: Heard) -> set[str]:
    """Those that any member knows of. One is enough, because a restore must hear from all."""
    states = (directory.state, *(report.state for report in heard.reports))
    return {request for state in states for request in state.withdrawn}


def recovery_name(recovery: Recovery, heard: Heard) -> str:
    """What this process writes to the fence. A request may be repeated once its record is lost."""
    return f"{recovery.request}{_ATTEMPT}{heard.process:x})"


def heed_fence(fence: str, directory: Directory, heard: Heard, decision: Decision) -> Decision:
    """Wait, if `decision` would run, force or join a cluster that has not recorded `fence`.

    To a majority of the old members, a silent survivor looks like one member that is down. A new
    survivor is no exception, because a rollback can bring back a request that was a mistake.
    """
    if not fence or (decision.recovery and fence == recovery_name(decision.recovery, heard)):
        return decision
    if decision.action in (Action.OPEN, Action.FORCE):
        state = directory.state
    elif decision.action in (Action.FOUND, Action.JOIN, Action.REPLACE) and decision.cluster:
        state = decision.cluster.state
    else:
        return decision
    if state.fence == fence:
        return decision
    return Decision(Action.WAIT, Reason.FENCED, recovery=decision.recovery)


def heed_pod(noted: str, directory: Directory, heard: Heard, decision: Decision) -> Decision:
    """Like `heed_fence`, for the recovery that a pod without the API has `noted` itself.

    Its kubelet's fence may be older. It may still join a cluster that was recovered again.
    """
    if decision.action is not Action.OPEN and decision.cluster:
        request = noted.rpartition(_ATTEMPT)[0]
        state = decision.cluster.state
        if request in state.recoveries and request != state.fence.rpartition(_ATTEMPT)[0]:
            return decision
    return heed_fence(noted, directory, heard, decision)


def heed_roster(roster: set[str], flags: Flags, decision: Decision) -> Decision:
    """Wait, if `decision` would start over without asking a member in `roster`.

    A spec that has shrunk to its empty members looks like that of a new installation. A restore
    that was left in it looks like a new request, even to a member with files, since they may be of
    another history. Only a survivor with data goes ahead, because it was named to do without them.
    """
    dropped = sorted(roster - {flags.name, *flags.peers})
    if not dropped or decision.action is Action.FORCE or decision.reason not in _STARTING_OVER:
        return decision
    peers = dict.fromkeys(dropped, frozenset[str]())
    return Decision(Action.WAIT, Reason.DROPPED, peers=peers, recovery=decision.recovery)


def heed_voters(voters: Voters, directory: Directory, heard: Heard, decision: Decision) -> Decision:
    """Wait or set a floor, if `decision` would open files that the cluster has outgrown.

    A member that has merely missed a scale-up follows the leader once there is one, but an only
    voter would elect itself. That leader may fail at once, so the entry in `voters` becomes the
    member's floor. It is committed, and so holds up no rightful candidate.

    The result has a `cluster` only if a peer has reported growth that `voters` lacks.
    """
    is_unaware = decision.reason is Reason.INTACT and voters.count == 1
    if is_unaware and (peer := _promoted_learner(directory.state, heard)):
        return Decision(Action.WAIT, Reason.OUTGROWN, Cluster(peer))
    if decision.action is not Action.OPEN or not is_outgrown(directory, voters):
        return decision
    files, floor = directory.state, Position(last_term=voters.term, last_index=voters.index)
    is_behind = directory.origin == voters.origin and files.position.last < floor.last
    # Any member may miss one promotion, and the cluster may need its vote.
    is_needed = is_behind and len(files.voters) >= voters.count - 1
    if len(files.voters) == 1 or not (is_needed or heard.has_leader(files)):
        return Decision(Action.WAIT, Reason.OUTGROWN)
    peers = (report.state for report in heard.reports if files.is_same_cluster(report.state))
    if voters.origin not in (directory.origin, *(state.origin for state in peers)):
        return decision  # The entry is in the log of another cluster.
    return Decision(Action.OPEN, Reason.OUTGROWN, floor=floor)


def heed_progress(
    voters: Voters, directory: Directory, heard: Heard, decision: Decision
) -> Decision:
    """Set a floor, if `decision` would open files that lack the entry `voters.progress`.

    One member like that has only been down, but a quorum of them are old copies. The entry is
    committed, so every rightful candidate has it. An only voter would elect itself, so it waits.
    """
    files = directory.state
    if decision.action is not Action.OPEN or not lacks_progress(directory, voters):
        return decision
    if files.voters == [files.member]:
        return Decision(Action.WAIT, Reason.BEHIND)
    if decision.reason is Reason.INTACT and not heard.has_leader(files):
        decision = decision._replace(reason=Reason.BEHIND)
    return decision._replace(floor=Position.furthest(decision.floor, Position(0, *voters.progress)))


def lacks_progress(directory: Directory, voters: Voters) -> bool:
    """Whether these files are of the cluster in `voters`, and their log is behind its entry."""
    files = directory.state
    is_same_log = (directory.origin, files.fence) == (voters.origin, voters.fence)
    return is_same_log and files.position.last < voters.progress


def _promoted_learner(files: Description, heard: Heard) -> Description | None:
    """If these are an only voter's files, a learner that now votes and is beyond their log."""
    learners = {member.ID for member in files.members if member.isLearner}
    if len(files.voters) != 1 or files.member in learners:
        return None
    for peer in (report.state for report in heard.reports if _share_a_log(report.state, files)):
        is_promoted = peer.member in learners and peer.member in peer.voters
        if is_promoted and peer.index > files.position.last_index:
            return peer
    return None


def is_outgrown(directory: Directory, voters: Voters) -> bool:
    """Whether these are a voter's files from before the cluster grew to `voters`.

    Such copies have a smaller quorum, which need not overlap with the cluster's. Files from before
    or after a recovery are up to `heed_fence`.
    """
    files = directory.state
    has_fewer = len(files.voters) < voters.count or len(files.members) < voters.members
    if not has_fewer or files.member not in files.voters or files.fence != voters.fence:
        return False
    if directory.origin != voters.origin:
        return True
    if files.index < voters.index:
        return files.position.last_index < voters.index  # The log may be ahead of the database.
    # Unless the fence has missed a scale-down, a copy has gone on by itself.
    return len(directory.removed) <= voters.removed


def _would_compete(flags: Flags, directory: Directory, heard: Heard, cluster: Cluster) -> bool:
    """Whether opening these files could revive an unrelated history beside a recovered `cluster`.

    A recovery cannot record a history whose members were all down. A majority of them would elect a
    leader, and then stop the recovered cluster for being the smaller one.
    """
    files = directory.state
    if share_an_ancestor(files, cluster.state):
        return False  # These files may be the later recovery, and `kinship` ranks the two.
    has_run_here = directory.condition is not Condition.RESTORED and bool(flags.urls & files.urls)
    is_recovered = cluster.has_leader and bool(cluster.state.recoveries)
    return is_recovered and has_run_here and not heard.has_leader(files)


def _is_later(one: Description, other: Description, recovery: Recovery | None) -> bool:
    """Whether `one` has been recovered since `other`. If each has a request that the other lacks,
    only the spec can tell.
    """
    if recovery and (recovery.request in one.recoveries) != (recovery.request in other.recoveries):
        return recovery.request in one.recoveries
    if other.origin:
        is_descendant = other.origin == one.origin or one.has_replaced(other.origin)
    else:  # It has no files, unreadable ones, or has not started yet.
        is_descendant = bool(other.recoveries) or not other.source
    return is_descendant and set(one.recoveries) > set(other.recoveries)


def _after_recovery(
    flags: Flags, recovery: Recovery | None, directory: Directory, heard: Heard, later: Cluster
) -> Decision:
    """Give up files for a `later` cluster, unless they may have writes that nobody has asked to
    discard.

    Only the request keeps the old members from serving. Without it, intact files stay down, and
    damaged ones are compared with the log of `later`. A removed member has taken no writes.

    Files that have lost their record may be from after the recovery, and have writes that `later`
    has lost since, or from a recovery that it has forgotten. So they are compared too, unless they
    are known to be from before it. The WAL's origin counts as well, because the database may be
    missing or an older copy.
    """
    files, origin = directory.state, later.state.origin
    is_usable = directory.can_be_forced or directory.condition is Condition.DIVERGED
    is_from_after = origin != 0 and origin in (files.origin, directory.logged_origin)
    is_requested = recovery is not None and recovery.request not in files.recoveries
    if is_usable and not is_from_after:
        if not is_requested:
            return Decision(Action.EXIT, Reason.SUPERSEDED, later)
        is_replaced = later.state.has_replaced(files.origin)
        if (files.origin or directory.is_unidentified) and not is_replaced:
            peers = {name: urls for name, urls in flags.peers.items() if urls & later.heard_at}
            return Decision(Action.WAIT, Reason.TWO_HISTORIES, later, peers=peers)
    joining = _with_new_id(flags, heard, later)
    is_covered = is_requested and _is_from_before(directory, later.state)
    if is_from_after or (directory.condition is Condition.DAMAGED and not is_covered):
        return keep_if_conflicting(replace(files, origin=origin), joining)
    return joining


def _is_from_before(directory: Directory, later: Description) -> bool:
    """Whether `later` has replaced these files' cluster, or knows the recovery that made it."""
    files = directory.state
    origins = {files.origin, directory.logged_origin} - {0}
    if origins and all(map(later.has_replaced, origins)):
        return True
    return bool(files.recoveries) and set(files.recoveries) < set(later.recoveries)


def _is_outside(flags: Flags, directory: Directory, cluster: Cluster) -> bool:
    """Whether this member has never been in `cluster`, or was removed from it."""
    files = directory.state
    if directory.condition is Condition.DIVERGED or directory.is_unidentified:
        return False
    if not files.cluster:
        return cluster.seat_of(flags) is None
    is_current = files.is_same_cluster(cluster.state) and cluster.state.index >= files.index
    return is_current and cluster.get(files.member) is None


def _with_new_id(flags: Flags, heard: Heard, cluster: Cluster) -> Decision:
    seat = cluster.seat_of(flags)
    if seat is None:
        return Decision(Action.REPLACE, Reason.NOT_ADDED, cluster)
    if heard.new_id == seat.ID:
        return Decision(Action.JOIN, Reason.REPLACED, cluster, seat)
    if not flags.may_repair:
        return Decision(Action.EXIT, Reason.NO_REPAIR, cluster, seat)
    return Decision(Action.REPLACE, Reason.SEAT_USED, cluster, seat)


def _recover(flags: Flags, recovery: Recovery, directory: Directory, heard: Heard) -> Decision:
    files, has_data = directory.state, directory.can_be_forced
    # The members in the files count too, since the spec may have dropped them just now.
    former = [each for each in files.members if each.name and flags.urls.isdisjoint(each.peerURLs)]
    urls = {each.name: frozenset(each.peerURLs) for each in former} | dict(flags.peers)
    # A member that has fallen silent may be restarting, so its last word still counts.
    peers = {name: heard.last_at(each)[0] for name, each in urls.items()}

    def decision(action: Action, reason: Reason, *names: str) -> Decision:
        return Decision(action, reason, peers={n: urls[n] for n in names}, recovery=recovery)

    def has_stopped(name: str) -> bool:
        if state := heard.at(urls[name]):
            return state.awaits == recovery.request
        # If this member was wiped, a silent one may be the only one to know that the restore was
        # carried out long ago.
        is_needed = recovery.snapshot and name in flags.peers
        return not is_needed and heard.last_at(urls[name])[1] >= SILENCE_SECONDS

    if recovery.by != flags.name:
        return decision(Action.WAIT, Reason.RECOVERING)
    if recovery.request in withdrawn_restores(directory, heard):
        return decision(Action.WAIT, Reason.WITHDRAWN)
    if missing := [name for name in peers if not has_stopped(name)]:
        return decision(Action.WAIT, Reason.NOT_STOPPED, *missing)
    if recovery.snapshot:
        has_files = any(state and state.cluster for state in peers.values())
        if flags.is_existing and directory.is_empty and not has_files:
            return decision(Action.WAIT, Reason.NOT_A_FOUNDER)
        if heard.seconds < LISTEN_SECONDS:  # An unlisted member with the record may make contact.
            return decision(Action.WAIT, Reason.LISTENING)
        return decision(Action.RESTORE, Reason.REQUESTED)
    rivals = {name: state for name, state in peers.items() if state and _has_data(state)}
    better = {
        name: (len(state.recoveries), state.position.last)
        for name, state in rivals.items()
        if not has_data or _has_more_recent_data(state, files)
    }
    if better:
        best = max(better, key=better.__getitem__)
        # A cluster that was replaced may have served again, and then has the latest writes.
        if any(_is_successor(rivals[best], state) for state in (files, *rivals.values())):
            return decision(Action.WAIT, Reason.OLD_SURVIVOR, best)
        return decision(Action.WAIT, Reason.WRONG_SURVIVOR, best)
    if not has_data:
        return decision(Action.WAIT, Reason.NO_SURVIVOR)
    if unrelated := [name for name, state in rivals.items() if not _are_comparable(state, files)]:
        return decision(Action.WAIT, Reason.TWO_HISTORIES, *unrelated)
    return decision(Action.FORCE, Reason.REQUESTED)


def _has_data(state: Description) -> bool:
    """A member that offers a new ID names the cluster that it wants to join, not its own."""
    return bool(state.cluster) and not state.is_damaged and not state.new_id


def _are_comparable(one: Description, other: Description) -> bool:
    return _share_a_log(one, other) or _is_successor(one, other) or _is_successor(other, one)


def _has_more_recent_data(one: Description, other: Description) -> bool:
    if _share_a_log(one, other):
        return one.position.last > other.position.last
    return _is_successor(one, other)


def _is_successor(new: Description, old: Description) -> bool:
    return new.has_replaced(old.origin) and set(new.recoveries) > set(old.recoveries)


def _share_a_log(one: Description, other: Description) -> bool:
    """A recovery starts a new log, possibly before its database has a new origin."""
    has_same_record = set(one.recoveries) == set(other.recoveries)
    return one.is_same_cluster(other) and has_same_record and one.has_diverged == other.has_diverged
