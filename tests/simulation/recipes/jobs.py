"""A replica's use of the queue: it adds jobs, does them in shifts, and retries or removes some.

A job's payload is a token that no other job has. `job_checks.py` lists the notes, and judges them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any

from esker.client import Client, Error, Job, OutcomeUnknown, op
from esker.client.runtime import seams
from tests.simulation.recipes.job_checks import ATTEMPTS

SHARED_IDS = ("a", "b", "c")
"""All replicas put jobs under these, so that some wait or run already."""
CALM_SECONDS = 2.0
"""How long the work goes on once no fault has any effect left."""


class Failed(Exception):
    """An attempt at a job fails on purpose."""


class Jobs:
    """`connect` returns a new client, and `ttl` is that of the workers."""

    def __init__(
        self,
        name: str,
        connect: Callable[[], Client],
        ttl: int,
        chance: Random,
        note: Callable[..., None],
    ) -> None:
        self.connect, self.ttl, self.chance, self.note = connect, ttl, chance, note
        self.tokens: Iterator[str] = (f"{name}-{number}" for number in count())
        self.ends_at = inf

    @property
    def is_over(self) -> bool:
        return seams.clock.monotonic() >= self.ends_at

    async def run(self, kv: Client) -> None:
        """Return once the time is up and the queue is empty."""
        async with asyncio.TaskGroup() as tasks:
            workers = tasks.create_task(self.run_clients())
            await asyncio.gather(self.repeat(self.produce, kv), self.repeat(self.meddle, kv))
            await asyncio.sleep(self.chance.uniform(0, 1))
            await self.put(kv, is_quick=False)  # This one has to wake a worker.
            await asyncio.sleep(0.1)  # An interrupted put may still be on its way.
            while await kv.with_options(retry_timeout=None).queue("jobs").count():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            workers.cancel()

    async def repeat(self, step: Callable[[Client], Awaitable[None]], kv: Client) -> None:
        while not self.is_over:
            await step(kv)
            await asyncio.sleep(self.chance.uniform(0, 0.5))

    # -- producers and operators

    async def produce(self, kv: Client) -> None:
        """A burst shares transactions, and its quick jobs make workers claim ahead."""
        is_burst = self.chance.random() < 0.04
        await asyncio.gather(*(self.put(kv, is_burst) for _ in range(20 if is_burst else 1)))

    async def put(self, kv: Client, is_quick: bool) -> None:
        """Note a call before it starts, and again if its outcome is known. Some are interrupted."""
        token = next(self.tokens) + "q" * is_quick
        job_id = self.chance.choice([token, None, *(() if is_quick else SHARED_IDS)])
        delay = self.chance.uniform(0, 1.5) if self.chance.random() < 0.15 else 0
        keep = self.chance.choice([None, None, 600])
        note = partial(self.note, "put", token, job_id, delay, keep, seams.clock.monotonic())
        note("unknown", inf)
        try:
            async with asyncio.timeout(self.chance.choice([0.005, *[None] * 9])):
                is_added = await kv.queue("jobs").put(
                    token, id=job_id, delay=delay, priority=self.priority(), keep=keep
                )
            note("added" if is_added else "refused", seams.clock.monotonic())
        except (OutcomeUnknown, TimeoutError):
            pass
        except Error:
            note("rejected", seams.clock.monotonic())

    def priority(self) -> int:
        return self.chance.choice([-1, 0, 0, 0, 1])

    async def meddle(self, kv: Client) -> None:
        await asyncio.sleep(self.chance.uniform(0, 1))
        kind, job_id = self.chance.choice(["retry", "remove"]), self.chance.choice(SHARED_IDS)
        note = partial(self.note, kind, next(self.tokens), job_id, seams.clock.monotonic())
        note(inf)
        with suppress(Error):
            await getattr(kv.queue("jobs"), kind)(job_id)
            note(seams.clock.monotonic())

    # -- workers

    async def run_clients(self) -> None:
        """Each client works some shifts that are canceled, and is closed during its last one."""
        while True:
            client = next(self.tokens)
            async with self.connect() as kv:
                for is_last in [*[False] * self.chance.randrange(3), True]:
                    await self.run_shift(kv, client, is_last)

    async def run_shift(self, kv: Client, client: str, is_last: bool) -> None:
        shift, slots = next(self.tokens), self.chance.choice([1, 2, 4, 8])
        retry_after = self.chance.choice([None, 0, 0, 0.2])
        terms = {"ttl": self.ttl, "max_attempts": ATTEMPTS, "retry_after": retry_after}
        handle = partial(self.handle, kv, client, shift, retry_after)
        if slots == 1:
            work = self.keep_taking(kv, handle, terms)
        else:
            drain = self.chance.choice([0, 0.03, 1])
            work = kv.queue("jobs").work(handle, concurrency=slots, drain=drain, **terms)
        task = asyncio.create_task(work)
        note = partial(self.note, "shift", shift, slots, seams.clock.monotonic())
        try:
            await asyncio.sleep(self.chance.uniform(0.1, 2))
            if self.is_over:  # A new shift would find the jobs that an idle worker has missed.
                await asyncio.Event().wait()
        finally:
            note(seams.clock.monotonic())
            try:
                if is_last:
                    await kv.close()
            finally:
                task.cancel()
                await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    async def keep_taking(
        self, kv: Client, handle: Callable[[Job], Awaitable[None]], terms: dict[str, Any]
    ) -> None:
        while not kv.is_closed:
            wait = self.chance.choice([None, None, 0, 0.3])
            try:
                async with kv.queue("jobs").take(wait=wait, **terms) as job:
                    await handle(job)
            except (Error, Failed):
                await asyncio.sleep(0.05)

    async def handle(
        self, kv: Client, client: str, shift: str, retry_after: float | None, job: Job
    ) -> None:
        token, claim, started = (
            job.value.decode(),
            job.held.create_revision,
            seams.clock.monotonic(),
        )
        facts = token, claim, client, shift, job.attempt, job.error, retry_after, started
        outcome = "canceled"
        try:
            await self.do(kv, job, token, f"{token} {claim}")
            outcome = "done"
        except Exception as error:
            outcome = f"{type(error).__name__}: {error}"
            raise
        finally:
            self.note("delivery", *facts, seams.clock.monotonic(), outcome)

    async def do(self, kv: Client, job: Job, token: str, signature: str) -> None:
        """Some jobs add another as they end. Those that write `done/shared` cannot end together."""
        chance, follower = self.chance, ""
        if chance.random() < 0.15 and not self.is_over:
            follower = next(self.tokens)
            job_id = chance.choice([job.id, job.id, follower, None])
            job.on_done(kv.queue("jobs").put_op(follower, id=job_id, priority=self.priority()))
        key = "done/shared" if chance.random() < 0.1 else f"done/{token}"
        job.on_done(op.put(key, f"{signature} {follower}"))
        if not token.endswith("q"):
            await kv.put("worked", signature)
            await asyncio.sleep(chance.uniform(0, chance.choice([0.05, 0.05, 0.6])))
        if chance.random() < (0.6 if job.attempt > 1 else 0.15) and not self.is_over:
            raise Failed(signature)
