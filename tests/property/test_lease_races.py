"""Keep-alives racing with revokes: a successful keep-alive grants the full TTL from its request."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from hypothesis import given
from hypothesis import strategies as st

from esker.node.api.log_messages import LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.lease.renewal import Renewed
from esker.protocol import errors
from tests.unit.node.lease_fixture import FakeServer
from tests.waiting import turns

TTL, LONG_TTL = 2, 15
IDS = (7, 8)
CLIENT_AND_CLOCK = ["renew"] * 3 + ["wait", "wait", "tick", "late", "pause"]
EVENTS = ["confirm", "apply", "lose", "depose", "lead"]
STEPS = st.sampled_from(CLIENT_AND_CLOCK + EVENTS)


class Race:
    """One member. `renewed` holds the time of the last successful request, by lease."""

    def __init__(self) -> None:
        self.server = FakeServer()
        self.term = 1
        self.server.lead(self.term)
        self.renewed: dict[int, float] = {}
        for number, ttl in zip(IDS, (TTL, LONG_TTL), strict=True):
            self.server.lessor.grant(number, ttl)
            self.renewed[number] = self.server.now
        self.tasks: list[asyncio.Task[None]] = []

    async def renew(self, number: int) -> None:
        server = self.server
        sent = server.now
        with suppress(errors.ApplyError):
            (ttl,) = await server.leases.renew([number])
            if ttl:
                assert server.lessor.exists(number), "renewed, and gone"
                self.renewed[number] = max(self.renewed[number], sent)

    def apply(self) -> None:
        """Apply the oldest proposal. It has no effect if the term has changed."""
        server = self.server
        if not server.proposed:
            return
        request = server.proposed[0][0]
        assert isinstance(request, LeaseExpireRequest | LeaseCheckpointRequest)
        if request.term != self.term:
            server.apply(errors.NotLeader())
        elif isinstance(request, LeaseExpireRequest) and not server.lessor.exists(request.ID):
            server.apply(errors.LeaseNotFound())
        else:
            if isinstance(request, LeaseExpireRequest):
                ttl = server.lessor.get(request.ID).TTL
                assert server.now >= self.renewed[request.ID] + ttl - 0.001, "revoked alive"
            server.apply()

    async def step(self, step: str, number: int) -> None:
        server = self.server
        match step:
            case "renew":
                self.tasks.append(asyncio.create_task(self.renew(number)))
            case "tick":
                server.pass_time(0.5)
            case "wait":
                server.pass_time(TTL + 0.1)
            case "late":
                server.now += 0.4
            case "pause":
                server.now += 30
            case "confirm":
                server.confirm()
            case "apply":
                self.apply()
            case "lose":
                if server.proposed:
                    server.apply(errors.RequestTimedOut())
            case "depose":
                # The next leader does not know the leases.
                server.peer_rpc.responses = [Renewed([0])] * 99
                server.follow(term=self.term)
            case "lead":
                if not server.leases.clock.term:
                    self.term += 1
                    server.lead(self.term)
        await turns(3)

    async def end(self) -> None:
        """Once requests stop, every renewal gets a response and every lease expires."""
        if not self.server.leases.clock.term:
            await self.step("lead", 0)
        rounds = 0
        while self.server.lessor.all() or not all(task.done() for task in self.tasks):
            rounds += 1
            assert rounds < 200, "a dead lease, or a renewal with no response"
            self.server.pass_time(0.5)
            self.server.confirm()
            while self.server.proposed:
                self.apply()
            await turns(2)
        for task in self.tasks:
            task.result()


@given(st.lists(st.tuples(STEPS, st.sampled_from(IDS)), min_size=8, max_size=40))
def test_a_renewed_lease_lives_for_its_full_ttl(steps: list[tuple[str, int]]) -> None:
    async def run() -> None:
        race = Race()
        for step, number in steps:
            await race.step(step, number)
        await race.end()

    asyncio.run(run())
