"""A program that uses every recipe at once, and notes everything that one tells it.

At the end, it waits for the schedule and its mirrors to catch up, and drains the queue.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import esker
from esker.client import Error, Lock, Mirror, OutcomeUnknown, op
from esker.client.runtime import seams
from tests.simulation.recipes.checks import CONSTANT, PERMITS, epoch_of
from tests.simulation.recipes.evidence import NAMESPACE
from tests.simulation.recipes.jobs import CALM_SECONDS, Jobs

TTL = 2
"""Shorter than many faults and freezes."""
OPTIONS = {"namespace": NAMESPACE, "timeout": 1.0, "retry_timeout": 1.5, "fail_fast": False}
"""The client gives up during some faults, so its word on the outcome is checked too."""
TICK_SECONDS = 0.2
STEPS = ("update", "add", "enter", "dash", "jobs")
"""A run repeats some of these, and either `flip` or `blink`. The step `jobs` is in `jobs.py`."""
_SETTLING_SECONDS = 2.0
"""By this long after `is_over`, all members are back, and the leases of the dead have expired."""


class Replica:
    def __init__(
        self, name: str, home: str, urls: list[str], chance: Random, note: Callable[..., None]
    ) -> None:
        self.name, self.chance, self.note = name, chance, note
        self.kv = esker.connect(urls, **OPTIONS)
        self.pinned = esker.connect(home, **OPTIONS)
        """It cannot fail over, so it loses its locks, and compactions overtake its mirror."""
        self.jobs = Jobs(
            name, lambda: esker.connect(chance.choice([urls, home]), **OPTIONS), TTL, chance, note
        )
        self.tokens = (f"{name}:{n}@{seams.clock.monotonic() // 1:.0f}" for n in itertools.count())
        """Each is unique, and ends with the epoch whose list and counter its call uses."""
        self.is_over = asyncio.Event()
        self.awaited = "the end"

    async def run(self, steps: list[str]) -> None:
        patient = self.kv.with_options(retry_timeout=None)
        async with self.kv, self.pinned, asyncio.TaskGroup() as tasks:
            mirrors = [tasks.create_task(self.follow(each)) for each in (self.kv, self.pinned)]
            if "jobs" in steps:
                tasks.create_task(self.jobs.run(self.kv))
                steps = [each for each in steps if each != "jobs"]
            async with self.kv.leading("leader", self.name, self.schedule, ttl=TTL):
                loops = [tasks.create_task(self.repeat(getattr(self, each))) for each in steps * 2]
                await self.is_over.wait()
                self.note("calm", calm := seams.clock.monotonic() + _SETTLING_SECONDS)
                self.jobs.ends_at = calm + CALM_SECONDS
                self.awaited = "its calls"
                await asyncio.wait(loops)
                self.awaited = "a tick"
                due = seams.clock.time() // TICK_SECONDS
                async with patient.mirror("tick", prefix=False) as ticks:
                    async for now in ticks.changes():
                        if now and int(now["tick"].split()[0]) >= due:
                            break
            self.awaited = "its mirrors"
            await patient.txn(then=[op.put(f"flags/end-{self.name}", "")], idempotent=True)
            await asyncio.wait(mirrors)
            self.awaited = "an empty queue"
        self.awaited = ""

    async def repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while not self.is_over.is_set():
            with suppress(Error):
                await step()
            await asyncio.sleep(self.chance.uniform(0, 0.3))

    async def call(self, kind: str, start: Callable[[str], Awaitable[int | None]]) -> None:
        """Note a call before it starts, and again if its outcome is known. Some are interrupted."""
        self.note(kind, token := next(self.tokens), "unknown", None)
        try:
            async with asyncio.timeout(self.chance.choice([0.005, *[None] * 9])):
                self.note(kind, token, "ok", await start(token))
        except (OutcomeUnknown, TimeoutError):
            pass
        except Error:
            self.note(kind, token, "rejected", None)

    async def flip(self) -> None:
        one, two, three = (f"flags/{each}" for each in self.chance.sample(range(6), 3))
        value = next(self.tokens)
        await self.kv.txn(then=[op.put(one, value), op.delete(two), op.put(three, value)])

    async def blink(self) -> None:
        """Leave the flags as they were."""
        await self.kv.put(key := f"flags/{next(self.tokens)}", "")
        await self.kv.delete(key)
        await asyncio.sleep(self.chance.uniform(0, 2))

    async def follow(self, kv: esker.client.Client) -> None:
        """Note snapshots, until the mirror has this replica's last write and knows it is fresh."""
        name, loads = next(self.tokens), itertools.count()

        def decode(value: bytes) -> str:
            if value == CONSTANT and next(loads):
                self.note("event", "mirror reloads")
            return value.decode()

        def look(mirror: Mirror[str]) -> None:
            current_at = seams.clock.monotonic() - mirror.age
            snapshot = mirror.snapshot()
            self.note("snapshot", name, snapshot.revision, current_at, snapshot)

        patient = kv.with_options(retry_timeout=None)
        async with patient.mirror("flags/", prefix=True, decode=decode) as mirror:
            while f"end-{self.name}" not in mirror or mirror.age > 1:
                with suppress(TimeoutError):  # Mostly, this revision is that of another key.
                    async with asyncio.timeout(0.2):
                        await mirror.reach(mirror.revision + 1)
                look(mirror)

    async def update(self) -> None:
        """The value lists the calls that were applied."""

        async def append(token: str) -> int:
            key, word = f"lists/{epoch_of(token)}", f" {token}".encode()
            return len((await self.kv.update(key, lambda old: (old or b"") + word)).split())

        await self.call("update", append)

    async def add(self) -> None:
        await self.call("add", lambda token: self.kv.add(f"counters/{epoch_of(token)}"))

    async def enter(self) -> None:
        kv = self.chance.choice([self.kv, self.pinned])
        async with kv.lock("permits", limit=PERMITS, ttl=TTL, wait=5) as lock:
            for _ in range(2):
                await kv.put("holder", lock.key)
                await asyncio.sleep(self.chance.uniform(0, 0.1))

    async def dash(self) -> None:
        """Take short locks in a row, which pass their lease on."""
        for _ in range(3):
            async with self.kv.lock(f"mutex/{self.chance.randrange(9)}", ttl=3 * TTL, wait=1):
                await asyncio.sleep(self.chance.uniform(0, 0.1))

    async def schedule(self, lock: Lock) -> None:
        async for tick in lock.ticks("clock", every=TICK_SECONDS, missed="all"):
            number = round(tick.time.timestamp() / TICK_SECONDS)
            await tick.commit(op.put("tick", b"%d %b" % (number, lock.key)))
