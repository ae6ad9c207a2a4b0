"""A cluster follows its cluster spec."""

from __future__ import annotations

import asyncio

import pytest

from esker.node.identity.decide import Row
from esker.node.identity.spec import parse_spec
from tests.simulation.sim_network import peer_url
from tests.simulation.site import THREE, Site, recover, scenario
from tests.simulation.waiting import until

pytestmark = pytest.mark.gate

SPEC = "--cluster-spec=spec.yaml"
FIVE = f"{THREE} m4 m5"


def specify(site: Site, names: str, at: str = "") -> None:
    site.cluster.specs[at] = {"members": ",".join(f"{n}={peer_url(n)}" for n in names.split())}


async def found(site: Site, names: str) -> None:
    """The other machines of FIVE get no --initial-cluster."""
    specify(site, names)
    site.install(FIVE, "", SPEC)
    for member in site.each(FIVE):
        member.settings = [each for each in member.settings if "--initial-cluster=" not in each]
    await site.found(names, SPEC)


async def scale(site: Site, names: str) -> None:
    """Do what Kubernetes does: start or stop all the pods in question at once."""
    specify(site, names)
    departing = [member for member in site.each(FIVE) if member.name not in names]
    for member in departing:
        if member.alive:
            member.call(member.shutdown.stop)
    site.start(" ".join(member.name for member in site.each(names) if member.down))
    await site.whole(names, "old")
    await until(lambda: all(member.down for member in departing))


@pytest.mark.parametrize("seed", range(3))
@scenario
async def test_members_leave_and_return_with_their_files(site: Site, seed: int) -> None:
    await found(site, "m1")
    for names in (THREE, FIVE, "m1", FIVE, THREE):
        await scale(site, names)
    assert site["m1"].lives == 1


@scenario
async def test_members_that_are_down_are_removed_and_can_return(site: Site) -> None:
    await found(site, FIVE)
    await site.kill("m4 m5")
    await scale(site, THREE)
    await site.kill("m3")
    await scale(site, "m1")
    await scale(site, THREE)


@scenario
async def test_a_listed_member_stays_one_when_it_stops(site: Site) -> None:
    await found(site, THREE)
    ids = [member.number for member in site.each(THREE)]
    for member in site.each(THREE):
        member.call(member.shutdown.stop)
    await until(lambda: all(member.down for member in site.each(THREE)))
    await scale(site, THREE)
    assert [member.number for member in site.each(THREE)] == ids


@scenario
async def test_a_process_cannot_add_itself(site: Site) -> None:
    await found(site, "m1")
    specify(site, "m1 m2", at="m2")
    site.start("m2")
    await site.stay("m2", Row.LISTED)


@pytest.mark.parametrize("spec", ["invalid", "with a member that never starts", "outdated"])
@scenario
async def test_a_wrong_spec_removes_nobody(site: Site, spec: str) -> None:
    await found(site, THREE)
    leader = site.cluster.leader.name
    if spec == "invalid":
        site.cluster.specs[""] = {"members": "["}
    else:
        specify(site, *((leader, leader) if spec == "outdated" else (f"{leader} m5",)))
    await asyncio.sleep(20)
    await site.whole(THREE, "old")


@scenario
async def test_a_spec_of_only_new_machines_starts_no_second_cluster(site: Site) -> None:
    await found(site, "m1")
    specify(site, "m2 m3 m4")
    site.start("m2 m3 m4")
    await site.stay("m2 m3 m4", Row.NOT_A_FOUNDER)
    specify(site, "m1 m2 m3 m4")
    await site.whole("m1 m2 m3 m4", "old")
    specify(site, "m2 m3 m4")
    await site.whole("m2 m3 m4", "old")


@scenario
async def test_founders_follow_a_spec_that_changes_while_they_wait(site: Site) -> None:
    specify(site, THREE)
    site.install(THREE, "", SPEC)
    site.start("m1")
    await site.stay("m1", Row.MISSING_PEERS)
    specify(site, "m1")
    await site.whole("m1", "")


@scenario
async def test_old_volumes_stop_a_cluster_that_has_come_back_empty(site: Site) -> None:
    await found(site, THREE)
    await site.kill(THREE)
    await site.wipe("m1")
    specify(site, "m1")
    site.start("m1")
    await site.put("m1", "stray")
    specify(site, THREE)
    site.start("m2 m3")
    await site.stay("m1", Row.SEALED)
    await site.wipe("m1")
    await scale(site, THREE)


@scenario
async def test_a_volume_that_left_before_a_recovery_rejoins(site: Site) -> None:
    await found(site, FIVE)
    await scale(site, THREE)
    await site.wipe("m2 m3")
    await recover(site["m1"], "m2 m3")
    await scale(site, FIVE)


@scenario
async def test_lone_members_whose_specs_come_to_list_each_other_leave_one(site: Site) -> None:
    for name in THREE.split():
        specify(site, name, at=name)
        await site.found(name, SPEC)
    for name in THREE.split():
        specify(site, THREE, at=name)
    await asyncio.sleep(15)
    assert sum(member.serving for member in site.each(THREE)) == 1


@pytest.mark.parametrize(
    "document", [None, [], {"members": ["a"]}, {"member": "a=http://a:1"}, {"members": ""}]
)
def test_invalid_specs(document: object) -> None:
    with pytest.raises(ValueError):
        parse_spec(document)
