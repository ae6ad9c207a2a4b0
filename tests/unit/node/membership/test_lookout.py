"""A member's contact with the predecessors and siblings of its cluster.

A cluster that is founded anew has its predecessor's ID, and no origin at first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from esker.node.api.messages import Member
from esker.node.membership.facts import Condition, Directory, Report
from esker.node.membership.lookout import Lookout
from esker.node.membership.peers import Description, describe
from tests.unit.node.membership.world import flags_of, real_state, url

OLD = real_state("n1")
N1, N2, N3 = OLD.members


def lookout_of(own: Description, descriptions: Sequence[Description], **parts: Mock) -> Lookout:
    """The lookout of n1, which is not connected to n3. The caller may change `own` later."""
    return Lookout(
        flags_of("n1", "all members"),
        lambda: Directory(Condition.INTACT, replace(own)),
        Mock(peers={N3.ID: N3.peerURLs}),
        parts.get("repairs", Mock()),
        reports=[Report(state) for state in descriptions],
        transport=Mock(active_since=lambda _member: None),
        discovery=parts.get("discovery", Mock()),
        alert=Mock(),
    )


@pytest.mark.parametrize(("origin", "lacks_users"), [(OLD.origin, True), (OLD.origin + 1, False)])
def test_a_member_waits_only_for_the_users_of_its_own_cluster(
    origin: int, lacks_users: bool
) -> None:
    own = replace(OLD, origin=0, index=1, has_auth=False)
    lookout = lookout_of(own, [replace(OLD, has_auth=True)])
    assert lookout.lacks_users()
    own.origin = origin
    assert lookout.lacks_users() is lacks_users


@pytest.mark.parametrize(("origin", "is_taken"), [(OLD.origin, True), (0, False)])
async def test_an_offer_holds_only_for_the_cluster_that_it_was_made_to(
    origin: int, is_taken: bool
) -> None:
    offer = Description(0, [], OLD.origin, OLD.cluster, new_id=9, replaces=N3.ID)
    probed = asyncio.Event()

    async def ask(urls: Sequence[str], tell: bytes) -> dict[str, Mock]:
        probed.set()
        return {urls[0]: Mock(description=describe(offer), member=0)}

    repairs = Mock(replace=AsyncMock(return_value=False))
    lookout = lookout_of(replace(OLD, origin=origin), [], repairs=repairs, discovery=Mock(ask=ask))
    running = asyncio.create_task(lookout.run())
    await probed.wait()
    running.cancel()
    await asyncio.wait([running])
    assert repairs.replace.called is is_taken


async def test_all_members_of_a_sibling_are_asked_once_one_has_responded() -> None:
    joined = [Member(n, f"n{n}", [url(f"n{n}")]) for n in (4, 5)]
    own = replace(OLD, origin=OLD.origin + 1, former_urls=[url("n1")], ancestor=OLD.origin)
    sibling = replace(OLD, members=[N3, *joined], member=N3.ID, has_leader=True)
    asked = asyncio.get_running_loop().create_future()

    async def ask(urls: Sequence[str], tell: bytes) -> dict[str, Mock]:
        if url("n4") in urls:
            asked.set_result(urls)
        return {url("n3"): Mock(description=describe(sibling), member=0)}

    running = asyncio.create_task(lookout_of(own, [], discovery=Mock(ask=ask)).run())
    assert await asked == [url("n4"), url("n5")]
    running.cancel()
    await asyncio.wait([running])
