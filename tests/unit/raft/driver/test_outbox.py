"""Notices of commits wait, unless clients of the follower wait for them."""

from __future__ import annotations

import asyncio

from esker.raft.driver.outbox import WAIT_SECONDS, Outbox
from esker.raft.driver.runner import Runner
from tests.waiting import eventually


class Leader:
    """An outbox whose core is this object."""

    def __init__(self) -> None:
        self.announced = 0
        runner = Runner(lambda: None, lambda error: None)
        runner.start()
        self.outbox = Outbox(self, None, None, runner, lambda: False)

    def send_delayed(self, *, commit: bool = True) -> None:
        self.announced += commit


async def test_the_last_of_many_commits_is_announced() -> None:
    leader = Leader()
    for _ in range(20):
        await asyncio.sleep(WAIT_SECONDS / 10)
        assert not leader.outbox.notify(2)
    before = leader.announced
    await eventually(lambda: leader.announced > before)


async def test_members_with_watching_clients_learn_of_commits_immediately() -> None:
    leader = Leader()
    leader.outbox.response_from(2, eager=True)
    assert [leader.outbox.notify(member) for member in (2, 3)] == [True, False]
    leader.outbox.response_from(2, eager=False)
    assert not leader.outbox.notify(2)


async def test_a_member_that_forwards_a_request_learns_of_commits_immediately() -> None:
    leader = Leader()
    assert not leader.outbox.notify(2)
    leader.outbox.forwarded_by(2)
    assert leader.announced == 1, "also of the one that was to wait"
    assert leader.outbox.notify(2)
    leader.outbox.forwarded_by(2)
    assert leader.announced == 1
