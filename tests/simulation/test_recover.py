"""`esker recover`, --force-new-cluster and restores, and the old members that return afterwards."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from functools import partial

import pytest

from esker.mvcc.store import Store
from esker.node.apply.members import ChangeKind
from esker.node.apply.requests import CLUSTER
from esker.node.files.restore import SAFE_BUMP
from esker.node.identity.decide import Row
from esker.node.identity.facts import Flags
from esker.node.identity.recover import Recovery, RecoveryError
from esker.node.runtime.failpoint import RECOVERY_FAILPOINTS
from esker.protocol.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    Compare,
    CompareTarget,
    Member,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from tests.simulation.scenario import is_sealed
from tests.simulation.sim_backend import StateFile
from tests.simulation.sim_cluster import SimMember
from tests.simulation.sim_discovery import SimDiscovery
from tests.simulation.sim_network import peer_url
from tests.simulation.site import FORCE, THREE, Site, recover, scenario, value_in
from tests.simulation.waiting import until

pytestmark = pytest.mark.gate

WAYS = pytest.mark.parametrize("how", ["recover", "recover --snapshot", "force", "restore"])


async def go_alone(site: Site, name: str, how: str, snapshot: StateFile) -> None:
    """Make a stopped member the only voter, while the others are down."""
    if how == "restore":
        await site.restore(snapshot, name)
    elif how == "force":
        site.start(name, FORCE)
    else:
        site.start(name)
        await until(lambda: site[name].serving)
        lost = " ".join(m.name for m in site[name].members.list() if m.name != name)
        await recover(site[name], lost, snapshot if "snapshot" in how else None)
        for number in site[name].members.conf_state.learners:
            await site.remove(name, number)
    await until(lambda: site[name].listening)


# -- the command


@pytest.mark.parametrize("others", ["wiped", "rotten"])
@scenario
async def test_the_survivor_rebuilds_the_cluster_once(site: Site, others: str) -> None:
    await site.found()
    number = site["m2"].number
    await site.wipe("m1 m3") if others == "wiped" else await site.kill("m1 m3")
    for name in ("m1", "m3") if others == "rotten" else ():
        site.rot(name)
    site.start("m1 m3")
    await site.stay("m1 m3", Row.SEAT_USED)
    with pytest.raises(RecoveryError, match="beside one of m2"):
        await recover(site["m1"])
    assert await recover(site["m2"])
    await site.whole(THREE, "old")
    origin = site["m2"].members.origin
    await site.put(THREE, "new")
    assert not await recover(site["m2"])
    await site.kill(THREE)
    site.start(THREE)
    await site.whole(THREE, "new")
    assert (site["m2"].number, site["m2"].members.origin) == (number, origin)


@pytest.mark.parametrize("others", ["wiped", "running"])
@scenario
async def test_the_voters_serve_when_the_command_ends(site: Site, others: str) -> None:
    """The initial corruption check keeps a member that has a leader from serving for a while."""
    await site.found(THREE, "--feature-gates=InitialCorruptCheck=true")
    snapshot = await site.snapshot()
    if others == "wiped":
        await site.wipe("m2 m3")
    await recover(site["m1"], "m2 m3", snapshot)
    assert all(member.listening for member in site.each("m1" if others == "wiped" else THREE))


@scenario
async def test_members_that_cannot_elect_a_leader_are_no_quorum(site: Site) -> None:
    await site.found()
    site.install("operator")
    site.cut("m1", "m2 m3")
    site.cut("m2", "m3")
    await asyncio.sleep(5)
    recovery = Recovery(Flags.of(site["m1"].config()), SimDiscovery(site["operator"]), print)
    with pytest.raises(RecoveryError, match="leader"):
        await recovery.plan([], restores=False)


@scenario
async def test_a_silent_member_must_be_named(site: Site) -> None:
    await site.found()
    await site.kill("m2 m3")
    for lost, error in (("", "--lost m2,m3"), ("m2", "from m3"), ("m2 m9", "names m9")):
        with pytest.raises(RecoveryError, match=error):
            await recover(site["m1"], lost)
    assert site["m1"].lives == 1


@scenario
async def test_a_restored_member_that_never_ran_cannot_replace_silent_peers(site: Site) -> None:
    """It cannot know their origin, so it would give way to them if they had run, and returned."""
    await site.found()
    snapshot = await site.snapshot()
    await site.wipe(THREE)
    await site.restore(snapshot, "m1", THREE)
    await site.stay("m1", Row.MISSING_PEERS)
    with pytest.raises(RecoveryError, match="restore"):
        await recover(site["m1"], "m2 m3")
    await site.stay("m1", Row.MISSING_PEERS)


@pytest.mark.parametrize("then", ["the other is kept", "it is given up"])
@scenario
async def test_a_member_with_more_writes_must_be_named(site: Site, then: str) -> None:
    five = f"{THREE} m4 m5"
    await site.found(five)
    await site.kill("m1")
    await site.put("m2 m3 m4 m5", "new")
    await site.kill("m2 m3 m4 m5")
    site.start("m2")
    await asyncio.sleep(3)
    site.start("m1")
    await asyncio.sleep(3)
    with pytest.raises(RecoveryError, match="m2 has writes that m1 lacks"):
        await recover(site["m1"], "m3 m4 m5")
    assert not any(map(is_sealed, site.each(five)))
    if then == "the other is kept":
        await recover(site["m2"], "m3 m4 m5")
    else:
        await recover(site["m1"], "m2 m3 m4 m5")
    await site.whole("m1 m2", "new" if then == "the other is kept" else "old")


@scenario
async def test_a_write_after_the_plan_is_not_lost(site: Site) -> None:
    """The others take a write without m1 while the operator reads the plan."""
    await site.found()
    site.install("operator")
    recovery = Recovery(Flags.of(site["m1"].config()), SimDiscovery(site["operator"]), print)
    plan = await recovery.plan(["m3"], restores=False)
    site.cut("m1", "m2 m3")
    await site.put("m2 m3", "new")
    with pytest.raises(RecoveryError, match="m2 has writes that m1 lacks"):
        await recovery.carry_out(plan, 77)
    await site.kill("m3")
    site.cluster.network.heal()
    await site.stay("m1 m2", Row.SEALED)
    await recover(site["m2"], "m3")
    await site.whole("m1 m2", "new")


@pytest.mark.parametrize("fault", ["none", "rotten"])
@scenario
async def test_lost_members_rejoin_if_they_lose_nothing(site: Site, fault: str) -> None:
    await site.found()
    await site.kill(THREE)
    site.start("m1")
    await until(lambda: site["m1"].serving)
    await recover(site["m1"], "m2 m3")
    await site.put("m1", "new")
    if fault == "rotten":
        site.rot("m2")
    site.start("m2 m3")
    await site.whole(THREE, "new")


@pytest.mark.parametrize("kept", ["recovered", "old"])
@scenario
async def test_lost_members_that_have_served_keep_their_files(site: Site, kept: str) -> None:
    await site.found()
    site.cut("m1", "m2 m3")
    await asyncio.sleep(3)
    await recover(site["m1"], "m2 m3")
    await site.put("m1", "recovered")
    await site.put("m2 m3", "old")
    site.cluster.network.heal()
    await site.stay("m2 m3", Row.SEALED)
    await site.kill(THREE)
    site.start("m2 m3")
    await site.stay("m2 m3", Row.SEALED)
    site.start("m1")
    await site.whole("m1", "recovered")
    keeper, lost = ("m1", "m2 m3") if kept == "recovered" else ("m2", "m1")
    with pytest.raises(RecoveryError, match="has writes that"):
        await recover(site[keeper])
    await recover(site[keeper], lost)
    await site.whole(THREE, kept)


@pytest.mark.parametrize("members", ["healthy", "rotten", "empty", "of a new cluster"])
@scenario
async def test_a_snapshot_is_restored_and_that_is_undone(site: Site, members: str) -> None:
    await site.found()
    before = await site.snapshot()
    await site.put(THREE, "new")
    after = await site.snapshot()
    if members != "healthy":
        await site.kill(THREE) if members == "rotten" else await site.wipe(THREE)
        for name in THREE.split() if members == "rotten" else ():
            site.rot(name)
        site.start(THREE, *["--initial-cluster-state=existing"] * (members == "empty"))
        await asyncio.sleep(5)
    for snapshot, value in ((before, "old"), (after, "new"), (before, "old")):
        await recover(site["m2"], snapshot=snapshot)
        await site.whole(THREE, value)


@scenario
async def test_a_member_that_has_missed_a_restore_keeps_its_files(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.put(THREE, "new")
    await site.kill("m3")
    await recover(site["m1"], "m3", snapshot)
    site.start("m3")
    await site.stay("m3", Row.SEALED)
    await site.wipe("m3")
    site.start("m3")
    await site.whole(THREE, "old")


@scenario
async def test_a_learner_stays_one_and_can_be_the_survivor(site: Site) -> None:
    await site.found()
    await site.add(THREE, "m4")
    site.install("m4", f"{THREE} m4", "--initial-cluster-state=existing")
    site.start("m4")
    await until(lambda: site["m4"].listening)
    await recover(site["m1"], snapshot=await site.snapshot())
    await until(
        lambda: site["m4"].listening and site["m4"].members.repair_of(site["m4"].number).count
    )
    await site.whole(THREE, "old")
    await site.wipe(THREE)
    await recover(site["m4"], THREE)
    await site.whole("m4", "old")


@scenario
async def test_a_stranger_at_a_lost_member_s_address_is_not_stopped(site: Site) -> None:
    await site.found()
    await site.wipe("m2 m3")
    await site.found("m3", "--initial-cluster-token=other")
    with pytest.raises(RecoveryError, match="from m3"):
        await recover(site["m1"], "m2")
    await recover(site["m1"], "m2 m3")
    await asyncio.sleep(10)
    assert site["m3"].lives == 1 and site["m3"].listening


@scenario
async def test_an_unapplied_membership_change_is_dropped(site: Site) -> None:
    await site.found()
    leader = site.cluster.leader
    others = " ".join(name for name in THREE.split() if name != leader.name)
    site.cut(leader.name, others)
    added = Member(7, peerURLs=[peer_url("m7")])
    leader.spawn(lambda: leader.parts.member_changes._change(ChangeKind.ADD, added), print)
    await site.wipe(others)
    await recover(leader, others)
    await site.put(leader.name, "new")
    await site.whole(leader.name, "new")


# -- revisions


def store_of(member: SimMember) -> Store:
    return member.parts.replica.store


@pytest.mark.parametrize("how", ["recover", "recover --snapshot", "force"])
@scenario
async def test_revisions_that_a_survivor_has_missed_are_not_issued_again(
    site: Site, how: str
) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.kill("m1")
    for _ in range(5):
        await site.put("m2 m3", "lost")
    seen = max(store_of(member).current_rev for member in site.each("m2 m3"))
    await site.wipe("m2 m3")
    await go_alone(site, "m1", how, snapshot)
    assert store_of(site["m1"]).compact_rev > seen
    await site.grow("m1", "m2")
    await site.kill("m1 m2")
    site.start("m1 m2")
    await site.whole("m1 m2", "old")
    assert store_of(site["m2"]).current_rev == store_of(site["m1"]).current_rev > seen


@scenario
async def test_the_log_is_applied_before_the_bump(site: Site) -> None:
    """The last entries are only in the WAL, and one compares the revision of another."""
    await site.found()
    leader = site.cluster.leader
    others = " ".join(name for name in THREE.split() if name != leader.name)
    revision = store_of(leader).current_rev + 1
    site.cut(leader.name, others)
    is_first = Compare(target=CompareTarget.MOD, key=b"k", mod_revision=revision)
    second = RequestOp(request_put=PutRequest(b"k", b"second"))
    for request in (PutRequest(b"k", b"first"), TxnRequest([is_first], [second])):
        leader.spawn(partial(leader.parts.consensus.ask, request), print)
    await site.wipe(others)
    await recover(leader, others)
    await site.whole(leader.name, "second")
    assert store_of(leader).view().range(b"k").kvs[0].mod_revision == revision + 1


@scenario
async def test_a_chosen_history_passes_the_other_even_without_a_clock(site: Site) -> None:
    site.cluster.clock_revision = lambda: 0
    await site.found()
    site.cut("m1", "m2 m3")
    await asyncio.sleep(3)
    await recover(site["m1"], "m2 m3")
    await site.put("m1", "recovered")
    await site.put("m2 m3", "old")
    seen = store_of(site["m1"]).current_rev
    site.cluster.network.heal()
    await site.stay("m2 m3", Row.SEALED)
    await recover(site["m2"], "m1")
    await site.whole(THREE, "old")
    assert store_of(site["m1"]).compact_rev > seen


@scenario
async def test_a_cluster_that_is_ahead_of_the_clock_repeats_no_revision(site: Site) -> None:
    """Each survivor has the same data, and knows nothing of the other's recovery."""
    clock, site.cluster.clock_revision = site.cluster.clock_revision, lambda: clock() + ahead
    await site.found()
    ahead = 10**11
    await recover(site["m1"], snapshot=await site.snapshot())
    await site.whole(THREE, "old")
    await site.kill(THREE)
    ahead, issued = 0, []
    for name in ("m1", "m2"):
        site.start(name)
        await until(lambda name=name: site[name].serving)
        await recover(site[name], THREE.replace(name, ""))
        await site.put(name, name)
        issued.append(store_of(site[name]).current_rev)
        await site.wipe(name)
    assert issued[1] > issued[0]


@scenario
async def test_the_alarms_of_lost_members_end(site: Site) -> None:
    await site.found()
    alarm = AlarmRequest(AlarmAction.ACTIVATE, site["m2"].number, AlarmType.CORRUPT)
    await site.call(THREE, lambda parts: parts.consensus.ask(alarm))
    await site.wipe("m2 m3")
    await recover(site["m1"], "m2 m3")
    await site.put("m1", "new")
    await site.whole("m1", "new")


# -- crashes


async def recover_despite_crashes(site: Site, snapshot: StateFile | None) -> None:
    async def restart_all() -> None:
        while True:
            await asyncio.sleep(0.5)
            for member in site.each(THREE):
                if member.down:
                    member.start()

    restarting = asyncio.create_task(restart_all())
    for _ in range(5):
        with suppress(RecoveryError):
            await recover(site["m1"], snapshot=snapshot)
            break
        await asyncio.sleep(3)
    await site.whole(THREE, "old" if snapshot else "new")
    assert store_of(site["m3"]).compact_rev > SAFE_BUMP
    restarting.cancel()


async def lose_quorum(site: Site, *, restores: bool) -> StateFile | None:
    await site.found()
    snapshot = await site.snapshot()
    await site.put(THREE, "new")
    await site.kill("m2 m3")
    site.rot("m2")
    await site.wipe("m3")
    site.start("m2 m3")
    await asyncio.sleep(3)
    return snapshot if restores else None


@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize("failpoint", RECOVERY_FAILPOINTS)
@scenario
async def test_a_crash_at_a_failpoint(site: Site, failpoint: str, restores: bool) -> None:
    snapshot, keeper = await lose_quorum(site, restores=restores), site["m1"]

    async def arm() -> None:
        await until(lambda: keeper.lives == 2, 0.01)
        keeper.kill_at = failpoint, 1

    await asyncio.gather(arm(), recover_despite_crashes(site, snapshot))
    assert keeper.lives > 2 or (failpoint == "recovery.after_set_aside" and not restores)


@pytest.mark.parametrize("failpoint", RECOVERY_FAILPOINTS)
@scenario
async def test_a_crash_in_a_restore_drops_no_lost_member(site: Site, failpoint: str) -> None:
    await site.found()
    snapshot, keeper = await site.snapshot(), site["m1"]
    await site.wipe("m3")

    async def crash_once() -> None:
        await until(lambda: keeper.lives == 2, 0.01)
        keeper.kill_at = failpoint, 1
        await until(lambda: keeper.down, 0.01)
        keeper.start()

    crashing = asyncio.create_task(crash_once())
    with suppress(RecoveryError):
        await recover(keeper, "m3", snapshot)
    await crashing
    await asyncio.sleep(3)
    await recover(keeper, "m3", snapshot)
    site.start("m3")
    await site.whole(THREE, "old")


@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize("victim", ["m1", "m2"])
@pytest.mark.parametrize(
    "operation", [pytest.param(n, marks=[pytest.mark.system] if n % 6 else []) for n in range(48)]
)
@scenario
async def test_a_power_cut_at_any_write(
    site: Site, victim: str, operation: int, restores: bool
) -> None:
    snapshot, disk = await lose_quorum(site, restores=restores), site[victim].disk
    disk.cut_at = disk.operations + operation
    await recover_despite_crashes(site, snapshot)


@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize("seconds", [0.05, 0.3, 0.5, 0.7, 1.0, 1.5])
@scenario
async def test_an_interrupted_command_is_run_again(
    site: Site, seconds: float, restores: bool
) -> None:
    snapshot = await lose_quorum(site, restores=restores)
    with suppress(TimeoutError):
        await asyncio.wait_for(recover(site["m1"], snapshot=snapshot), seconds)
    await asyncio.sleep(5)
    await recover_despite_crashes(site, snapshot)


@scenario
async def test_a_recovery_is_canceled_by_one_without_a_snapshot(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.put(THREE, "new")
    command = asyncio.create_task(recover(site["m1"], snapshot=snapshot))
    await until(lambda: is_sealed(site["m1"]), 0.001)
    command.cancel()
    await site.stay(THREE, Row.SEALED)
    await recover(site["m1"])
    await site.whole(THREE, "new")


@scenario
async def test_members_that_have_stopped_before_the_keeper_keep_their_files(site: Site) -> None:
    await site.found()
    command = asyncio.create_task(recover(site["m1"], snapshot=await site.snapshot()))
    await until(lambda: is_sealed(site["m2"]) and is_sealed(site["m3"]), 0.001)
    command.cancel()
    await site.stay("m2 m3", Row.SEALED)
    assert site["m1"].serving
    assert "To cancel it" in site.advice["m2"] and "`mv" not in site.advice["m2"]


@scenario
async def test_a_member_whose_snapshot_has_vanished_keeps_running(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.put(THREE, "new")
    command = asyncio.create_task(recover(site["m1"], snapshot=snapshot))
    await until(lambda: is_sealed(site["m1"]), 0.001)
    site["m1"].disk.erase("/m1/recovering")
    with pytest.raises(RecoveryError, match="m1 has lost the restored snapshot"):
        await asyncio.wait_for(command, 20)
    await site.stay(THREE, Row.SEALED)
    await recover(site["m1"])
    await site.whole(THREE, "new")


# -- the force flag


@scenario
async def test_the_flag_is_refused_beside_a_quorum_or_a_successor(site: Site) -> None:
    await site.found()
    await site.kill("m1")
    site.start("m1", FORCE)
    await site.stay("m1", Row.FORCE_REFUSED)
    await site.kill("m2 m3")
    site.start("m2", FORCE)
    await site.whole("m2", "old")
    site.start("m1", FORCE)
    await site.stay("m1", Row.FORCE_REFUSED)


@scenario
async def test_the_flag_is_refused_beside_a_quorum_with_repaired_members(site: Site) -> None:
    rest = "m2 m3 m4 m5"
    await site.found(f"m1 {rest}")
    await site.kill("m1")
    for name in ("m2", "m3"):
        await site.wipe(name)
        site.start(name)
        await asyncio.sleep(20)
    await site.put(rest, "new")
    assert all(m.listening for m in site.each(rest))
    site.start("m1", FORCE)
    await site.stay("m1", Row.FORCE_REFUSED)


@scenario
async def test_a_flag_that_was_left_set_does_not_force_a_peer_s_files(site: Site) -> None:
    await site.found()
    await site.kill("m1")
    site.copy("m2", "m1")
    site.start("m1", FORCE)
    await site.stay("m1", Row.FORCE_REFUSED)


@scenario
async def test_a_flag_that_was_left_set_is_ignored_until_a_start_without_it(site: Site) -> None:
    await site.found()
    await site.wipe("m2 m3")
    await site.kill("m1")
    site.start("m1", FORCE)
    await site.grow("m1", "m2 m3")
    await site.kill(THREE)
    site.start("m1", FORCE)
    await asyncio.sleep(10)
    site.start("m2 m3")
    await site.whole(THREE, "old")
    await site.kill(THREE)
    site.start("m1")
    await site.kill("m1")
    site.start("m1", FORCE)
    await site.whole("m1", "old")


@scenario
async def test_waiting_members_get_a_copy_once_they_are_added_again(site: Site) -> None:
    await site.found()
    await site.kill(THREE)
    await site.wipe("m3")
    site.rot("m2")
    site.start("m2 m3")
    site.start("m1", FORCE)
    for name in ("m2", "m3"):
        await site.add("m1", name, learner=False)
        await until(lambda name=name: site[name].listening)
    await site.whole(THREE, "old")


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("how", ["force", "restore"])
@scenario
async def test_members_that_go_alone_together_leave_one_cluster(
    site: Site, how: str, seed: int
) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.kill(THREE)
    for name in THREE.split():
        site.start(name, FORCE) if how == "force" else await site.restore(snapshot, name)
    await asyncio.sleep(15)
    assert [value_in(member) for member in site.each(THREE) if member.serving] == ["old"]


# -- old members that return


@WAYS
@pytest.mark.parametrize("survivor", ["up", "down"])
@scenario
async def test_a_returning_majority_does_not_undo_it(site: Site, how: str, survivor: str) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.kill(THREE)
    await go_alone(site, "m1", how, snapshot)
    await site.grow("m1", "m4 m5")
    if survivor == "down":
        await site.kill("m1")
    site.start("m2 m3")
    await site.stay_sealed("m2 m3")
    await site.put("m1 m4 m5", "new")


@WAYS
@pytest.mark.parametrize("size", [1, 2])
@scenario
async def test_members_that_were_recovered_apart_find_each_other(
    site: Site, how: str, size: int
) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.kill(THREE)
    await go_alone(site, "m1", how, snapshot)
    junior = "m1 m6" if size == 2 else "m1"
    await site.grow("m1", junior[2:])
    await site.kill(junior)
    await go_alone(site, "m2", how, snapshot)
    await site.grow("m2", "m4 m5")
    site.start(junior)
    await until(lambda: is_sealed(site["m1"]))
    await site.put("m2 m4 m5", "new")
    await site.whole("m2 m4 m5", "new")


@scenario
async def test_one_stops_if_a_cluster_and_a_successor_elsewhere_list_each_other(site: Site) -> None:
    """The successor is a drill on a retired machine, so it is a rival like any other."""
    await site.found()
    snapshot = await site.snapshot()
    await site.grow(THREE, "m4")
    await site.retire("m1 m2 m3 m4", "m3")
    await site.restore(snapshot, "m3")
    await site.put("m3", "drill")
    await site.kill("m3")
    site.list_peers("m3", THREE)
    site.start("m3")
    await site.stay_sealed("m3")
    await site.whole("m1 m2 m4", "old")


@scenario
async def test_the_latest_restore_outlasts_all_earlier_clusters(site: Site) -> None:
    await site.found()
    for old, new in ((THREE, "m1 m4 m5"), ("m1 m4 m5", "m1 m6 m7")):
        snapshot = await site.snapshot()
        await site.kill(old)
        await site.restore(snapshot, new)
        await site.whole(new, "old")
    site.start("m2 m3 m4 m5")
    await site.stay("m2 m3 m4 m5", Row.SEALED)
    await site.whole("m1 m6 m7", "old")


@scenario
async def test_members_that_joined_after_the_snapshot_do_not_undo_a_restore(site: Site) -> None:
    await site.found("m1")
    snapshot = await site.snapshot()
    await site.grow("m1", "m2 m3")
    await site.kill(THREE)
    await site.restore(snapshot, "m1")
    await site.put("m1", "new")
    site.start("m2 m3")
    await site.stay("m2 m3", Row.SEALED)
    await site.whole("m1", "new")


# -- whom the plan includes


@pytest.mark.parametrize("moved", ["m1 m2", THREE])
@scenario
async def test_members_that_have_moved_are_recovered_at_their_new_addresses(
    site: Site, moved: str
) -> None:
    await site.found()
    await site.kill(THREE)
    hosts = site.move({name: f"x{name[1]}" if name in moved else name for name in THREE.split()})
    site.start(hosts)
    await asyncio.sleep(10)
    assert await recover(site["x1"])
    await site.whole(hosts, "old")


@scenario
async def test_a_member_that_has_moved_to_a_peer_s_address_is_not_left_out(site: Site) -> None:
    await site.found()
    await site.kill("m1")
    await site.put("m2 m3", "acknowledged")
    await site.kill("m2 m3")
    site.move({"m3": "m4", "m2": "m3", "m1": "m2"})
    site.start("m2 m3")
    await asyncio.sleep(10)
    with pytest.raises(RecoveryError, match="m2 has writes that m1 lacks"):
        await recover(site["m2"], "m3")
    await recover(site["m3"], "m3")
    site.start("m4")
    await site.whole("m2 m3 m4", "acknowledged")


def list_hosts(member: SimMember, hosts: dict[str, str]) -> None:
    listed = ",".join(f"{name}={peer_url(host)}" for name, host in hosts.items())
    member.settings.append(f"--initial-cluster={listed}")


async def join_as(site: Site, name: str, hosts: dict[str, str]) -> None:
    """Add a voter to m1 and m2, on a host that has another name."""
    await site.add("m1 m2", host := hosts[name])
    site.install(host, "", "--initial-cluster-state=existing", f"--name={name}")
    list_hosts(site[host], {"m1": "m1", "m2": "m2"} | hosts)
    site.start(host)
    await until(lambda: site[host].listening)
    await site.call("m1 m2", lambda parts: parts.member_changes.promote(site[host].number, CLUSTER))
    await asyncio.sleep(6)


@scenario
async def test_a_retired_machine_does_not_stand_in_for_the_member_of_its_name(site: Site) -> None:
    await site.found()
    await site.retire(THREE, "m3")
    await join_as(site, "m3", {"m3": "x3"})
    await site.kill("m1")
    await site.put("m2 x3", "acknowledged")
    await site.kill("x3")
    await site.wipe("m2")
    site.start(THREE)
    await asyncio.sleep(10)
    with pytest.raises(RecoveryError, match="no response from m3"):
        await recover(site["m1"])
    site.start("x3")
    await asyncio.sleep(10)
    await recover(site["x3"])
    await site.whole("m1 m2 x3", "acknowledged")


@pytest.mark.parametrize("seed", [1, 2, 3])
@scenario
async def test_old_flags_do_not_move_a_member_to_another_s_address(site: Site, seed: int) -> None:
    await site.found()
    await site.retire(THREE, "m3")
    await join_as(site, "m3", {"m3": "x3"})
    await join_as(site, "m4", {"m3": "x3", "m4": "m3"})
    await site.kill("m1")
    await site.put("m2 x3 m3", "acknowledged")
    await site.kill("x3")
    await site.wipe("m2")
    site.move({"m1": "x1"})
    list_hosts(site["x1"], {"m1": "x1", "m2": "m2", "m3": "m3"})
    site.start("x1 m2")
    await asyncio.sleep(10)
    with pytest.raises(RecoveryError, match="m4 has writes that m1 lacks"):
        await recover(site["x1"], "m3")


@scenario
async def test_a_silent_member_whose_address_was_taken_must_be_given_up(site: Site) -> None:
    await site.found()
    await site.kill(THREE)
    site.move({"m1": "m3"})
    list_hosts(site["m3"], {"m1": "m3", "m2": "m2"})
    site.start("m2 m3")
    await asyncio.sleep(10)
    with pytest.raises(RecoveryError, match="add --lost m3"):
        await recover(site["m3"])
    await recover(site["m3"], "m3")
    await site.whole("m2 m3", "old")


@scenario
async def test_a_keeper_that_has_missed_a_growth_sees_no_quorum(site: Site) -> None:
    await site.found(THREE, "--strict-reconfig-check=false")
    await site.kill("m1")
    await site.grow("m2 m3", "m4 m5")
    await site.kill("m2 m3 m4 m5")
    site.start("m1 m2")
    await asyncio.sleep(5)
    with pytest.raises(RecoveryError, match="m2 has writes"):
        await recover(site["m1"], "m3 m4 m5")


@scenario
async def test_a_damaged_member_with_more_writes_must_be_named(site: Site) -> None:
    await site.found()
    await site.kill("m1")
    await site.put("m2 m3", "new")
    await site.kill("m2 m3")
    site.rot("m2")
    site.start("m1 m2")
    await site.stay("m2", Row.SEAT_USED)
    with pytest.raises(RecoveryError, match=r"m2 has writes.*damaged"):
        await recover(site["m1"], "m3")


@pytest.mark.parametrize("wiped", ["", "m1 m2"])
@scenario
async def test_a_restore_spares_a_former_member_s_new_cluster(site: Site, wiped: str) -> None:
    await site.found()
    await site.retire(THREE, "m3")
    snapshot = await site.snapshot()
    await site.found("m3")
    await site.put("m3", "unrelated")
    await site.wipe(wiped)
    site.start(wiped)
    await asyncio.sleep(2)
    with pytest.raises(RecoveryError, match="m3 has writes") if wiped else nullcontext():
        await recover(site["m1"], snapshot=snapshot)
    await site.whole("m3", "unrelated")


@pytest.mark.parametrize("down", ["", "m1"])
@scenario
async def test_keeping_a_sealed_history_stops_the_whole_successor(site: Site, down: str) -> None:
    await site.found()
    await site.kill("m1")
    await site.put("m2 m3", "only")
    await site.kill("m2 m3")
    site.start("m1", FORCE)
    await site.grow("m1", "m4 m5")
    site.start("m2 m3")
    await site.stay("m2 m3", Row.SEALED)
    await site.kill(down)
    with pytest.raises(RecoveryError, match="m4, m5 to --lost"):
        await recover(site["m2"], "m1")
    await recover(site["m2"], "m1 m4 m5")
    await site.whole("m2 m3 m4 m5" if down else f"{THREE} m4 m5", "only")


@scenario
async def test_a_wiped_keeper_that_lists_only_itself_knows_its_peers(site: Site) -> None:
    """As kubeadm's first member does."""
    await site.found("m1")
    await site.grow("m1", "m2 m3")
    snapshot = await site.snapshot()
    await site.kill("m3")
    await site.wipe("m1")
    site.start("m1")
    await site.stay("m1", Row.SEAT_USED)
    with pytest.raises(RecoveryError, match="no response from m3"):
        await recover(site["m1"], snapshot=snapshot)


@scenario
async def test_a_member_whose_files_are_changing_must_be_named(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.wipe("m3")
    for path in ("/m3", "/m3/restoring"):
        site["m3"].disk.make_dir(path)
    site.start("m3")
    await site.stay("m3", Row.CHANGING)
    with pytest.raises(RecoveryError, match="m3 is not ready"):
        await recover(site["m1"], snapshot=snapshot)
    await recover(site["m1"], "m3", snapshot)
    await site.whole("m1 m2", "old")


@scenario
async def test_a_keeper_s_floor_is_not_data(site: Site) -> None:
    four = "m2 m3 m4 m5"
    site.install(f"m1 {four}")
    site.start("m1")
    await asyncio.sleep(3)
    site.start(four)
    await until(lambda: Row.NEW in site.rows.values(), 0.001)
    site.cut("m1", "m5")  # It is up for the birth, but does not join yet.
    await until(lambda: all(m.listening for m in site.each(four)), 0.01)
    assert not site["m1"].serving
    site["m1"].crash(power=True)
    site.cluster.network.cut.clear()
    await site.put(four, "acknowledged")
    await asyncio.sleep(3)
    site.start("m1")
    await until(lambda: site.rows.get("m1") is Row.SEAT_UNUSED, 0.001)
    for member in site.each("m3 m4 m5"):
        member.crash(power=True)
    await asyncio.sleep(5)
    with pytest.raises(RecoveryError, match="m2 has writes"):
        await recover(site["m1"], "m3 m4 m5")


# -- what happens during the command


@scenario
async def test_a_member_that_dies_ends_the_command(site: Site) -> None:
    await site.found()
    command = asyncio.create_task(recover(site["m1"], snapshot=await site.snapshot()))
    await until(lambda: is_sealed(site["m2"]), 0.001)
    site["m3"].crash(power=True)
    with pytest.raises(RecoveryError, match="m3 has"):
        await asyncio.wait_for(command, 60)


@pytest.mark.parametrize(("second", "delay"), [("m2", 0), ("m2", 0.2), ("m2", 0.5), ("m1", 0.1)])
@scenario
async def test_two_commands_at_once_leave_one_cluster(
    site: Site, second: str, delay: float
) -> None:
    await site.found(f"{THREE} m4 m5")
    await site.kill("m3 m4 m5")
    await asyncio.sleep(3)

    async def command(name: str, after: float) -> None:
        await asyncio.sleep(after)
        with suppress(RecoveryError):
            await recover(site[name], "m3 m4 m5")

    both = asyncio.gather(command("m1", 0), command(second, delay))
    while not both.done():
        await asyncio.sleep(0.02)
        leaders = [m for m in site.each("m1 m2") if m.listening and m.parts.consensus.is_leader]
        assert len({member.members.origin for member in leaders}) <= 1
    await recover(site["m1"], "m3 m4 m5")
    await site.whole("m1 m2", "old")
