"""The checks on who serves: quorum, and the members that are down, waiting or being repaired.

A waiting member knows best what it needs, so its own advice is passed on unchanged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from esker.analyzer.advice import Severity
from esker.doctor.facts import MemberFacts, Wait
from esker.doctor.problems import Check, Members, Problem, count_of, endpoints_of

_IF_IT_EXITS = "If one exits, the last line of its log says what to do."
_CHECK_PEERS = (
    "Check that they can reach the other members' peer URLs. Their logs say why they cannot: look"
    " for a firewall, a rejected peer certificate or a stalled disk."
)


def examine(
    members: Members, unlisted: Members, clusters: Sequence[Sequence[str]]
) -> Iterator[Problem]:
    """`members` is empty if nobody has sent the member list. Then `unlisted` is all there is."""
    has_leader = any(member.leader for member in members)
    yield from _separate(clusters)
    yield from _waiting([*members, *unlisted], has_leader=has_leader)
    yield from _quorum(members) if members else _without_list(unlisted)
    yield from _connection_limits(members)
    yield from _repairs(members)


def _waiting(members: Members, *, has_leader: bool) -> Iterator[Problem]:
    alike: dict[Wait, list[MemberFacts]] = defaultdict(list)
    for member in members:
        if member.wait and (member.wait.is_sealed or not member.is_repairing):
            alike[member.wait].append(member)
    for wait, waiting in alike.items():
        yield Problem(
            Check.MEMBER_SEALED if wait.is_sealed else Check.MEMBER_WAITING,
            Severity.CRITICAL if wait.is_sealed or not has_leader else Severity.WARNING,
            f"{count_of(waiting)} running, but {wait.reason}.",
            f"{wait.advice.removesuffix('.')}.",
            endpoints_of(waiting),
        )


def _without_list(endpoints: Members) -> Iterator[Problem]:
    """Without a leader, nobody can log in to ask for the member list."""
    if down := [each for each in endpoints if each.error and not each.wait]:
        what = f"{count_of(down)} unreachable ({_reasons(down)})."
        solution = f"Start what is down. {_IF_IT_EXITS}"
        yield Problem(Check.MEMBER_DOWN, Severity.WARNING, what, solution, endpoints_of(down))
    if leaderless := [each for each in endpoints if not each.error]:
        solution = (
            f"{_CHECK_PEERS} Start the members that are down. If most are gone for good, run `esker"
            " recover` beside a survivor."
        )
        if any(each.wait for each in endpoints):
            solution = "Follow the advice for the members that are waiting."
        yield _no_leader(leaderless, solution)


def _quorum(members: Members) -> Iterator[Problem]:
    voters = [member for member in members if not member.is_learner]
    up, quorum = sum(not member.is_silent for member in voters), len(voters) // 2 + 1
    absent = [member for member in members if member.is_silent and not member.is_repairing]
    down = [member for member in absent if not member.wait]
    is_esker = any(member.is_esker for member in members)
    # A member that has a leader proves that there is a quorum, whatever can be reached from here.
    if up < quorum and not any(member.leader for member in members):
        if len(down) < len(absent):
            solution = "Follow the advice for the members that are waiting."
            if down:
                solution = f"Start {', '.join(endpoints_of(down))}. {solution}"
        else:
            rebuild = "restart one survivor with --force-new-cluster"
            solution = (
                f"Start at least {quorum - up} of these members with its data, or restore the"
                " network. Membership cannot change without quorum. If they are gone for good,"
                f" {'run `esker recover` beside a survivor' if is_esker else rebuild}, or restore a"
                " backup."
            )
        yield Problem(
            Check.QUORUM_LOST,
            Severity.CRITICAL,
            f"The cluster has lost quorum and rejects writes: {up} of {len(voters)} voting members"
            f" take part, and it needs {quorum} ({_reasons(absent)}).",
            solution,
            endpoints_of(absent),
        )
        return
    yield from _down(down, spare=up - quorum, is_esker=is_esker)
    if leaderless := [member for member in members if not member.error and not member.leader]:
        yield _no_leader(leaderless, _CHECK_PEERS)
    if len(voters) == 2 and not any(member.is_repairing or member.wait for member in members):
        learners = [member for member in members if member.is_learner]
        solution = "Add a third member: `eskerctl member add`."
        if any(not learner.error for learner in learners):
            solution = "Promote a learner: `eskerctl member promote ID`."
        elif learners:
            solution = f"Start {learners[0].endpoint}. If it is gone, remove it, and add another."
        what = "A cluster with two voting members loses quorum if either fails."
        yield Problem(Check.TWO_MEMBERS, Severity.WARNING, what, solution)


def _no_leader(members: Members, solution: str) -> Problem:
    what = "Members without a leader are rejecting writes."
    return Problem(Check.NO_LEADER, Severity.CRITICAL, what, solution, endpoints_of(members))


def _down(down: Members, *, spare: int, is_esker: bool) -> Iterator[Problem]:
    """Report the members that do not respond, in a cluster that has quorum."""
    if failed := [member for member in down if member.started]:
        what = f"{count_of(failed)} unreachable ({_reasons(failed)})."
        repair = "repairs itself" if is_esker else "needs `member remove` and `member add`"
        solution = f"Start what is down. A member that has lost its data {repair}. {_IF_IT_EXITS}"
        if spare < 0:
            what += " The cluster has a leader, so some of them are probably running."
            solution = "Check that their client URLs work from here, or list others in --endpoints."
        elif spare == 0 and not all(member.is_learner for member in failed):
            what += " One more failure will stop all writes."
        yield Problem(Check.MEMBER_DOWN, Severity.WARNING, what, solution, endpoints_of(failed))
    if unstarted := [member for member in down if not member.started]:
        solution = (
            "Start it with the settings that `member add` printed, or undo that with"
            " `eskerctl member remove`. Unless it is a learner, it counts as a failed member."
        )
        yield Problem(
            Check.MEMBER_NOT_STARTED,
            Severity.ADVICE if all(each.is_learner for each in unstarted) else Severity.WARNING,
            f"{count_of(unstarted)} in the member list without ever having started.",
            solution,
            endpoints_of(unstarted),
        )


def _repairs(members: Members) -> Iterator[Problem]:
    if repairing := [member for member in members if member.is_repairing]:
        yield Problem(
            Check.REPAIRING,
            Severity.ADVICE,
            f"{count_of(repairing)} being repaired, and will vote again once it has a copy.",
            "Wait. If that takes long, check that the member is running, and read its log.",
            endpoints_of(repairing),
        )
    if repeated := [member for member in members if member.repairs > 1]:
        yield Problem(
            Check.REPEATED_REPAIRS,
            Severity.ADVICE,
            f"A member has needed {max(member.repairs for member in repeated)} repairs.",
            "Check its disk and its memory. Its log has the reasons.",
            endpoints_of(repeated),
        )


def _separate(clusters: Sequence[Sequence[str]]) -> Iterator[Problem]:
    if len(clusters) > 1:
        yield Problem(
            Check.SEPARATE_CLUSTERS,
            Severity.CRITICAL,
            f"The endpoints belong to {len(clusters)} separate clusters, so a client sees different"
            f" data on each: {'; '.join(', '.join(endpoints) for endpoints in clusters)}.",
            "If they should be one, compare their keys and choose the one to keep. Stop the other"
            " members, move their data directories away, and add them with `eskerctl member add`.",
            [endpoint for endpoints in clusters for endpoint in endpoints],
        )


def _connection_limits(members: Members) -> Iterator[Problem]:
    if crowded := [member for member in members if member.is_at_connection_limit]:
        yield Problem(
            Check.CONNECTION_LIMIT,
            Severity.WARNING,
            f"{count_of(crowded)} running, but refusing new clients ({_reasons(crowded)}).",
            "Look for a client that leaks connections, for example with `ss -tn` on that machine."
            " If the load is legitimate, restart one member at a time with a higher LimitNOFILE=.",
            endpoints_of(crowded),
        )


def _reasons(members: Members) -> str:
    return "; ".join(dict.fromkeys(member.error for member in members))
