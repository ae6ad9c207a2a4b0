"""The rules for a member with a cluster spec, case by case."""

from __future__ import annotations

from math import inf
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from esker.node.apply.lineage import Summary
from esker.node.config.load import load
from esker.node.membership.by_spec import (
    decide_by_spec,
    heed_fence,
    heed_progress,
    heed_roster,
    heed_voters,
)
from esker.node.membership.decision import Action, Decision, Reason
from esker.node.membership.facts import Condition, Directory, Heard, Report
from esker.node.membership.peers import Description
from esker.node.membership.spec import (
    Recovery,
    Spec,
    SpecSource,
    Voters,
    parse_spec,
    restore_request,
)
from esker.node.membership.survey import announcement
from esker.raft.core.types import Position
from tests.unit.node.membership.world import directory_of, flags_of, real_state, url

SURVIVOR, RESTORE = Recovery("survivor: n1", "n1"), Recovery("restore: x", "n1", "x")
N1, N2, N3 = real_state("n1").members
NEW_ID = 77
ORIGIN = real_state("n1").origin
RECOVERED = {"cluster": 5, "origin": 5, "recoveries": ["r"], "replaced": [ORIGIN]}


def files(name: str, kind: str = "intact", **changes: Any) -> Directory:
    if kind == "diverged":
        return Directory(Condition.DIVERGED, Description(0, [], **changes))
    directory = directory_of(name, kind)
    return directory._replace(state=replace(directory.state, **changes))


def decide(
    name: str,
    directory: Directory,
    recovery: Recovery | None = None,
    seconds: float = inf,
    **peers: Description,
) -> Decision:
    heard = Heard([Report(state, url(peer)) for peer, state in peers.items()], seconds)
    flags = flags_of(name, "all members")
    return decide_by_spec(flags, Spec({}, recovery), directory, heard._replace(new_id=NEW_ID))


def stopped(name: str, directory: Directory, recovery: Recovery) -> Description:
    decision = decide(name, directory, recovery)
    assert decision.reason is Reason.RECOVERING
    return announcement(flags_of(name, "all members"), directory, decision, Heard())


def alone(**changes: Any) -> Description:
    """n1 as the only member of its cluster."""
    return replace(
        real_state("n1"), **{"members": [N1], "index": 200, "has_leader": True} | changes
    )


@pytest.mark.parametrize(
    ("own", "other", "reason"),
    [
        (files("n1"), files("n2"), Reason.REQUESTED),
        (files("n1"), files("n2", "empty"), Reason.REQUESTED),
        (files("n1"), files("n2", position=Position(1, 1, 1)), Reason.WRONG_SURVIVOR),
        (files("n1"), files("n2", members=[], position=Position(1, 1, 1)), Reason.REQUESTED),
        (files("n1", "empty"), files("n2", position=Position(1, 1, 1)), Reason.WRONG_SURVIVOR),
        (files("n1", "damaged"), files("n2", position=Position(1, 1, 1)), Reason.WRONG_SURVIVOR),
        (files("n1", "empty"), files("n2", "empty"), Reason.NO_SURVIVOR),
        (files("n1"), files("n2", **RECOVERED), Reason.OLD_SURVIVOR),
        (files("n1", **RECOVERED), files("n2", position=Position(1, 1, 1)), Reason.REQUESTED),
        (files("n1", members=[N2, N3]), files("n2", "damaged"), Reason.NO_SURVIVOR),
    ],
    ids=[
        *("equal", "other empty", "behind", "other has only a floor"),
        *("empty", "damaged", "both empty", "other is restored", "other is older", "removed"),
    ],
)
def test_who_may_be_the_survivor(own: Directory, other: Directory, reason: Reason) -> None:
    assert decide("n1", own, SURVIVOR, n2=stopped("n2", other, SURVIVOR)).reason is reason


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param({}, {"cluster": 5}, id="another cluster"),
        pytest.param({}, {"origin": 5, "position": Position(1, 1, 1)}, id="founded anew"),
        pytest.param({"origin": 9}, RECOVERED, id="started over"),
        pytest.param({"origin": 2}, RECOVERED, id="started over with a slow clock"),
        pytest.param(
            {"origin": 9, "recoveries": ["q", "r"]}, RECOVERED, id="the same request in both"
        ),
        pytest.param({"origin": 9, "recoveries": ["q"]}, RECOVERED, id="separate recoveries"),
        pytest.param({"cluster": 5, "origin": 5}, RECOVERED, id="a lost record"),
        pytest.param({}, {"has_diverged": True, "position": Position(1, 1, 1)}, id="a fork"),
    ],
)
def test_no_survivor_is_forced_over_data_that_may_be_more_recent(
    one: dict[str, Any], other: dict[str, Any]
) -> None:
    for own, peer in ((one, other), (other, one)):
        n2 = stopped("n2", files("n2", **peer), SURVIVOR)
        decision = decide("n1", files("n1", **own), SURVIVOR, n2=n2)
        assert (decision.action, list(decision.peers)) == (Action.WAIT, ["n2"])
        assert decision.reason is Reason.TWO_HISTORIES


@pytest.mark.parametrize("recovery", [SURVIVOR, RESTORE])
def test_a_recovery_waits_for_members_that_are_running_or_restarting(recovery: Recovery) -> None:
    n2 = stopped("n2", files("n2"), recovery)
    for decision in (
        decide("n1", files("n1"), recovery, n2=n2, n3=real_state("n3")),
        decide("n1", files("n1"), recovery, n2=n2, n3=replace(n2, awaits="another request")),
        decide("n1", files("n1"), recovery, 1.0, n2=n2),
    ):
        assert (decision.reason, list(decision.peers)) == (Reason.NOT_STOPPED, ["n3"])


@pytest.mark.parametrize("witness", ["n1", "n2", "n3", None])
def test_a_restore_is_refused_if_any_member_saw_it_withdrawn(witness: str | None) -> None:
    n1, n2, n3 = (
        files(name, withdrawn=[RESTORE.request if name == witness else "restore: y"])
        for name in ("n1", "n2", "n3")
    )
    peers = {"n2": stopped("n2", n2, RESTORE), "n3": stopped("n3", n3, RESTORE)}
    reason = decide("n1", n1, RESTORE, **peers).reason
    assert reason is (Reason.WITHDRAWN if witness else Reason.REQUESTED)


def test_a_recovery_waits_for_a_running_member_that_the_spec_has_dropped() -> None:
    heard = Heard([Report(real_state("n2"), url("n2"))], inf)
    decision = decide_by_spec(flags_of("n1", "only itself"), Spec({}, SURVIVOR), files("n1"), heard)
    assert (decision.reason, list(decision.peers)) == (Reason.NOT_STOPPED, ["n2"])


@pytest.mark.parametrize(
    ("position", "silence", "reason"),
    [
        (Position(), 1, Reason.NOT_STOPPED),
        (Position(), 11, Reason.REQUESTED),
        (Position(1, 1, 1), 11, Reason.WRONG_SURVIVOR),
    ],
)
def test_a_member_that_falls_silent(position: Position, silence: int, reason: Reason) -> None:
    last = {url("n2"): (stopped("n2", files("n2", position=position), SURVIVOR), 60.0)}
    heard, flags = Heard(seconds=60 + silence, last=last), flags_of("n1", "all members")
    assert decide_by_spec(flags, Spec({}, SURVIVOR), files("n1"), heard).reason is reason


@pytest.mark.parametrize(
    "own",
    [
        pytest.param(files("n1", members=[N1], cluster=5, origin=5), id="founded"),
        pytest.param(files("n1", cluster=5, origin=5, ancestor=1, source="x"), id="restored"),
        pytest.param(files("n1", "restored", ancestor=1, source="x"), id="restored just now"),
    ],
)
def test_a_cluster_that_has_started_over_ignores_the_record_on_an_old_volume(
    own: Directory,
) -> None:
    old = replace(real_state("n2"), origin=6, ancestor=1, recoveries=["r"], replaced=[1])
    assert decide("n1", own, n2=old).action is Action.OPEN


@pytest.mark.parametrize(
    "own",
    [files("n1", origin=9), files("n1", origin=10, recoveries=["q"], replaced=[9])],
    ids=["the first", "the second"],
)
def test_a_recovery_counts_although_its_clock_was_behind(own: Directory) -> None:
    recovered = files("n2", origin=5, recoveries=["q", "r"], replaced=[9, 10])
    n2 = stopped("n2", recovered, SURVIVOR)
    assert decide("n1", own, n2=n2).reason is Reason.RECOVERED
    assert decide("n1", own, SURVIVOR, n2=n2).reason is Reason.OLD_SURVIVOR


def test_an_empty_survivor_does_not_call_a_later_recovery_more_recent() -> None:
    n2, n3 = stopped("n2", files("n2"), SURVIVOR), stopped("n3", files("n3", **RECOVERED), SURVIVOR)
    decision = decide("n1", files("n1", "empty"), SURVIVOR, n2=n2, n3=n3)
    assert (decision.reason, list(decision.peers)) == (Reason.OLD_SURVIVOR, ["n3"])


def with_wal(origin: int, directory: Directory) -> Directory:
    return directory._replace(logged_origin=origin)


def only_a_wal(origin: int) -> Directory:
    return with_wal(origin, files("n2", "damaged", origin=0))


@pytest.mark.parametrize(("term", "is_conflicting"), [(2, False), (4, True)])
@pytest.mark.parametrize(
    ("own", "recovery", "is_compared"),
    [
        pytest.param(files("n2", origin=5, member=8), None, True, id="only the record is lost"),
        pytest.param(files("n2", origin=5, member=8), RESTORE, True, id="the same, requested"),
        pytest.param(only_a_wal(ORIGIN), None, True, id="a WAL, and no request"),
        pytest.param(only_a_wal(0), RESTORE, True, id="a WAL that does not say"),
        pytest.param(only_a_wal(5), RESTORE, True, id="a WAL from after"),
        pytest.param(with_wal(5, files("n2")), RESTORE, True, id="an old database"),
        pytest.param(only_a_wal(6), RESTORE, True, id="a WAL from a forgotten recovery"),
        pytest.param(
            with_wal(6, files("n2", "damaged", origin=ORIGIN)),
            RESTORE,
            True,
            id="the same, with an old database",
        ),
        pytest.param(files("n2", "damaged", origin=6), RESTORE, True, id="a database from one"),
        pytest.param(files("n2", "damaged", origin=ORIGIN), RESTORE, False, id="one from before"),
        pytest.param(files("n2", "damaged", origin=ORIGIN), None, True, id="the same, unrequested"),
        pytest.param(only_a_wal(ORIGIN), RESTORE, False, id="a WAL from before"),
        pytest.param(files("n2"), RESTORE, False, id="files from before"),
    ],
)
def test_a_recovery_discards_only_the_writes_from_before_it(
    own: Directory, recovery: Recovery | None, is_compared: bool, term: int, is_conflicting: bool
) -> None:
    own = own._replace(state=replace(own.state, lineage=Summary(100, term)))
    state = RECOVERED | {"recoveries": [RESTORE.request], "members": [N1, replace(N2, ID=7)]}
    decision = decide("n2", own, recovery, n1=alone(**state, lineage=Summary(200, 3)))
    is_kept = is_compared and is_conflicting
    assert decision.reason is (Reason.CONFLICT if is_kept else Reason.SEAT_USED)


def test_a_member_that_stays_down_says_if_only_it_has_the_record() -> None:
    own = files("n1", "diverged", recoveries=[RESTORE.request])
    assert decide("n1", own, RESTORE).reason is Reason.ONLY_RECORD
    assert decide("n1", own).reason is Reason.DIVERGED
    n2 = replace(real_state("n2"), recoveries=[RESTORE.request])
    assert decide("n1", own, RESTORE, n2=n2).reason is Reason.DIVERGED


def test_only_a_survivor_goes_on_without_a_silent_member() -> None:
    actions = [decide("n1", files("n1"), recovery).action for recovery in (SURVIVOR, RESTORE)]
    assert actions == [Action.FORCE, Action.WAIT]


def test_a_member_that_waits_for_a_recovery_helps_nobody_to_found_a_cluster() -> None:
    n2, n3 = (stopped(name, files(name, "empty"), RESTORE) for name in ("n2", "n3"))
    assert decide("n1", files("n1", "empty"), n2=n2, n3=n3).reason is Reason.MISSING_PEERS


@pytest.mark.parametrize("kind", ["intact", "damaged", "diverged"])
def test_files_from_before_a_recovery_are_never_served(kind: str) -> None:
    old, record = files("n2", kind), [RESTORE.request]
    starting = Description(0, [], recoveries=record, replaced=[ORIGIN])
    running = alone(**RECOVERED | {"recoveries": record})
    seated = replace(running, members=[N1, replace(N2, ID=NEW_ID, name="")])
    reasons = [decide("n2", old, RESTORE, n1=n1).reason for n1 in (starting, running, seated)]
    assert reasons == [Reason.RECOVERED, Reason.NOT_ADDED, Reason.REPLACED]
    assert decide("n2", old, None, n1=starting).reason is Reason.RECOVERED


@pytest.mark.parametrize(
    ("own", "recovery", "reason"),
    [
        pytest.param(files("n2"), None, Reason.SUPERSEDED, id="intact"),
        pytest.param(files("n2", "diverged"), None, Reason.SUPERSEDED, id="diverged"),
        pytest.param(
            files("n2", recoveries=[SURVIVOR.request]), SURVIVOR, Reason.SUPERSEDED, id="rollback"
        ),
        pytest.param(files("n2", "damaged"), None, Reason.NOT_ADDED, id="damaged"),
        pytest.param(files("n2", members=[N1]), None, Reason.NOT_ADDED, id="removed"),
        pytest.param(files("n2", "empty"), None, Reason.NOT_ADDED, id="empty"),
        pytest.param(
            files("n2", cluster=5, origin=5), None, Reason.NOT_ADDED, id="only the record is lost"
        ),
    ],
)
def test_once_the_request_is_cleared_usable_files_are_kept(
    own: Directory, recovery: Recovery | None, reason: Reason
) -> None:
    running = alone(**RECOVERED | {"recoveries": [RESTORE.request, SURVIVOR.request]})
    assert decide("n2", own, recovery, n1=running).reason is reason


@pytest.mark.parametrize(
    ("recovery", "reason"), [(RESTORE, Reason.NOT_ADDED), (None, Reason.SUPERSEDED)]
)
def test_a_restore_onto_empty_volumes_replaces_its_original(
    recovery: Recovery | None, reason: Reason
) -> None:
    running = alone(cluster=5, origin=5, ancestor=ORIGIN, recoveries=[RESTORE.request])
    assert decide("n2", files("n2"), recovery, n1=running).reason is reason


@pytest.mark.parametrize("kind", ["intact", "damaged", "empty"])
def test_a_fenced_cluster_is_neither_run_nor_joined(kind: str) -> None:
    own = files("n2", kind, fence="q")
    old = replace(real_state("n3"), fence="q", has_leader=True)
    decision = decide("n2", own, n3=old)
    assert decision.action in (Action.OPEN, Action.REPLACE)
    heeded = [heed_fence(fence, own, Heard(), decision) for fence in ("", "q", "r")]
    assert heeded == [decision, decision, Decision(Action.WAIT, Reason.FENCED)]


@pytest.mark.parametrize("kind", ["intact", "damaged", "empty"])
@pytest.mark.parametrize("recovery", [SURVIVOR, RESTORE])
def test_only_a_survivor_with_data_recovers_without_a_dropped_member(
    kind: str, recovery: Recovery
) -> None:
    own, flags = files("n1", kind), flags_of("n1", "all members")
    peers = {name: stopped(name, files(name, "empty"), recovery) for name in ("n2", "n3")}
    decision = decide("n1", own, recovery, inf, **peers)
    assert heed_roster({"n1", "n2"}, flags, decision) == decision
    expected = Reason.REQUESTED if (kind, recovery) == ("intact", SURVIVOR) else Reason.DROPPED
    assert heed_roster({"n1", "n4"}, flags, decision).reason is expected


@pytest.mark.parametrize(
    ("changes", "has_leader", "waits"),
    [
        pytest.param({}, False, True, id="three voters"),
        pytest.param({"members": [N1]}, True, True, id="only voter"),
        pytest.param({"members": [N1, replace(N2, isLearner=True)]}, True, True, id="growing"),
        pytest.param({"members": [replace(N1, isLearner=True), N2]}, False, False, id="learner"),
        pytest.param({"position": Position(1, 1, 199)}, False, True, id="log just behind"),
        pytest.param({"position": Position(1, 1, 200)}, False, False, id="current log"),
        pytest.param({"position": Position(1, 1, 200), "origin": 9}, True, True, id="another log"),
        pytest.param({"fence": "r"}, False, False, id="recovered since"),
    ],
)
def test_files_from_before_a_scale_up(
    changes: dict[str, Any], has_leader: bool, waits: bool
) -> None:
    own, opening = files("n1", **changes), Decision(Action.OPEN, Reason.INTACT)
    heard = Heard([Report(replace(real_state("n3"), has_leader=has_leader), url("n3"))])
    expected = Decision(Action.WAIT, Reason.OUTGROWN) if waits else opening
    assert heed_voters(Voters(5, 200, ORIGIN), own, heard, opening) == expected


@pytest.mark.parametrize("origin", [ORIGIN, 0], ids=["published", "not yet published"])
@pytest.mark.parametrize(
    ("counted", "floor"),
    [(ORIGIN, Position(0, 7, 200)), (9, Position())],
    ids=["the same cluster", "an earlier cluster"],
)
def test_files_from_before_a_scale_up_follow_a_leader(
    origin: int, counted: int, floor: Position
) -> None:
    own, opening = files("n1", origin=origin), Decision(Action.OPEN, Reason.INTACT)
    heard = Heard([Report(replace(real_state("n3"), has_leader=True), url("n3"))])
    decision = heed_voters(Voters(5, 200, counted, term=7), own, heard, opening)
    assert (decision.action, decision.floor) == (Action.OPEN, floor)


@pytest.mark.parametrize(
    ("count", "floor"),
    [(3, Position()), (4, Position(0, 7, 200))],
    ids=["no change", "one promotion"],
)
def test_a_member_that_is_only_behind_does_not_wait_for_a_leader(
    count: int, floor: Position
) -> None:
    opening = Decision(Action.OPEN, Reason.INTACT)
    decision = heed_voters(Voters(count, 200, ORIGIN, term=7), files("n1"), Heard(), opening)
    assert (decision.action, decision.floor) == (Action.OPEN, floor)


def test_files_from_before_a_learner_was_added_cannot_lead() -> None:
    """The fence may have missed its promotion."""
    opening, voters = Decision(Action.OPEN, Reason.INTACT), Voters(1, 200, ORIGIN, members=2)
    assert heed_voters(voters, files("n1", members=[N1]), Heard(), opening).action is Action.WAIT
    growing = files("n1", members=[N1, replace(N2, isLearner=True)])
    assert heed_voters(voters, growing, Heard(), opening) == opening
    two_repairs = Voters(3, 200, ORIGIN, term=7, members=5)
    decision = heed_voters(two_repairs, files("n1"), Heard(), opening)
    assert (decision.action, decision.floor) == (Action.OPEN, Position(0, 7, 200))


@pytest.mark.parametrize(("last_index", "action"), [(299, Action.WAIT), (300, Action.OPEN)])
def test_an_only_voter_waits_if_its_learner_was_promoted_beyond_its_log(
    last_index: int, action: Action
) -> None:
    members = [N1, replace(N2, isLearner=True)]
    own = files("n1", members=members, position=Position(1, 1, last_index))
    heard = Heard([Report(replace(real_state("n2"), members=[N1, N2], index=300), url("n2"))])
    voters = Voters(1, 200, ORIGIN, members=2)
    assert heed_voters(voters, own, heard, Decision(Action.OPEN, Reason.INTACT)).action is action


@pytest.mark.parametrize(("removed", "action"), [([8], Action.WAIT), ([8, 9], Action.OPEN)])
def test_only_a_removal_explains_fewer_voters_in_a_longer_log(
    removed: list[int], action: Action
) -> None:
    own = files("n1", index=300, position=Position(7, 7, 300))._replace(removed=removed)
    voters = Voters(4, 200, ORIGIN, term=7, removed=1)
    assert heed_voters(voters, own, Heard(), Decision(Action.OPEN, Reason.INTACT)).action is action


@pytest.mark.parametrize(
    ("changes", "action", "has_floor"),
    [
        pytest.param({}, Action.OPEN, True, id="behind"),
        pytest.param({"position": Position(6, 6, 300)}, Action.OPEN, True, id="an older term"),
        pytest.param({"position": Position(7, 7, 200)}, Action.OPEN, False, id="current"),
        pytest.param({"members": [N1]}, Action.WAIT, False, id="only voter"),
        pytest.param(
            {"members": [replace(N1, isLearner=True), N2]}, Action.OPEN, True, id="learner"
        ),
        pytest.param({"origin": 9}, Action.OPEN, False, id="another cluster"),
        pytest.param({"fence": "r"}, Action.OPEN, False, id="recovered since"),
    ],
)
def test_files_that_lack_an_entry_in_the_fence(
    changes: dict[str, Any], action: Action, has_floor: bool
) -> None:
    voters, opening = Voters(origin=ORIGIN, progress=(7, 200)), Decision(Action.OPEN, Reason.INTACT)
    decision = heed_progress(voters, files("n1", **changes), Heard(), opening)
    floor = Position(0, 7, 200) if has_floor else Position()
    assert (decision.action, decision.floor) == (action, floor)


def test_a_request_gives_up_only_the_histories_that_it_has_replaced() -> None:
    running = alone(**RECOVERED | {"recoveries": [SURVIVOR.request]})
    decision = decide("n2", files("n2", origin=9), SURVIVOR, n1=running)
    assert (decision.reason, list(decision.peers)) == (Reason.TWO_HISTORIES, ["n1"])


@pytest.mark.parametrize(
    ("record", "recovery"),
    [
        pytest.param([], None, id="never recovered"),
        pytest.param(["q"], None, id="separate recoveries"),
        pytest.param([SURVIVOR.request], SURVIVOR, id="the same request in both"),
    ],
)
def test_a_history_that_no_recovery_has_heard_of_is_not_revived(
    record: list[str], recovery: Recovery | None
) -> None:
    own = files("n2", origin=9, recoveries=record)
    running = alone(**RECOVERED | {"recoveries": [SURVIVOR.request]})
    assert decide("n2", own, recovery, n1=running).reason is Reason.SUPERSEDED
    in_use = replace(real_state("n3"), origin=9, recoveries=record, has_leader=True)
    assert decide("n2", own, recovery, n1=running, n3=in_use).action is Action.OPEN


def test_lost_members_with_a_record_do_not_keep_down_one_that_was_forced_by_hand() -> None:
    own = files("n1", members=[N1], origin=9, ancestor=ORIGIN, recoveries=["r"])
    lost = replace(real_state("n2"), recoveries=["r"], has_leader=True)
    assert decide("n1", own._replace(removed=[N2.ID, N3.ID]), n2=lost).action is Action.OPEN


def test_old_files_are_not_served_if_the_recovered_member_can_only_dial_out() -> None:
    heard = Heard([Report(alone(cluster=5, origin=5, recoveries=[RESTORE.request]))], inf)
    decision = decide_by_spec(flags_of("n2", "all members"), Spec({}, RESTORE), files("n2"), heard)
    assert decision.reason is Reason.RECOVERED


@pytest.mark.parametrize(("requested", "is_offered"), [("a", True), ("b", False), ("", False)])
def test_of_two_separate_recoveries_only_the_spec_picks_one(
    requested: str, is_offered: bool
) -> None:
    recovery = Recovery(requested, "n1") if requested else None
    own, other = files("n2", recoveries=["b"]), alone(origin=5, recoveries=["a"], replaced=[ORIGIN])
    assert (decide("n2", own, recovery, n1=other).action is Action.REPLACE) == is_offered


@pytest.mark.parametrize(
    ("changes", "recovery", "reason"),
    [
        pytest.param({}, None, Reason.UNIDENTIFIED, id="its original"),
        pytest.param({"origin": 9}, None, Reason.UNIDENTIFIED, id="another history"),
        pytest.param(
            {"origin": 9, "members": [N2, N3]}, None, Reason.UNIDENTIFIED, id="without a seat"
        ),
        pytest.param(
            {"origin": 9, "recoveries": [RESTORE.request]},
            RESTORE,
            Reason.TWO_HISTORIES,
            id="recovered separately",
        ),
    ],
)
def test_a_survivor_keeps_its_files_if_an_old_majority_returns(
    changes: dict[str, Any], recovery: Recovery | None, reason: Reason
) -> None:
    """It was killed so soon that its database has no new origin yet."""
    own = files("n1", members=[N1], origin=0, recoveries=[SURVIVOR.request], replaced=[ORIGIN])
    old = replace(real_state("n2"), index=200, has_leader=True, **changes)
    decision = decide("n1", own, recovery, n2=old)
    assert (decision.action, decision.reason) == (Action.WAIT, reason)
    on_another_machine = decide("n3", own, recovery, n2=old)
    assert on_another_machine.action is Action.WAIT


@pytest.mark.parametrize(
    ("own", "cluster", "is_offered"),
    [
        pytest.param(files("n2", "empty"), alone(), True, id="new"),
        pytest.param(files("n2"), alone(), True, id="removed while it was down"),
        pytest.param(files("n2", "damaged"), alone(), True, id="removed and damaged"),
        pytest.param(files("n2"), alone(index=50), False, id="the peer is behind"),
        pytest.param(files("n2"), alone(origin=5), False, id="the peer was founded anew"),
        pytest.param(files("n2", "another cluster's"), alone(), False, id="a wrong volume"),
        pytest.param(files("n2", "diverged"), alone(), False, id="the only copy of some writes"),
        pytest.param(files("n2"), alone(token="x", recoveries=["r"]), False, id="another token"),
    ],
)
def test_which_files_may_be_given_up(
    own: Directory, cluster: Description, is_offered: bool
) -> None:
    assert (decide("n2", own, n1=cluster).action is Action.REPLACE) == is_offered


@pytest.mark.parametrize(
    ("document", "error"),
    [
        (None, "key: value"),
        ({"members": ["a"]}, "key: value"),
        ({}, "lists no members"),
        ({"member": "a=http://a:1"}, "unknown key 'member'"),
        ({"members": "a"}, "name=url"),
        ({"members": "a=http://a:1,b=http://a:1"}, "twice"),
        ({"members": "a=http://a:1", "survivor": "b"}, "not among its members"),
        ({"members": "a=http://a:1", "survivor": "a", "restore": "x"}, "remove one"),
    ],
)
def test_an_invalid_spec(document: object, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        parse_spec(document)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ({}, ""),
        ({"survivor": "a"}, ""),
        ({"restore": "x#2"}, "restore: x#2"),
        ({"restore": "x", "restore-options": "old-auth=true"}, "restore: x"),
    ],
)
def test_the_request_that_can_be_withdrawn(lines: dict[str, str], expected: str) -> None:
    spec = parse_spec({"members": "a=http://a:1", **lines})
    assert restore_request(spec.recovery) == expected


@pytest.mark.parametrize(("last", "listed"), [("n1 n2", ["n1", "n2"]), ("n1", ["n1"])])
async def test_a_member_that_stops_reads_a_changed_spec_twice(
    monkeypatch: pytest.MonkeyPatch, last: str, listed: list[str]
) -> None:
    """Otherwise a half-written file could make it leave the cluster."""
    versions = (
        ({"members": ",".join(f"{name}={url(name)}" for name in names.split())}, {})
        for names in ("n1 n2", "n1", last)
    )
    source = SpecSource(load(["--cluster-spec=spec.yaml"], {}))
    monkeypatch.setattr(source, "_read", versions.__next__)
    await source.refresh()
    await source.catch_up()
    assert source.spec is not None and list(source.spec.members) == listed


@pytest.mark.parametrize("damage", [b"", b'{"fence":"\xff"}'])
async def test_the_pod_s_own_voters_count_if_the_fence_may_have_missed_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: bytes
) -> None:
    config, path = load(["--cluster-spec=configmap:esker"], {}), tmp_path / "late/voters.json"
    monkeypatch.setenv("ESKER_VOTERS_FILE", str(path))
    file = SpecSource(config).voters_file
    await file.update(Voters(5, 100, ORIGIN))
    path.parent.mkdir()
    noted = Voters(5, 200, ORIGIN, "recovered")
    await file.update(noted)
    await file.update(Voters(5, 300, ORIGIN, "recovered"))

    source = SpecSource(config)
    assert source.known_voters() == [Voters(), noted]
    monkeypatch.setattr(source, "_read", lambda: ({"members": f"n1={url('n1')}"}, {}))
    await source.refresh()
    assert source.known_voters() == [Voters()]
    monkeypatch.setattr(source, "_write", lambda key, value: None)
    await source.update_voters(Voters(4, 199, ORIGIN))
    assert source.known_voters() == [source.voters, noted]
    await source.update_voters(Voters(3, 201, ORIGIN))
    assert source.known_voters() == [source.voters]

    path.write_bytes(damage)
    assert SpecSource(config).voters_file.voters == Voters()


async def test_a_file_has_no_fence_that_a_restart_could_remember() -> None:
    config = load(["--cluster-spec=spec.yaml"], {})
    source = SpecSource(config)
    await source.update_roster({"a", "b", "c"})
    await source.update_voters(Voters(3, 200, ORIGIN))
    restarted = SpecSource(config, source.keys)
    assert (restarted.roster, restarted.voters) == (set(), Voters())
