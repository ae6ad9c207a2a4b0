"""The rows of the decision that three members with one directory each do not reach."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import combinations, product
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import pytest
from msgspec.structs import replace

from esker.node.api.messages import Member
from esker.node.apply.lineage import Summary
from esker.node.apply.members import NOT_STARTED
from esker.node.config.load import load
from esker.node.files.etcd_files.directory import EtcdProgress
from esker.node.membership.advice import advise
from esker.node.membership.decision import Action, Decision, Reason, decide, former_peers
from esker.node.membership.facts import Cluster, Condition, Directory, Flags, Heard, Report
from esker.node.membership.peers import RUNS_ETCD, Description, read_description
from esker.node.membership.survey import announcement
from esker.raft.core.types import Position
from tests.unit.node.membership.world import directory_of, flags_of, real_state, url

EMPTY = Directory(Condition.EMPTY)
REAL = real_state("n1")
N1, N2, N3 = REAL.members


def heard_from(*states: Description) -> Heard:
    """n1 and n2 have said this, in that order."""
    reports = [Report(state, url(f"n{number}")) for number, state in enumerate(states, 1)]
    return Heard(reports, inf, was_reached=True)


def with_seat(seat: Member, index: int) -> Description:
    return replace(REAL, index=index, members=[N1, N2, seat])


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("earlier", "later", "action"),
    [
        pytest.param(N3, Member(4, "", N3.peerURLs), Action.JOIN, id="added again"),
        pytest.param(replace(N3, name=""), N3, Action.REPLACE, id="started"),
        pytest.param(
            replace(N3, name=""), replace(N3, peerURLs=[url("moved")]), Action.REPLACE, id="moved"
        ),
    ],
)
def test_a_lagging_peer_is_not_believed(
    earlier: Member, later: Member, action: Action, order: int
) -> None:
    n1, n2 = [with_seat(earlier, 10), with_seat(later, 12)][::order]
    heard = heard_from(n1, replace(n2, member=N2.ID))
    decision = decide(flags_of("n3", "existing"), EMPTY, heard)
    assert (decision.action, decision.seat) == (action, later)


def test_the_id_of_an_interrupted_repair_is_never_taken() -> None:
    state = replace(with_seat(Member(4, "", N3.peerURLs), 12), repaired=[4])
    assert decide(flags_of("n3", "existing"), EMPTY, heard_from(state)).action is Action.REPLACE


@pytest.mark.parametrize(
    ("origin", "ids", "has_leader", "action"),
    [
        pytest.param(0, (4, 5, N3.ID), True, Action.REPLACE, id="both peers replaced"),
        pytest.param(0, (4, 5, 6), True, Action.JOIN, id="its offer was taken"),
        pytest.param(0, (4, 5, 7), True, Action.OPEN, id="no member in common"),
        pytest.param(0, (4, 5, N3.ID), False, Action.OPEN, id="no leader"),
        pytest.param(0, (4, N2.ID, N3.ID), True, Action.OPEN, id="one peer is left"),
        pytest.param(REAL.origin, (4, 5, N3.ID), True, Action.OPEN, id="it has an origin"),
    ],
)
def test_files_without_an_origin_are_replaced_if_they_know_no_peer(
    origin: int, ids: tuple[int, ...], has_leader: bool, action: Action
) -> None:
    files = replace(REAL, index=1, origin=origin, member=N3.ID, has_leader=False)
    members = [replace(each, ID=number) for each, number in zip(REAL.members, ids, strict=True)]
    theirs = replace(REAL, members=members, member=ids[0], has_leader=has_leader)
    heard = heard_from(theirs)._replace(new_id=6)
    flags, directory = flags_of("n3", "existing"), Directory(Condition.INTACT, files)
    assert decide(flags, directory, heard).action is action
    assert decide(flags, directory._replace(logged_origin=REAL.origin), heard).action is action
    other_history = directory._replace(logged_origin=REAL.origin + 1)
    assert decide(flags, other_history, heard).action is Action.OPEN
    assert decide(flags._replace(may_repair=False), directory, heard).action is Action.OPEN


def at_unused_seat(*peers: str, is_learner: bool = False, seconds: float = 0) -> Decision:
    """What n0 decides if its fellow voters are as described. Later ones have longer logs."""
    members = [Member(10 + n, f"n{n}", [url(f"n{n}")]) for n in range(len(peers) + 1)]
    members[0].name, members[0].isLearner = "", is_learner
    reports = []
    for member, kind in zip(members[1:], peers, strict=True):
        state = replace(REAL, members=members, member=member.ID, has_leader="leads" in peers)
        state.position = Position(100 - member.ID, 2, member.ID)
        if "unstarted" in kind:
            member.name = ""
        if "empty" in kind:
            state = Description(0, [])
        if "damaged" in kind:
            state = Description(0, [], 0, REAL.cluster, member=member.ID, is_damaged=True)
        if "silent" not in kind:
            reports.append(Report(state, member.peerURLs[0]))
    flags = flags_of("n0", "only itself")._replace(peers={"n1": frozenset([url("n1")])})
    return decide(flags, EMPTY, Heard(reports, seconds))


@pytest.mark.parametrize(
    ("peers", "missing"),
    [
        (["up", "up"], []),
        (["up", "silent"], ["n2"]),
        (["leads", "silent"], ["n2"]),
        (["up", "damaged"], ["n2"]),
        (["up", "empty"], ["n2"]),
        (["up", "unstarted, empty"], []),
        (["up", "unstarted, silent"], ["member c"]),
        (["up", "up", "silent"], []),
        (["up", "silent", "silent"], ["n2", "n3"]),
        (["up", "unstarted, empty", "silent"], ["n3"]),
        (["leads", "up", "up", "silent"], ["n4"]),
    ],
    ids=str,
)
def test_an_unused_seat_is_taken_after_hearing_from_the_other_voters(
    peers: list[str], missing: list[str]
) -> None:
    decision = at_unused_seat(*peers)
    assert list(decision.peers) == missing
    assert decision.reason is (Reason.MISSING_VOTERS if missing else Reason.SEAT_UNUSED)


@pytest.mark.parametrize(("first", "action"), [("leads", Action.REPLACE), ("up", Action.WAIT)])
def test_a_voter_that_stays_silent_calls_for_a_new_id(first: str, action: Action) -> None:
    decision = at_unused_seat(first, "up", "up", "silent", seconds=5)
    assert decision.action is action
    advice = advise(load([], {}), EMPTY, decision, Heard(), {})
    assert ("--force-new-cluster" in advice.text) == (action is Action.WAIT)


@pytest.mark.parametrize(
    "condition", [each for each in Condition if not Directory(each).is_empty], ids=str
)
def test_a_peer_that_holds_its_files_back_is_not_taken_for_new(condition: Condition) -> None:
    """A lagging peer does not know that n2 has started."""
    lagging = replace(REAL, members=[replace(each, name="") for each in REAL.members], index=1)
    waiting = Decision(Action.REPLACE, Reason.SEAT_USED, Cluster(lagging), N2)
    directory = Directory(condition, real_state("n2"))
    said = announcement(flags_of("n2", "all members"), directory, waiting, Heard())
    decision = decide(flags_of("n3", "all members"), EMPTY, heard_from(lagging, said))
    assert decision.reason is Reason.MISSING_VOTERS


def test_a_learner_joins_whenever_the_voters_have_a_quorum() -> None:
    for size in range(1, 8):
        peers = ["leads", *["up"] * (size // 2), *["silent"] * ((size - 1) // 2)]
        assert at_unused_seat(*peers, is_learner=True).action is Action.JOIN


def test_the_floor_is_the_highest_term_and_the_best_log() -> None:
    assert at_unused_seat("up", "up").floor == Position(89, 2, 12)
    assert at_unused_seat("up").floor == Position()


@pytest.mark.parametrize(
    ("seat", "token", "reason"),
    [
        pytest.param(N3, "t", Reason.SEAT_USED, id="same name"),
        pytest.param(N3, "etcd-cluster", Reason.SEAT_USED, id="same name, told by a joiner"),
        pytest.param(N3, "other", Reason.NEW, id="other token"),
        pytest.param(replace(N3, name="dead"), "t", Reason.NEW, id="other name"),
        pytest.param(Member(4, "", N3.peerURLs), "t", Reason.CLAIMED, id="added"),
    ],
)
def test_a_member_that_lists_only_itself(seat: Member, token: str, reason: Reason) -> None:
    heard = Heard([Report(replace(with_seat(seat, 9), token=token))], inf)
    assert decide(flags_of("n3", "only itself"), EMPTY, heard).reason is reason


@pytest.mark.parametrize(("revision", "reason"), [(1, Reason.TWIN), (2, Reason.INTACT)])
def test_one_member_with_old_files_stops_only_an_unused_cluster(
    revision: int, reason: Reason
) -> None:
    own = Directory(
        Condition.INTACT, replace(real_state("n3"), origin=9, index=5, revision=revision)
    )
    assert decide(flags_of("n3", "all members"), own, heard_from(REAL)).reason is reason


def test_a_forced_cluster_does_not_give_way_to_the_members_that_it_has_removed() -> None:
    state = replace(real_state("n3"), origin=9, members=[N3])
    forced = Directory(Condition.INTACT, state, removed=[N1.ID, N2.ID])
    heard = heard_from(replace(REAL, has_leader=True, index=1000))
    assert decide(flags_of("n3", "all members"), forced, heard).action is Action.OPEN


@pytest.mark.parametrize(
    "kinship", [{}, {"cluster": 5, "source": "digest"}], ids=["forced", "restored"]
)
def test_of_two_siblings_the_one_with_the_shorter_log_stops(kinship: dict[str, Any]) -> None:
    junior = replace(real_state("n3"), origin=8, members=[N3], source="digest", has_leader=True)
    senior = replace(junior, **kinship, origin=9, members=[N1], member=N1.ID, index=200)
    for name, own, other, reason in [
        ("n3", junior, senior, Reason.SIBLING),
        ("n1", senior, junior, Reason.INTACT),
        ("n3", junior, replace(senior, cluster=5, source=""), Reason.INTACT),
    ]:
        directory = Directory(Condition.INTACT, own, removed=[N2.ID, other.member])
        heard = Heard([Report(other)], inf)
        assert decide(flags_of(name, "all members"), directory, heard).reason is reason


def recovered(*numbers: int, **changes: Any) -> Description:
    """A cluster of these members that was forced from REAL, as its last member describes it."""
    known = {each.name: each for each in REAL.members}
    members = [known.get(f"n{n}") or Member(n, f"n{n}", [url(f"n{n}")]) for n in numbers]
    state = replace(REAL, members=members, member=members[-1].ID, origin=sum(numbers) + 100)
    return replace(state, **{"has_leader": True, "former_urls": sorted(REAL.urls)} | changes)


ORIGINAL = replace(
    REAL, member=N2.ID, has_leader=True, index=1000, started_at=dict.fromkeys(REAL.urls, 1)
)
FIVE = recovered(1, 2, 4, 5, 3, former_urls=[])
UNUSED = [replace(each, name="") for each in recovered(1, 4, 5, 6, 7).members]


def copied(*numbers: int, grown_by: int = 0, **changes: Any) -> Description:
    """A cluster that was restored at these addresses, from a snapshot of REAL that has none.
    The last `grown_by` of them were added later.
    """
    urls = [url(f"n{number}") for number in numbers]
    past = {"former_urls": [], "root": REAL.origin}
    state = recovered(*numbers, **past | {"cluster": sum(numbers) + 200} | changes)
    restored_at = dict.fromkeys(urls[: len(urls) - grown_by], state.origin)
    return replace(state, started_at=dict.fromkeys(urls, state.origin), restored_at=restored_at)


@pytest.mark.parametrize(
    ("senior", "junior"),
    [
        pytest.param(recovered(3, 5, 6), recovered(1, 4), id="both have grown"),
        pytest.param(recovered(1, 4), ORIGINAL, id="lost members return"),
        pytest.param(recovered(1, 4, cluster=5, source="a"), ORIGINAL, id="after a restore"),
        pytest.param(recovered(1, 4, cluster=5, token="new"), ORIGINAL, id="with a new token"),
        pytest.param(
            recovered(1, 4, cluster=5, former_urls=[url("n1")], ancestor=REAL.origin),
            ORIGINAL,
            id="from before they joined",
        ),
        pytest.param(copied(4, 5, 3), ORIGINAL, id="on a member that the snapshot lacks"),
        pytest.param(copied(4, 5, 3), replace(ORIGINAL, started_at={}), id="after an upgrade"),
        pytest.param(copied(3, 1, grown_by=1), ORIGINAL, id="and grown onto another"),
        pytest.param(copied(6, 7, 3), copied(3, 4, 5, index=1000), id="twice on such a member"),
        pytest.param(recovered(1, 2, cluster=5), FIVE, id="a larger cluster resumes"),
        pytest.param(
            recovered(1, 4, 5, cluster=5), recovered(1, 2, 3, index=1000), id="a second restore"
        ),
        pytest.param(recovered(1, index=200), recovered(2, cluster=5), id="forced and restored"),
        pytest.param(
            ORIGINAL, recovered(7, members=UNUSED, cluster=5, has_leader=False), id="a drill"
        ),
    ],
)
def test_of_two_related_clusters_the_junior_stops(senior: Description, junior: Description) -> None:
    assert meet(senior, junior) is Reason.INTACT
    assert meet(junior, senior) is meet(replace(junior, has_leader=False), senior) is Reason.SIBLING


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(recovered(3, 5, 6, cluster=5, former_urls=[url("n3")]), id="reused address"),
        pytest.param(recovered(1, 5, 6, cluster=5, former_urls=[]), id="lists a dead member"),
    ],
)
def test_unrelated_clusters_leave_each_other_alone(other: Description) -> None:
    assert meet(recovered(1, 4), other) is meet(other, recovered(1, 4)) is Reason.INTACT


@pytest.mark.parametrize(
    ("original", "copy"),
    [
        pytest.param(ORIGINAL, copied(4, 5, 3, root=99), id="other data"),
        pytest.param(ORIGINAL, copied(4, 5, 3, grown_by=2), id="the copy grew"),
        pytest.param(
            replace(ORIGINAL, started_at={url("n3"): 999}), copied(4, 5, 3), id="the original grew"
        ),
        pytest.param(
            replace(ORIGINAL, started_at={url("n3"): 999}),
            replace(copied(4, 5, 3), origin=2000),
            id="and the copy was forced",
        ),
        pytest.param(
            replace(ORIGINAL, started_at={url("n3"): NOT_STARTED}),
            copied(4, 5, 3),
            id="a mistaken member update",
        ),
        pytest.param(
            replace(ORIGINAL, members=[N1, N2, replace(N3, name="")]),
            copied(4, 5, 3),
            id="a mistaken member add",
        ),
    ],
)
def test_a_copy_can_share_an_address_with_its_original(
    original: Description, copy: Description
) -> None:
    assert meet(original, copy) is meet(copy, original) is Reason.INTACT


def test_copies_from_one_snapshot_with_different_tokens_leave_each_other_alone() -> None:
    one = recovered(5, cluster=5, source="a", former_urls=[])
    other = recovered(5, 6, 7, cluster=6, source="a", former_urls=[], token="another")
    assert meet(one, other) is meet(other, one) is Reason.INTACT


def recoveries(side: int) -> Iterator[tuple[Description, list[int]]]:
    """Each way to force or restore a member of REAL and add up to two, with the removed IDs."""
    for first, size in product(REAL.members, range(3)):
        free = [f"n{n}" for n in range(1, 6) if f"n{n}" != first.name]
        for names in combinations(free, size):
            added = [Member(10 * side + n, name, [url(name)]) for n, name in enumerate(names)]
            state = recovered(1, members=[first, *added], origin=side, index=side)
            yield state, [each.ID for each in REAL.members if each != first]
            yield replace(state, cluster=side, source="a"), []


def quorums(state: Description) -> list[set[str]]:
    names = [each.name for each in state.members]
    return [set(each) for each in combinations(names, len(names) // 2 + 1)]


def test_of_two_recoveries_that_both_have_a_quorum_exactly_one_continues() -> None:
    def stops(own: Description, removed: list[int], names: set[str], other: Description) -> bool:
        members = (each for each in own.members if each.name in names)
        reasons = (meet(replace(own, member=each.ID), other, removed) for each in members)
        return any(reason is not Reason.INTACT for reason in reasons)

    def told_by(state: Description, names: set[str]) -> Description:
        return replace(state, member=next(m.ID for m in state.members if m.name in names))

    for (one, removed), (other, their_removed) in product(recoveries(1), recoveries(2)):
        for ours, theirs in product(quorums(one), quorums(other)):
            if one.members[0] != other.members[0] and ours.isdisjoint(theirs):
                we_stop = stops(one, removed, ours, told_by(other, theirs))
                they_stop = stops(other, their_removed, theirs, told_by(one, ours))
                assert we_stop != they_stop, (one, ours, other, theirs)


def test_a_learner_that_has_not_started_adds_no_rank() -> None:
    lone = recovered(1, members=[N1, Member(4, "", [url("n4")], isLearner=True)], cluster=5)
    assert meet(ORIGINAL, lone) is Reason.INTACT


def test_a_forced_copy_that_grows_does_not_stop_its_original() -> None:
    original = replace(REAL, members=[N1], has_leader=True)
    copy = recovered(1, 4, former_urls=[], ancestor=REAL.origin, index=1000)
    assert meet(original, copy) is Reason.INTACT


def test_a_second_recovery_is_not_undone() -> None:
    first = recovered(1, 2, index=1000, origin=9)
    assert meet(recovered(1, 4), first, removed=[N2.ID]) is Reason.INTACT


def meet(own: Description, other: Description, removed: Sequence[int] = ()) -> Reason:
    (seat,) = (each for each in own.members if own.member == each.ID)
    flags = flags_of(urlsplit(seat.peerURLs[0]).hostname or "", "only itself")
    directory = Directory(Condition.INTACT, own, removed=removed)
    return decide(flags, directory, Heard([Report(other)], inf)).reason


def test_only_a_cluster_at_one_of_its_former_addresses_asks_the_others() -> None:
    forced = replace(REAL, members=[N1], former_urls=[url("n1"), url("n2")])
    assert former_peers(flags_of("n1", "only itself"), forced) == {url("n2")}
    elsewhere = flags_of("test", "only itself")
    assert not former_peers(elsewhere, forced)
    assert not former_peers(
        elsewhere, replace(forced, members=[replace(N1, peerURLs=[url("test")])])
    )


def test_a_wiped_member_that_had_been_repaired_is_told_that_it_was_wiped() -> None:
    twin = replace(REAL, origin=9, members=[N1], index=1000, has_leader=True)
    real = replace(real_state("n2"), members=[replace(N1, ID=4), N2, N3], has_leader=True)
    directory, heard = Directory(Condition.INTACT, twin), Heard([Report(real)], inf)
    assert decide(flags_of("n1", "only itself"), directory, heard).reason is Reason.TWIN


def test_an_empty_cluster_that_has_gained_a_member_still_gives_way() -> None:
    gained = Member(4, "n4", [url("n4")])
    twin = replace(REAL, origin=9, members=[N1, gained], index=1000, has_leader=True)
    real = replace(real_state("n2"), has_leader=True)
    for name, own, other, reason in [
        ("n1", twin, real, Reason.TWIN),
        ("n2", real, twin, Reason.INTACT),
    ]:
        directory, heard = Directory(Condition.INTACT, own), Heard([Report(other)], inf)
        assert decide(flags_of(name, "only itself"), directory, heard).reason is reason


@pytest.mark.parametrize("size", [1, 3])
def test_stale_flags_do_not_stop_a_cluster_that_has_moved(size: int) -> None:
    """Another cluster uses its old addresses, or has added one of them by mistake."""
    moved = [replace(each, peerURLs=[url(f"new-{each.name}")]) for each in REAL.members[:size]]
    own = Directory(Condition.INTACT, replace(REAL, members=moved))
    for names in ("b", ""):
        members = [Member(7 + n, names, each.peerURLs) for n, each in enumerate(REAL.members)]
        other = Description(900, members, 5, 5, member=8, has_leader=True)
        decision = decide(flags_of("n1", "all members"), own, heard_from(other, other))
        assert decision.action is Action.OPEN


@pytest.mark.parametrize("force", ["true", "false"])
@pytest.mark.parametrize("size", [1, 3])
def test_a_copy_can_be_forced_elsewhere_while_the_original_runs(force: str, size: int) -> None:
    original = replace(REAL, members=REAL.members[:size], has_leader=True, index=900, process=1)
    copy = replace(REAL, origin=9, members=[replace(N1, name="test")]) if force == "false" else REAL
    flags = flags_of("test", "only itself", f"--force-new-cluster={force}")
    assert (
        decide(flags, Directory(Condition.INTACT, copy), heard_from(original)).action is Action.OPEN
    )


def test_two_copies_of_a_lone_restore_do_not_both_serve() -> None:
    own = replace(REAL, members=[replace(N1, name="n3")], has_leader=True, index=5)
    other = replace(REAL, members=[N1], origin=9, has_leader=True, process=1)
    decision = decide(
        flags_of("n3", "all members"), Directory(Condition.INTACT, own), heard_from(other)
    )
    assert decision.reason is Reason.SIBLING


def test_a_damaged_member_that_has_moved_does_not_take_the_seat_at_its_old_address() -> None:
    moved, added = replace(N3, peerURLs=[url("moved")]), Member(4, "", N3.peerURLs)
    heard = heard_from(replace(REAL, members=[added, N1, N2, moved]))
    decision = decide(flags_of("n3", "all members"), directory_of("n3", "damaged"), heard)
    assert (decision.action, decision.seat) == (Action.REPLACE, moved)


@pytest.mark.parametrize(("revision", "action"), [(1, Action.OPEN), (2, Action.WAIT)])
def test_a_member_that_was_left_out_serves_no_old_data(revision: int, action: Action) -> None:
    """The others were restored or founded anew. If they have no data, they must hear from it."""
    heard = heard_from(replace(REAL, origin=9, index=5, revision=revision, has_leader=True))
    decision = decide(flags_of("n3", "all members"), directory_of("n3", "intact"), heard)
    assert (decision.action, decision.reason) == (action, Reason.RIVAL)


@pytest.mark.parametrize(("seconds", "action"), [(1.0, Action.REPLACE), (5.0, Action.OPEN)])
def test_suspect_files_are_replaced_only_if_that_is_quick(seconds: float, action: Action) -> None:
    suspect = directory_of("n3", "intact")._replace(condition=Condition.SUSPECT)
    heard = heard_from(REAL)._replace(seconds=seconds)
    assert decide(flags_of("n3", "all members"), suspect, heard).action is action


@pytest.mark.parametrize(
    ("arguments", "listens"),
    [
        ([], False),
        (["--initial-cluster=default=http://localhost:2380,b=http://localhost:1"], False),
        (["--initial-cluster=default=http://localhost:2380"], True),
        (["--listen-peer-urls=http://0.0.0.0:2380"], True),
        (["--initial-advertise-peer-urls=http://10.0.0.1:2380"], True),
    ],
)
def test_who_listens_before_founding(arguments: list[str], listens: bool) -> None:
    assert Flags.of(load(arguments, {})).listens == listens


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\x81\xa1x" + b"\x91" * 60000 + b"\0", id="deep nesting"),
        pytest.param(msgspec.msgpack.encode(replace(REAL, new_id=-9)), id="negative ID"),
        pytest.param(msgspec.msgpack.encode(with_seat(Member(4), 1)), id="no URL"),
        pytest.param(msgspec.msgpack.encode(with_seat(Member(4, "", ["x"]), 1)), id="invalid URL"),
    ],
)
def test_a_malformed_description_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError):
        read_description(data)


# etcd's files

LOGS = [EtcdProgress(2, 50, 50, 9, 7), EtcdProgress(3, 40, 30, 5, 3), EtcdProgress(3, 40, 40, 8, 3)]
"""From the least recent to the most."""


def etcd_files(member: Member, log: EtcdProgress) -> Directory:
    state = Description(0, REAL.members, 0, REAL.cluster, member=member.ID, etcd=log)
    return Directory(Condition.ETCD, state)


def waiting_with(directory: Directory) -> Description:
    waiting = Decision(Action.WAIT, Reason.LISTENING)
    return announcement(flags_of("n1", "all members"), directory, waiting, Heard())


def test_exactly_one_member_converts_the_most_recent_log() -> None:
    for logs in product(LOGS, repeat=3):
        directories = list(map(etcd_files, REAL.members, logs))
        heard = heard_from(*map(waiting_with, directories))
        converting = [
            (directory.state.etcd, decision.floor.term)
            for member, directory in zip(REAL.members, directories, strict=True)
            if (decision := decide(flags_of(member.name, "all members"), directory, heard))
            if decision.action is Action.ADOPT
        ]
        assert converting == [(max(logs, key=LOGS.index), max(log.term for log in logs))]


@pytest.mark.parametrize(
    "third", [[], [EMPTY], [directory_of("n3", "damaged")], [etcd_files(N2, LOGS[0])]]
)
def test_a_quorum_with_etcds_files_is_not_enough(third: list[Directory]) -> None:
    own = etcd_files(N1, LOGS[2])
    heard = heard_from(*map(waiting_with, [own, etcd_files(N2, LOGS[0]), *third]))
    decision = decide(flags_of("n1", "only itself"), own, heard)
    assert (decision.reason, list(decision.peers)) == (Reason.ETCD_PEERS, ["n3"])


@pytest.mark.parametrize(
    ("adopted", "seat", "action"),
    [
        pytest.param((3, 40), replace(N3, name=""), Action.ADOPT, id="it has everything"),
        pytest.param((3, 39), replace(N3, name=""), Action.WAIT, id="etcd ran again"),
        pytest.param(None, replace(N3, name=""), Action.WAIT, id="founded with the same flags"),
        pytest.param((3, 40), N3, Action.WAIT, id="restored or put back"),
        pytest.param((3, 40), Member(4, "", N3.peerURLs), Action.WAIT, id="replaced"),
    ],
)
def test_etcds_files_give_way_only_to_their_continuation(
    adopted: tuple[int, int] | None, seat: Member, action: Action
) -> None:
    heard = heard_from(replace(with_seat(seat, 41), adopted=adopted))
    assert decide(flags_of("n3", "all members"), etcd_files(N3, LOGS[2]), heard).action is action


def test_a_learner_with_a_more_recent_log_keeps_a_voter_from_being_forced() -> None:
    own, learner = etcd_files(N1, LOGS[0]), replace(N2, isLearner=True)
    own.state.members = [N1, learner, N3]
    heard = heard_from(*map(waiting_with, [own, etcd_files(N2, LOGS[2])]))
    decision = decide(flags_of("n1", "all members")._replace(force_new_cluster=True), own, heard)
    assert (decision.reason, decision.seat) == (Reason.ETCD_NO_FORCE, learner)


def test_a_member_with_etcds_files_waits_until_it_has_been_reached() -> None:
    flags, own = flags_of("n3", "all members"), etcd_files(N3, LOGS[2])
    peers = [waiting_with(etcd_files(each, LOGS[0])) for each in (N1, N2)]
    heard = heard_from(*peers)
    assert decide(flags, own, heard).action is Action.ADOPT
    assert decide(flags, own, heard._replace(was_reached=False)).reason is Reason.ETCD_UNREACHABLE


@pytest.mark.parametrize(
    ("own", "theirs", "stops"),
    [
        pytest.param({}, {}, True, id="founded again"),
        pytest.param({"index": 99}, {}, True, id="etcd was restored lately"),
        pytest.param({"revision": 1}, {"cluster": 5}, True, id="other ID, unused"),
        pytest.param({}, {"cluster": 5}, False, id="other ID, in use"),
        pytest.param({"index": 99, "revision": 99}, {}, False, id="older files"),
        pytest.param({"index": 99, "revision": 99}, {"etcd": RUNS_ETCD}, True, id="etcd runs"),
        pytest.param({"members": [N1, N2]}, {"etcd": RUNS_ETCD}, False, id="a known member"),
        pytest.param({"members": [N1], "revision": 99}, {"cluster": 5}, True, id="alone, in use"),
        pytest.param({"members": [N1], "cluster": 6}, {}, True, id="alone, with corrected flags"),
        pytest.param({"members": [N1], "source": "a.db"}, {}, False, id="restored"),
        pytest.param({"members": [N1], "adopted": (1, 1)}, {}, False, id="adopted by force"),
    ],
)
def test_which_clusters_stop_for_an_unknown_member_with_etcds_files(
    own: dict[str, Any], theirs: dict[str, Any], stops: bool
) -> None:
    flags = flags_of("n1", "only itself")._replace(cluster_id=REAL.cluster)
    files = replace(REAL, **{"members": [N1, N3], "index": 5, "revision": 2} | own)
    told = Report(replace(waiting_with(etcd_files(N2, LOGS[2])), **theirs))
    decision = decide(flags, Directory(Condition.INTACT, files), Heard([told], inf))
    assert decision.action is (Action.EXIT if stops else Action.OPEN)


@pytest.mark.parametrize(
    ("directory", "members"),
    [
        pytest.param(directory_of("n3", "a peer's copy"), REAL.members, id="a peer's files"),
        pytest.param(
            Directory(Condition.DAMAGED, Description(0, [], cluster=REAL.cluster, member=N3.ID)),
            REAL.members,
            id="only a WAL",
        ),
        pytest.param(
            Directory(Condition.INTACT, replace(real_state("n3"), members=[N3])),
            REAL.members,
            id="only member",
        ),
        pytest.param(
            Directory(Condition.REMOVED, real_state("n3")),
            [N1, N2, replace(N3, ID=4)],
            id="removed",
        ),
    ],
)
@pytest.mark.parametrize(
    ("term", "reason"), [(2, Reason.SEAT_USED), (4, Reason.CONFLICT)], ids=["behind", "diverged"]
)
def test_files_are_replaced_only_if_their_log_agrees_with_the_cluster_s(
    directory: Directory, members: list[Member], term: int, reason: Reason
) -> None:
    directory = directory._replace(state=replace(directory.state, lineage=Summary(100, term)))
    cluster = replace(REAL, index=200, members=members, has_leader=True, lineage=Summary(200, 3))
    assert decide(flags_of("n3", "all members"), directory, heard_from(cluster)).reason is reason


GO_AHEAD = {Reason.INTACT, Reason.NEW, Reason.REPLACED, Reason.SEAT_UNUSED}
GO_AHEAD |= {Reason.ETCD_ADOPTED, Reason.ETCD_NEWEST, Reason.REQUESTED}


@pytest.mark.parametrize("reason", Reason)
def test_every_reason_is_documented_and_explained(reason: Reason) -> None:
    assert f"`{reason.value}`" in (Path(__file__).parents[4] / "docs/self-repair.md").read_text()
    if reason not in {*GO_AHEAD, Reason.LISTENING}:
        decision = Decision(Action.WAIT, reason, Cluster(REAL), N3)
        advice = advise(load([], {}), EMPTY, decision, Heard(), {})
        assert advice.text and not re.search(r"[{}]", advice.text)
