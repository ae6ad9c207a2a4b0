"""A cluster with default compaction under random mixes of live data and bursts of history."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from random import Random

import pytest

from esker.node.apply.requests import Request
from esker.node.config.settings import FLOOR_MS
from esker.protocol.errors import NoSpace, TooManyRequests
from esker.protocol.messages import AlarmType, DeleteRangeRequest, PutRequest
from tests.simulation.scenario import founded, simulate
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.waiting import until

QUOTA = 1 << 20
FLOOR_SECONDS = FLOOR_MS / 1e3
RESUME_SECONDS = 5
SLOW_TICKS = ("--heartbeat-interval=250", "--election-timeout=1500")


class World:
    """Three members. `history` has the time and the revision of every acknowledged write, and
    `throttled` counts the writes that were told to try again later.
    """

    def __init__(self, cluster: SimCluster, random: Random) -> None:
        self.cluster, self.random = cluster, random
        self.now = cluster.loop.time
        self.history: list[tuple[float, int]] = []
        self.throttled = 0

    async def start(self, *flags: str) -> None:
        await founded(self.cluster, 3, f"--quota-backend-bytes={QUOTA}", *SLOW_TICKS, *flags)

    async def accepts(self, request: Request, member: SimMember | None = None) -> bool:
        """Return whether a request succeeds, or else fails for lack of space."""
        member = member or self.random.choice(self.cluster.living())
        future: asyncio.Future[object] = self.cluster.loop.create_future()
        member.call(member.parts.consensus.propose, request, future.set_result)
        result = await future
        if isinstance(result, TooManyRequests):
            self.throttled += 1
            await asyncio.sleep(0.5)
            return await self.accepts(request, member)
        if isinstance(result, NoSpace):
            return False
        assert not isinstance(result, Exception), result
        self.history.append((self.now(), result.revision))  # type: ignore[attr-defined]
        recent = next(rev for at, rev in self.history if at > self.now() - FLOOR_SECONDS + 0.5)
        assert member.parts.replica.store.compact_rev <= recent, "recent history was compacted"
        return True

    async def restart(self) -> None:
        members = self.cluster.living()
        for member in members:
            member.crash(power=False)
        await until(lambda: all(member.down for member in members))
        for member in members:
            member.start()
        await until(lambda: self.cluster.leader)
        await asyncio.sleep(RESUME_SECONDS)

    async def fill(self, share: float, *, in_keys: bool = False) -> None:
        """Add live data until this share of the quota is taken, or a write is rejected. If it is
        `in_keys`, its tombstones will take as much again.
        """
        size = self.random.choice((4_000, 10_000, 30_000))
        for _ in range(int(share * QUOTA / size)):
            key = b"live/%d" % self.random.getrandbits(60)
            request = PutRequest(key + bytes(size)) if in_keys else PutRequest(key, bytes(size))
            if not await self.accepts(request):
                return

    async def burst(self, number: int, seconds: float) -> None:
        end, value = self.now() + seconds, bytes(self.random.choice((1_000, 5_000)))
        is_queue = self.random.random() < 0.3
        while self.now() < end:
            key = b"hot/%d/%d" % (number, self.random.getrandbits(60) if is_queue else 0)
            assert await self.accepts(PutRequest(key, value))
            assert not is_queue or await self.accepts(DeleteRangeRequest(key))
            await asyncio.sleep(0.05)

    async def outage(self) -> float:
        """Return the seconds until a small write succeeds."""
        start = self.now()
        for _ in range(300):
            if await self.accepts(PutRequest(b"small", b"x")):
                break
            await asyncio.sleep(0.2)
        return self.now() - start

    def used(self) -> float:
        """The share of the quota that is in use on the fullest member."""
        sizes = (each.parts.replica.backend.size() for each in self.cluster.living())
        return max(size.in_use for size in sizes) / QUOTA

    def compacted(self) -> int:
        return max(each.parts.replica.store.compact_rev for each in self.cluster.living())

    def alarms(self) -> list[int]:
        leader = self.cluster.leader
        alarms = leader.parts.replica.applier.alarms.get(AlarmType.NOSPACE) if leader else []
        return [each.memberID for each in alarms]


async def bursts_only_slow_down(world: World) -> None:
    await world.fill(world.random.choice((0, 0.3, 0.6, 0.82)))
    for _ in range(2):
        writers, seconds = world.random.choice((1, 3, 20)), world.random.choice((2, 25))
        await asyncio.gather(*(world.burst(number, seconds) for number in range(writers)))
        await asyncio.sleep(world.random.choice((0, 5)))


async def a_mass_delete_is_kept_while_there_is_room(world: World) -> None:
    random = world.random
    await world.fill(random.choice((0.2, 0.38, 0.56, 0.8)))
    for number in range(random.choice((0, 1, 3))):
        await world.burst(number, random.choice((2, 10, 25)))
    await asyncio.sleep(random.choice((0, 15)))
    _, before = world.history[-1]
    assert await world.accepts(DeleteRangeRequest(b"live/", random.choice((b"live0", b"live/5"))))
    await asyncio.sleep(FLOOR_SECONDS + 5)
    room, writes = max(0, 0.9 - world.used()), 40
    for _ in range(writes):  # Another client takes half of the room.
        assert await world.accepts(PutRequest(b"other", bytes(int(room * QUOTA / 2 / writes))))
        await asyncio.sleep(random.choice((0, 0.1, 3)))
    await asyncio.sleep(FLOOR_SECONDS + 5)
    assert world.compacted() <= before, "the deleted keys are gone"
    # Now the room is needed.
    await asyncio.gather(*(world.burst(number, 25) for number in range(random.choice((3, 20)))))
    assert world.compacted() > before


async def a_delete_takes_no_room(world: World) -> None:
    random, writes = world.random, 40
    await world.fill(random.choice((0.56, 0.7, 0.8)), in_keys=True)
    await asyncio.sleep(1)
    (_, before), room = world.history[-1], 1 - world.used()
    assert await world.accepts(DeleteRangeRequest(b"live/", b"live0"))
    if random.random() < 0.5:
        await world.restart()
    for number in range(writes):
        value = bytes(int(room * QUOTA / 2 / writes))
        assert await world.accepts(PutRequest(b"other/%d" % number, value))
        await asyncio.sleep(random.choice((0, 0.1, 3)))
    await asyncio.sleep(FLOOR_SECONDS + 5)
    assert world.compacted() <= before, "the deleted keys are gone"
    assert world.used() > 1 and not world.throttled
    await asyncio.gather(*(world.burst(number, 25) for number in range(3)))
    assert world.used() < 1


async def tombstones_make_way_for_new_keys(world: World) -> None:
    """A compaction at the revision of a delete has to keep its tombstones."""
    await world.fill(0.7, in_keys=True)
    assert await world.accepts(DeleteRangeRequest(b"live/", b"live0"))
    await asyncio.sleep(FLOOR_SECONDS + 5)
    for number in range(180):
        assert await world.accepts(PutRequest(b"new/%d" % number + bytes(4_000)))
        await asyncio.sleep(world.random.choice((0, 0.3)))


async def after_a_restart_older_history_goes_first(world: World) -> None:
    async def rewrite(share: float) -> None:
        for _ in range(int(share * QUOTA / 4_000)):
            assert await world.accepts(PutRequest(b"hot", bytes(4_000)))
            await asyncio.sleep(0.5)

    await world.fill(0.3)
    await rewrite(0.5)
    _, before = world.history[-1]
    assert await world.accepts(DeleteRangeRequest(b"live/", b"live0"))
    await world.restart()
    await rewrite(0.3)
    assert 0 < world.compacted() <= before


async def a_burst_that_fits_is_not_slowed(world: World) -> None:
    async def seconds_to_write(prefix: bytes, count: int) -> float:
        start, keys = world.now(), [b"%s/%d" % (prefix, number) for number in range(count)]
        assert all(await asyncio.gather(*(world.accepts(PutRequest(k, value)) for k in keys)))
        return world.now() - start

    value = bytes(QUOTA // 400)
    await seconds_to_write(b"unrelated", 10)
    usual = await seconds_to_write(b"old", 100)
    await seconds_to_write(b"more", 100)
    assert await world.accepts(DeleteRangeRequest(b"unrelated/", b"unrelated0"))
    assert await seconds_to_write(world.random.choice((b"old", b"new")), 100) < usual + 1
    await asyncio.sleep(1)  # The size is known after the commit.
    assert world.used() > 0.7 and not world.throttled


async def keeping_the_value_counts_as_writing_it(world: World) -> None:
    assert await world.accepts(PutRequest(b"guilty", bytes(QUOTA // 128)))
    for member in world.random.choices(world.cluster.living(), k=1000):
        request = PutRequest(b"guilty", ignore_value=True)
        member.call(member.parts.consensus.propose, request, lambda result: None)
    for _ in range(100):
        assert await world.accepts(PutRequest(b"innocent", b"x"))
        assert world.used() < 1
        await asyncio.sleep(0.2)
    assert not world.throttled


async def deleting_ends_the_alarm(world: World) -> None:
    await world.burst(0, world.random.choice((0, 3)))
    for _ in range(3):  # Compacting the burst makes room for more.
        await world.fill(2)
        await asyncio.sleep(FLOOR_SECONDS + 2)
    assert world.alarms()
    assert await world.accepts(DeleteRangeRequest(b"live/", b"live/2"))
    assert await world.outage() < FLOOR_SECONDS + RESUME_SECONDS


async def the_member_that_raised_it_is_down(world: World) -> None:
    """An oversized write raises the alarm on one member, although there is room."""
    await world.fill(0.85)
    member = world.random.choice(world.cluster.living())
    assert not await world.accepts(PutRequest(b"large", bytes(QUOTA // 5)), member)
    await until(lambda: world.alarms() == [member.number])
    await asyncio.sleep(RESUME_SECONDS)
    assert world.alarms(), "the write still does not fit"
    member.crash(power=False)
    await until(lambda: member.down and world.cluster.leader)
    assert await world.outage() < RESUME_SECONDS


FAST = [a_delete_takes_no_room, keeping_the_value_counts_as_writing_it, deleting_ends_the_alarm]
SCENARIOS = [
    *FAST,
    bursts_only_slow_down,
    a_mass_delete_is_kept_while_there_is_room,
    tombstones_make_way_for_new_keys,
    after_a_restart_older_history_goes_first,
    a_burst_that_fits_is_not_slowed,
    the_member_that_raised_it_is_down,
]


@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        pytest.param(each, seed, marks=[pytest.mark.system] if seed or each not in FAST else [])
        for each in SCENARIOS
        for seed in range(5)
    ],
)
def test_only_live_data_stops_writes(
    scenario: Callable[[World], Coroutine[None, None, None]], seed: int
) -> None:
    async def run(cluster: SimCluster) -> None:
        world = World(cluster, Random(seed))
        await world.start()
        await scenario(world)

    simulate(run, seed)


@pytest.mark.parametrize(("mode", "retention"), [("periodic", "24h"), ("revision", "1000000")])
def test_etcds_modes_keep_their_retention_only_while_it_fits(mode: str, retention: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        world = World(cluster, Random(0))
        await world.start(
            f"--auto-compaction-mode={mode}",
            f"--auto-compaction-retention={retention}",
            "--auto-compaction-undo-window=1s",
        )
        for _ in range(15):
            assert await world.accepts(PutRequest(b"status", bytes(40_000)))
        await asyncio.sleep(30)
        assert world.compacted() <= 0, "the undo window has cut the retention short"
        for _ in range(60):
            assert await world.accepts(PutRequest(b"status", bytes(40_000)))
        assert not world.alarms()

    simulate(scenario)
