"""What a member does in the situations of node/identity/README.md, recoveries aside."""

from __future__ import annotations

import asyncio
import re

import pytest

from esker.node.apply.members import first_members, new_cluster_id
from esker.node.identity.alone import VALID_SECONDS
from esker.node.identity.decide import LISTEN_SECONDS, Row
from esker.protocol.messages import Member
from tests.docs.pages import ROOT
from tests.simulation.scenario import is_sealed
from tests.simulation.sim_cluster import TOKEN, Volume
from tests.simulation.sim_files import give_etcd_files, restore
from tests.simulation.sim_network import peer_url
from tests.simulation.site import FORCE, THREE, Site, recover, scenario, value_in
from tests.simulation.waiting import until

pytestmark = pytest.mark.gate


def test_the_manual_has_the_same_table() -> None:
    page = (ROOT / "node/identity/README.md").read_text()
    actions = {"offer an ID": "offer", "birth, alone": "birth"}
    rows = re.findall(r"\| ([^|]+) \| `([a-z-]+)` \|\n", page)
    listed = [(name, actions.get(action, action)) for action, name in rows]
    expected = [(row.value[0], row.value[1].name.lower()) for row in Row]
    assert [*listed, ("listening", "wait")] == expected


async def grown(site: Site) -> None:
    """Three members, of which the first lists only itself, as with kubeadm."""
    await site.found("m1")
    await site.grow("m1", "m2 m3")
    await site.whole(THREE, "old")


# -- founding


@scenario
async def test_a_new_cluster_needs_all_its_members_and_the_same_flags(site: Site) -> None:
    site.install(THREE)
    site.start("m1 m2")
    await site.stay("m1 m2", Row.MISSING_PEERS)
    site.start("m3", "--initial-cluster-token=other")
    await site.stay(THREE, Row.MISSING_PEERS)
    await site.kill("m3")
    site.start("m3", f"--initial-cluster-token={TOKEN}")
    await site.whole(THREE, "")


@pytest.mark.parametrize("founder", THREE.split())
@scenario
async def test_one_member_with_the_state_new_is_enough(site: Site, founder: str) -> None:
    site.install(THREE, "", "--initial-cluster-state=existing")
    site.start(THREE)
    await site.stay(THREE, Row.NOT_A_FOUNDER)
    await site.kill(founder)
    site.start(founder, "--initial-cluster-state=new")
    await site.whole(THREE, "")


@pytest.mark.parametrize("operation", range(0, 36, 3))
@pytest.mark.parametrize("victim", ["m1", "m3"])
@scenario
async def test_a_power_cut_during_the_first_start(site: Site, victim: str, operation: int) -> None:
    site.install(THREE)
    site[victim].disk.cut_at = operation
    site.start(THREE)
    await until(lambda: (site[victim].lives and site[victim].down) or site[victim].listening)
    if site[victim].down:
        site.start(victim)
    site[victim].disk.cut_at = None
    await site.whole(THREE, "")


@pytest.mark.parametrize("third", ["down", "intact", "damaged"])
@scenario
async def test_two_wiped_members_found_no_cluster(site: Site, third: str) -> None:
    await site.found()
    await site.wipe("m1 m2")
    if third != "intact":
        await site.kill("m3")
    if third == "damaged":
        site.rot("m3")
        site.start("m3")
    site.start("m1 m2")
    await site.stay("m1 m2", Row.SEAT_USED if third == "intact" else Row.MISSING_PEERS)


@scenario
async def test_new_members_wait_beside_a_running_one_until_they_are_added(site: Site) -> None:
    await site.found("m1")
    site.install("m2 m3", THREE)
    site.start("m2 m3")
    await site.stay("m2 m3", Row.CLAIMED)
    await site.add("m1", "m2")
    await until(lambda: site["m2"].listening and value_in(site["m2"]) == "old")


@scenario
async def test_a_lone_founder_waits_while_a_cluster_expects_a_member_there(site: Site) -> None:
    await site.found()
    await site.add(THREE, "m4")
    site.install("m4")
    site.start("m4")
    await site.stay("m4", Row.CLAIMED)
    await site.remove(THREE, site["m1"].members.conf_state.learners[0])
    await site.whole("m4", "")


@scenario
async def test_a_wiped_member_remembers_a_cluster_that_has_fallen_silent(site: Site) -> None:
    await grown(site)
    await site.wipe("m1")
    await site.kill("m3")
    site.start("m1")
    await site.stay("m1", Row.SEAT_USED)
    await site.kill("m2")
    await site.stay("m1", Row.MISSING_PEERS)
    site.start("m2 m3")
    await site.whole(THREE, "old")


@scenario
async def test_a_damaged_peer_keeps_a_wiped_member_from_founding(site: Site) -> None:
    await grown(site)
    await site.kill(THREE)
    await site.wipe("m1")
    site["m2"].disk.erase("/m2/member/wal")
    site.start("m1 m2")
    await site.stay("m1", Row.MISSING_PEERS)


@scenario
async def test_a_new_token_makes_a_new_cluster(site: Site) -> None:
    await grown(site)
    await site.wipe("m1")
    site.start("m1", "--initial-cluster-token=another")
    await site.whole("m1", "")
    await site.put("m2 m3", "new")
    await asyncio.sleep(10)
    assert all(member.listening for member in site.each(THREE))


@pytest.mark.parametrize("returning", ["m2", "m2 m3"])
@pytest.mark.parametrize("keeps", ["the cluster", "its own"])
@scenario
async def test_a_cluster_that_was_founded_in_ignorance_stops(
    site: Site, keeps: str, returning: str
) -> None:
    await grown(site)
    await site.kill(THREE)
    await site.wipe("m1")
    site.start("m1")
    await site.put("m1", "stray")
    site.start(returning)
    await site.stay("m1", Row.SEALED)
    if keeps == "its own":
        await site.kill(returning)
        await site.stay("m1", Row.SEALED)
        site.unseal("m1")
        await site.whole("m1", "stray")
        return
    await site.wipe("m1")
    site.start("m1" if "m3" in returning else "m1 m3")
    await site.whole(THREE, "old")


@scenario
async def test_one_of_two_clusters_with_the_same_id_and_address_stops(site: Site) -> None:
    """The one that was founded in ignorance has gained members of its own."""
    await grown(site)
    await site.kill(THREE)
    await site.wipe("m1")
    site.start("m1")
    await site.grow("m1", "m4")
    site.start("m2 m3")
    await until(lambda: is_sealed(site["m1"]))
    await site.put("m2 m3", "new")


# -- separate clusters that list each other


async def ran_alone(site: Site, how: str) -> None:
    """Each of three stopped members has been a cluster of its own, and now lists all three."""
    if how in ("forced", "copied"):
        await site.found("b1")
        await site.kill("b1")
    for name in THREE.split():
        if how in ("forced", "copied"):
            site.install(name)
            site.copy("b1", name)
            site.start(name, *[FORCE] * (how == "forced"))
        else:
            await site.found(name, f"--initial-cluster-token={name if how == 'tokens' else TOKEN}")
        await site.put(name, name)
        await site.kill(name)
        site.list_peers(name, THREE)


@pytest.mark.parametrize("gap", [0, 0.3, 1.1, 1.3, 5])
@pytest.mark.parametrize("how", ["founded", "tokens", "forced", "copied"])
@scenario
async def test_lone_members_that_list_each_other_never_serve_together(
    site: Site, how: str, gap: float
) -> None:
    await ran_alone(site, how)
    served = set()
    for step in range(1500):
        for number, member in enumerate(site.each(THREE)):
            if step == round(100 * gap * number):
                site.start(member.name)
            served |= {member.name} if member.listening else set()
        await asyncio.sleep(0.01)
    (winner,) = served
    assert winner == "m1" or gap < 2
    await site.stay(THREE.replace(winner, ""), Row.SEALED)
    lost = THREE.replace(winner, "")
    assert f"`esker recover --lost {','.join(lost.split())}`" in site.advice[lost.split()[0]]
    await recover(site[winner], lost)
    await site.whole(THREE, winner)


@pytest.mark.parametrize("gap", [0, 0.2, 0.4])
@scenario
async def test_copies_that_meet_later_leave_one(site: Site, gap: float) -> None:
    await ran_alone(site, "copied")
    site.cut("m1", "m2")
    site.start("m1")
    await asyncio.sleep(gap)
    site.start("m2")
    for _ in range(9):
        await site.put("m1", "the longer log")
    await asyncio.sleep(5 + gap)
    site.cluster.network.heal()
    await asyncio.sleep(10)
    assert sum(member.serving for member in site.each("m1 m2")) == 1


@scenario
async def test_a_lone_member_s_clone_stops_once_it_reaches_the_original(site: Site) -> None:
    await site.found("m1")
    await site.kill("m1")
    site.install("m2", "m1 m2")
    site.copy("m1", "m2")
    site.cut("m1", "m2")
    site.start("m1 m2")
    await site.put("m1", "original")
    for _ in range(9):
        await site.put("m2", "clone")
    site.cluster.network.heal()
    await site.stay("m2", Row.DUPLICATE)
    await site.whole("m1", "original")


@scenario
async def test_lone_members_that_meet_later_leave_one(site: Site) -> None:
    await ran_alone(site, "founded")
    site.cut("m1 m2", "m2 m3")
    site.start(THREE)
    await until(lambda: all(member.listening for member in site.each(THREE)))
    site.cluster.network.heal()
    await asyncio.sleep(8)
    assert sum(member.serving for member in site.each(THREE)) == 1


@scenario
async def test_members_that_are_forced_together_never_serve_together(site: Site) -> None:
    await site.found()
    await site.kill(THREE)
    site.start(THREE, FORCE)
    for _ in range(1000):
        assert sum(member.listening for member in site.each(THREE)) <= 1
        await asyncio.sleep(0.01)
    assert any(member.listening for member in site.each(THREE))


@scenario
async def test_members_that_were_restored_alone_and_list_each_other_wait(site: Site) -> None:
    await site.found("b1")
    snapshot = await site.snapshot("b1")
    site.install(THREE)
    for member in site.each(THREE):
        await restore(member, snapshot, [member.name])
    site.start(THREE)
    await site.stay(THREE, Row.MISSING_PEERS)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kept", ["m1", "m1 m3"], ids=["has keys", "is larger"])
@scenario
async def test_a_starting_cluster_does_not_yield_to_a_lesser_one(
    site: Site, kept: str, seed: int
) -> None:
    await site.found(kept)
    site.install("m2")
    site.start("m2")
    await site.whole("m2", "")
    await site.kill(f"{kept} m2")
    site.list_peers(f"{kept} m2", f"{kept} m2")
    site.start("m2")
    await site.whole("m2", "")
    site.start(kept)
    await site.stay("m2", Row.SEALED)
    await site.whole(kept, "old")


@scenario
async def test_an_empty_cluster_yields_to_a_smaller_one_with_data(site: Site) -> None:
    await site.found("m1")
    site.install("m2 m3")
    site.start("m2 m3")
    await site.whole("m2 m3", "")
    await site.kill(THREE)
    site.list_peers(THREE, THREE)
    site.start(THREE)
    await site.stay("m2 m3", Row.SEALED)
    await site.whole("m1", "old")


@scenario
async def test_a_member_that_is_listed_but_lists_nobody_is_left_alone(site: Site) -> None:
    await site.found("m1")
    await site.found("m2")
    await site.kill("m1")
    site.list_peers("m1", "m1 m2")
    site.start("m1")
    await asyncio.sleep(10)
    assert all(member.listening for member in site.each("m1 m2"))


# -- one member's files


@pytest.mark.parametrize("fault", ["wiped", "rotten", "a peer's", "from when it was alone"])
@pytest.mark.parametrize("flags", ["its own", "none"])
@scenario
async def test_a_member_is_repaired(site: Site, fault: str, flags: str) -> None:
    await site.found("m1")
    await site.snapshot()
    alone = site["m1"].copy_volume()
    await site.grow("m1", "m2 m3")
    await site.put(THREE, "new")
    ids = [member.number for member in site.each(THREE)]
    await site.wipe("m1") if fault == "wiped" else await site.kill("m1")
    if fault == "rotten":
        site.rot("m1")
    elif fault == "a peer's":
        site.copy("m2", "m1")
    elif fault != "wiped":
        site["m1"].volume = alone
    if flags == "none":
        site["m1"].settings = [each for each in site["m1"].settings if "--initial" not in each]
    site.start("m1")
    await until(lambda: site["m1"].listening, 0.001)
    assert value_in(site["m1"]) == "new"
    await site.whole(THREE, "new")
    assert [member.number in ids for member in site.each(THREE)] == [False, True, True]


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("seed", range(3))
@scenario
async def test_an_older_copy_elects_no_lagging_member(
    site: Site, seed: int, is_running: bool
) -> None:
    await site.found()
    await site.kill("m3")
    older = site["m2"].copy_volume()
    await site.put("m1 m2", "acknowledged")
    await site.kill("m2" if is_running else "m1 m2")
    site["m2"].volume = older
    await asyncio.sleep(3)
    site.start("m2 m3" if is_running else THREE)
    await site.whole(THREE, "acknowledged")


@scenario
async def test_a_wiped_member_whose_listed_peers_have_been_replaced(site: Site) -> None:
    await site.found("m1")
    await site.grow("m1", "m2 m3 m4")
    await site.retire("m1 m2 m3 m4", "m1")
    await site.whole("m2 m3 m4", "old")
    await site.wipe("m2")
    site.start("m2")
    await site.whole("m2 m3 m4", "old")


@scenario
async def test_a_wiped_member_that_lists_a_reused_address(site: Site) -> None:
    await site.found()
    await site.grow(THREE, "m4")
    await site.retire(f"{THREE} m4", "m3")
    await site.found("m3", "--initial-cluster-token=other")
    for _ in range(40):
        await site.put("m3", "unrelated")
    await site.wipe("m1")
    site.start("m1")
    await site.whole("m1 m2 m4", "old")


@scenario
async def test_repeated_repairs_back_off(site: Site) -> None:
    await site.found()
    now, ends = asyncio.get_running_loop().time, []
    for _ in range(6):
        await site.kill("m1")
        site.rot("m1")
        site.start("m1")
        await site.whole(THREE, "old")
        ends.append(now())
    assert ends[-1] - ends[-2] > 30 > ends[1] - ends[0]
    assert site["m2"].members.repair_of(site["m1"].number).count == 6
    kept = {name.partition(".")[2] for name in site["m1"].disk.list("/m1/member")}
    assert kept == {"", "damaged-6"}


@pytest.mark.parametrize("is_wiped", [False, True])
@scenario
async def test_a_repair_waits_for_a_quorum(site: Site, is_wiped: bool) -> None:
    await site.found()
    await site.kill("m1 m2")
    await site.wipe("m1") if is_wiped else site.rot("m1")
    site.start("m1")
    await site.stay("m1", Row.SEAT_USED)
    site.start("m2")
    await site.whole(THREE, "old")


@scenario
async def test_a_copy_from_before_the_growth_waits_for_a_quorum(site: Site) -> None:
    await site.found("m1")
    await site.snapshot()
    alone = site["m1"].copy_volume()
    await site.grow("m1", "m2 m3")
    await site.kill("m1 m3")
    site["m1"].volume = alone
    site.start("m1")
    await site.stay("m1", Row.SEAT_USED)


@pytest.mark.parametrize("files", ["copied", "restored"])
@pytest.mark.parametrize("since", ["nothing", "a pause", "reboot", "growth", "removal"])
@scenario
async def test_a_lone_member_listens_unless_its_machine_knows_better(
    site: Site, since: str, files: str
) -> None:
    await site.found("m1")
    snapshot = await site.snapshot()
    member, alone = site["m1"], site["m1"].copy_volume()
    await asyncio.sleep(2 * VALID_SECONDS)
    if since in ("growth", "removal"):
        await site.grow("m1", "m2")
        if since == "removal":
            await site.remove("m1 m2", member.parts.consensus.member_id)
        await site.kill("m2")
    member.crash(power=since == "reboot")
    await until(lambda: member.down)
    await asyncio.sleep(VALID_SECONDS if since == "a pause" else 0)
    member.volume = alone
    if files == "restored":
        await site.restore(snapshot, "m1")
    else:
        site.start("m1")
    await asyncio.sleep(LISTEN_SECONDS / 2)
    assert (site.rows["m1"] is Row.LISTENING) == (since != "nothing")


@pytest.mark.parametrize("fault", ["wiped", "rotten"])
@scenario
async def test_without_self_repair_a_member_exits(site: Site, fault: str) -> None:
    await site.found(THREE, "--self-repair=false")
    await site.wipe("m1") if fault == "wiped" else await site.kill("m1")
    if fault == "rotten":
        site.rot("m1")
    site.start("m1")
    await site.stay("m1", Row.NO_REPAIR)
    assert site["m1"].down


@pytest.mark.parametrize("advertises", ["m4", "m2"])
@scenario
async def test_a_clone_waits_and_leaves_its_original_alone(site: Site, advertises: str) -> None:
    await site.found()
    number = site["m2"].number
    site.install("m4", "m1 m2 m3 m4")
    await site.snapshot()
    site.copy("m2", "m4")
    site["m4"].settings = site[advertises].settings
    site.start("m4", f"--name={advertises}")
    await site.stay("m4", Row.DUPLICATE)
    await site.whole(THREE, "old")
    assert (site["m2"].number, site["m2"].lives) == (number, 1)


@scenario
async def test_a_clone_stops_when_its_original_returns(site: Site) -> None:
    await site.found()
    await site.kill("m2")
    site.install("m4", "m1 m2 m3 m4")
    site.copy("m2", "m4")
    site.cut("m4", "m1 m3")
    site.start("m4")
    await until(lambda: site["m4"].serving)
    site.start("m2")
    await site.stay("m4", Row.DUPLICATE)


@pytest.mark.parametrize("is_damaged", [False, True])
@scenario
async def test_the_directory_of_another_cluster_is_kept(site: Site, is_damaged: bool) -> None:
    await site.found()
    await site.found("b1")
    await site.kill("b1 m3")
    site.copy("b1", "m3")
    if is_damaged:
        site.rot("m3")
    site.start("m3")
    await site.stay("m3", Row.NO_SEAT if is_damaged else Row.FOREIGN)
    assert site["m3"].disk.exists("/m3/member/wal")


@scenario
async def test_a_volume_of_an_earlier_cluster_with_the_same_flags_is_kept(site: Site) -> None:
    await site.found()
    for _ in range(20):
        await site.put(THREE, "earlier")
    await site.kill(THREE)
    earlier = site["m3"].volume
    await site.found()
    await site.kill("m2 m3")
    site["m3"].volume = earlier
    site.start("m3")
    await asyncio.sleep(10)
    site.start("m2")
    await site.stay("m3", Row.SEALED)
    assert [value_in(member) for member in site.each("m1 m2")] == ["old", "old"]


@scenario
async def test_a_removed_member_exits(site: Site) -> None:
    await site.found()
    await site.remove(THREE, site["m3"].number)
    await until(lambda: site["m3"].down)
    assert site["m3"].failure is None
    site.start("m3")
    await site.stay("m3", Row.REMOVED)
    assert site["m3"].failure


@pytest.mark.parametrize("damage", ["none", "no WAL", "no database"])
@pytest.mark.parametrize("copies", ["list it", "have replaced it"])
@scenario
async def test_lost_writes_are_kept(site: Site, damage: str, copies: str) -> None:
    """m2 and m3 are rolled back, and m1 has the only copy of a write."""
    await site.found()
    await site.snapshot()
    older = [member.copy_volume() for member in site.each("m2 m3")]
    for _ in range(2):  # The second write takes the commit index of the first to the WAL.
        await site.put(THREE, "lost")
    await site.kill(THREE)
    site["m2"].volume, site["m3"].volume = older
    kept = site["m1"].volume
    site.start("m2 m3")
    await site.put("m2 m3", "later")
    if copies == "have replaced it":
        site["m1"].volume = Volume.empty()
        site.start("m1")
        await site.whole(THREE, "later")
        await site.kill("m1")
        site["m1"].volume = kept
    if damage != "none":
        site["m1"].disk.erase("/m1/member/wal" if damage == "no WAL" else "/m1/member/backend")
    site.start("m1")
    await site.stay("m1", Row.SEALED)
    assert not any("damaged" in name for name in site["m1"].disk.list("/m1/member"))
    await site.put("m2 m3", "afterwards")


# -- restores by hand


@pytest.mark.parametrize("restored", ["m1", "m2 m3", THREE])
@scenario
async def test_empty_members_join_the_restored_ones(site: Site, restored: str) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.wipe(THREE)
    await site.restore(snapshot, restored, THREE)
    site.start(" ".join(name for name in THREE.split() if name not in restored))
    await site.whole(THREE, "old")


@scenario
async def test_different_snapshots_do_not_mix(site: Site) -> None:
    await site.found()
    first = await site.snapshot()
    await site.put(THREE, "new")
    second = await site.snapshot()
    await site.wipe(THREE)
    await site.restore(first, "m1", THREE)
    await site.restore(second, "m2 m3", THREE)
    await site.stay(THREE, Row.MISSING_PEERS)


@scenario
async def test_copies_of_one_restored_directory_start_nothing(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.wipe(THREE)
    await restore(site["m1"], snapshot)
    site.copy("m1", "m2")
    site.copy("m1", "m3")
    site.start(THREE)
    await site.stay(THREE, Row.MISSING_PEERS)


@scenario
async def test_a_rolling_restore_waits_for_the_last_member_each_time(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    for _ in range(2):
        await site.put(THREE, "mistake")
        for name in THREE.split():
            await site.wipe(name)
            await site.restore(snapshot, name, THREE)
            if name != "m3":
                await site.stay(name, Row.CLAIMED)
        await site.whole(THREE, "old")


@pytest.mark.parametrize("listed", ["m3", "m3 b1 b2"])
@scenario
async def test_a_drill_at_a_dead_member_s_address_waits(site: Site, listed: str) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.wipe("m3")
    await site.restore(snapshot, listed)
    await site.stay(listed, Row.CLAIMED)
    await site.put("m1 m2", "new")


@scenario
async def test_a_drill_at_a_retired_address_stops_nobody(site: Site) -> None:
    await site.found()
    snapshot = await site.snapshot()
    await site.remove(THREE, site["m3"].number)
    await site.wipe("m3")
    await site.restore(snapshot, "m3")
    await site.put("m3", "drill")
    await asyncio.sleep(10)
    await site.whole("m1 m2", "old")


@scenario
async def test_a_copy_can_lend_an_address_to_its_original(site: Site) -> None:
    await site.found()
    await site.restore(await site.snapshot(), "b1 b2 b3")
    await site.put("b1 b2 b3", "copy")
    await site.kill("b3")
    await site.grow(THREE, "b3")
    await asyncio.sleep(10)
    await site.whole(f"{THREE} b3", "old")
    await site.put("b1 b2", "still a copy")


@scenario
async def test_a_copy_that_is_forced_elsewhere_leaves_its_original_alone(site: Site) -> None:
    await site.found()
    await site.snapshot()
    site.install("b1")
    site.copy("m1", "b1")
    site.start("b1", FORCE)
    await site.put("b1", "copy")
    await site.grow("b1", "b2")
    await asyncio.sleep(10)
    await site.whole("b1 b2", "copy")
    await site.whole(THREE, "old")


# -- etcd's files


async def stopped_etcd(site: Site, **last: int) -> None:
    """m1, m2 and m3 have etcd's files. Only the longest log has the value `new`."""
    await site.found("b1")
    old = await site.snapshot("b1")
    await site.put("b1", "new")
    new = await site.snapshot("b1")
    await site.kill("b1")
    site.install(THREE)
    first = first_members({name: [peer_url(name)] for name in THREE.split()}, TOKEN)
    members = [Member(each.ID, each.peerURLs[0][7:9], each.peerURLs) for each in first]
    for member in site.each(THREE):
        index = last.get(member.name, 10)
        data = new if index == max(10, *last.values()) else old
        give_etcd_files(member, new_cluster_id(first), members, index, data)


@pytest.mark.parametrize("newest", THREE.split())
@scenario
async def test_the_most_recent_log_of_etcd_is_adopted(site: Site, newest: str) -> None:
    await stopped_etcd(site, **{newest: 20})
    site.start("m1 m2")
    await site.stay("m1 m2", Row.MISSING_PEERS)
    site.start("m3")
    await site.whole(THREE, "new")
    assert all(member.parts.consensus.term > 5 for member in site.each(THREE))


@scenario
async def test_only_the_most_recent_survivor_of_etcd_can_be_forced(site: Site) -> None:
    await stopped_etcd(site, m1=20)
    site.start("m1")
    site.start("m2", FORCE)
    await site.stay("m2", Row.FORCE_REFUSED)
    await site.kill("m1")
    site.start("m1", FORCE)
    await site.whole("m1", "new")
    site.start("m2")
    await site.stay("m2", Row.CLAIMED)


@pytest.mark.parametrize("peers", ["up", "down"])
@scenario
async def test_a_late_volume_of_etcd_leaves_no_second_cluster(site: Site, peers: str) -> None:
    await stopped_etcd(site, m1=20)
    volume = site["m1"].volume
    site.install("m1")
    if peers == "down":
        site.start("m1")
        await site.put("m1", "stray")
    site.start("m2 m3" if peers == "down" else THREE)
    await site.stay("m1", Row.SEALED if peers == "down" else Row.CLAIMED)
    assert "mounted" in site.advice["m1"] and "--lost m1" not in site.advice["m1"]
    await site.kill("m1")
    site["m1"].volume = volume
    site.start("m1")
    await site.whole(THREE, "new")


@scenario
async def test_etcd_s_files_do_not_join_a_cluster_that_lacks_them(site: Site) -> None:
    await stopped_etcd(site, m1=20)
    volume = site["m1"].volume
    await site.found()
    await site.kill("m1")
    site["m1"].volume = volume
    site.start("m1")
    await site.stay("m1", Row.CLAIMED)


@pytest.mark.parametrize("has_converted", [True, False])
@scenario
async def test_a_volume_from_an_abandoned_switch_stays_out(site: Site, has_converted: bool) -> None:
    """The new cluster has the same IDs, and etcd's log would win an election there."""
    await stopped_etcd(site, **{"m1" if has_converted else "m2": 200})
    site.start(THREE)
    await until(lambda: site["m1"].serving, 0.0001)
    volume = site["m1"].copy_volume()
    await site.kill(THREE)
    await site.found()
    await site.kill("m1")
    site["m1"].volume = volume
    site.start("m1")
    await site.stay("m1", Row.SEALED)
    assert [value_in(member) for member in site.each("m2 m3")] == ["old", "old"]
