"""The recipes that depend on time, under the faults of a `RecipeRun`: schedules, keys that expire,
and presence. For the schedules, a simulated second is a day, so that a run crosses a change of
daylight saving time. The notes are

    ["start", SCHEDULE, TIME]     a leader begins to follow the schedule
    ["ahead", OUTCOME]            what it got from a schedule whose position is in the far future
    ["expiring", KEY, DEADLINE]
    ["present", KEY, IS_THERE]    after healing
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta
from itertools import count, pairwise
from random import Random
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest

import esker
from esker.client import Error, Lock, ScheduleAhead, op
from esker.client.recipes import ticks
from esker.client.runtime import seams
from tests.simulation.recipes import run
from tests.simulation.recipes.evidence import Evidence
from tests.simulation.recipes.replica import OPTIONS, TTL
from tests.simulation.seed_tiers import in_two_tiers

BERLIN = ZoneInfo("Europe/Berlin")
FIRST_DAYS = datetime(2027, 3, 22, tzinfo=UTC), datetime(2027, 10, 25, tzinfo=UTC)
"""Six days before Berlin's clocks change."""
DAY = timedelta(days=1)
EDIT_SECONDS = 1.3
DEFINITIONS = {
    "nightly": {"cron": "30 2 * * *", "tz": "Europe/Berlin"},
    "interval": {"every": 86400},
}


def edition(number: int) -> dict[str, Any]:
    """Return the daily definition that is deployed for the `number`th period of `EDIT_SECONDS`.

    An even one fires shortly before it is replaced, and an odd one shortly after it is deployed.
    """
    start, end = (round(24 * EDIT_SECONDS * each) for each in (number, number + 1))
    hour = (start + 5 if number % 2 else end - 5) % 24
    minute = number % 60  # Returning to the stored definition would not be an edit.
    if number % 3:
        return {"cron": f"{minute} {hour} * * *"}
    return {"every": 86400, "offset": hour * 3600 + minute * 60}


class Timekeeper:
    """Stands in for a `Replica`."""

    def __init__(
        self, name: str, _home: str, urls: list[str], chance: Random, note: Callable[..., None]
    ) -> None:
        self.name, self.chance, self.note = name, chance, note
        self.kv = esker.connect(urls, **OPTIONS)
        self.patient = self.kv.with_options(retry_timeout=None)
        self.is_over = asyncio.Event()
        self.awaited = "the end"

    async def run(self, _steps: list[str]) -> None:
        # The operator revokes the leases under `permits/`.
        key = f"permits/{self.name}"
        async with self.kv, AsyncExitStack() as stack:
            await stack.enter_async_context(self.kv.leading("leader", "", self.lead, ttl=TTL))
            while True:
                with suppress(Error):
                    await stack.enter_async_context(self.patient.presence(key, ttl=TTL))
                    break
            await self.write_expiring_keys()
            await asyncio.sleep(3 * TTL)
            self.note("present", key, bool(await self.patient.get(key)))
        self.awaited = ""

    async def write_expiring_keys(self) -> None:
        for number in count():
            key, ttl = f"expiring/{self.name}:{number}", self.chance.uniform(0.1, 3)
            self.note("expiring", key, seams.clock.monotonic() + ttl)
            with suppress(Error):
                await (self.kv.put(key, "", ttl=ttl) if number % 2 else self.kv.add(key, ttl=ttl))
            await asyncio.sleep(self.chance.uniform(0, 0.3))
            if self.is_over.is_set():
                return

    async def lead(self, lock: Lock) -> None:
        async with asyncio.TaskGroup() as tasks:
            for name, definition in DEFINITIONS.items():
                tasks.create_task(self.follow(lock, name, definition))
            tasks.create_task(self.follow_from_the_future(lock))
            while True:
                number, past = divmod(seams.clock.monotonic(), EDIT_SECONDS)
                with suppress(TimeoutError):
                    async with asyncio.timeout(EDIT_SECONDS - past + 0.001):
                        await self.follow(lock, "edited", edition(int(number)), int(number))

    async def follow(
        self, lock: Lock, name: str, definition: dict[str, Any], number: int = 0
    ) -> None:
        self.note("start", f"{name} {number}", ticks._now().isoformat())
        async for tick in lock.ticks(name, missed="all", **definition):
            await tick.commit(op.put(f"ran/{name}", f"{tick.time.isoformat()} {number}"))

    async def follow_from_the_future(self, lock: Lock) -> None:
        position = op.put("leader.ticks/ahead", "2040-01-01T00:00:00+00:00")
        await self.patient.txn(then=[position], idempotent=True)
        try:
            await anext(lock.ticks("ahead", every=3600))
            self.note("ahead", "a tick")
        except ScheduleAhead as error:
            self.note("ahead", str(error))


class Ran(NamedTuple):
    time: datetime
    edition: int


def committed(evidence: Evidence, name: str) -> list[Ran]:
    rows = [changes[f"ran/{name}"] for _, _, changes in evidence.replay(f"ran/{name}")]
    words = [row.value.decode().split() for row in rows if row]
    return [Ran(datetime.fromisoformat(time), int(number)) for time, number in words]


def first_start(evidence: Evidence, name: str, number: int = 0) -> datetime:
    starts = [time for what, time in evidence.noted("start") if what == f"{name} {number}"]
    return datetime.fromisoformat(starts[0])


def check_new(evidence: Evidence, first_day: datetime) -> Iterator[str]:
    """A cron schedule first fires at its next time, and an interval in the current period."""
    for name, head_start in (("nightly", timedelta()), ("interval", DAY)):
        first, started = committed(evidence, name)[0].time, first_start(evidence, name)
        if first + head_start <= started:
            yield f"{name} was new at {started}, and ran {first}"
        created = next(evidence.replay(f"leader.ticks/{name}"))[0]
        too_early = first + head_start - timedelta(hours=25)
        if evidence.seen_before((too_early - first_day) / DAY) >= created:
            yield f"{name} existed at {too_early}, but first ran {first}"


def check_edits(evidence: Evidence) -> Iterator[str]:
    """An edit repeats no period, and invents no missed tick."""
    ran = committed(evidence, "edited")
    if len({each.edition for each in ran}) < 2:
        yield f"the edited schedule only ran {ran}"
    for earlier, later in pairwise(ran):
        if later.time - earlier.time < DAY / 2:
            yield f"{later} repeats {earlier}"
        if later.time <= first_start(evidence, "edited", later.edition):
            yield f"{later} is from before its definition"


def check_daylight_saving(evidence: Evidence, first_day: datetime) -> Iterator[str]:
    times = [each.time.astimezone(BERLIN) for each in committed(evidence, "nightly")]
    if times[-1] < first_day + 7 * DAY:
        yield f"the nightly schedule stopped at {times[-1]}"
    for earlier, later in pairwise(times):
        expected = "03:00" if f"{later:%m-%d}" == "03-28" else "02:30"
        if later.date() - earlier.date() != DAY or f"{later:%H:%M}" != expected:
            yield f"{later} follows {earlier}"


def check_ahead(evidence: Evidence) -> Iterator[str]:
    for (outcome,) in evidence.noted("ahead") or [("silence",)]:
        if "eskerctl del recipes/leader.ticks/ahead" not in outcome:
            yield f"a position in the far future led to {outcome}"


def check_expiry(evidence: Evidence) -> Iterator[str]:
    deadlines = dict(evidence.noted("expiring"))
    for revision, _, changes in evidence.replay("expiring/"):
        for key, row in changes.items():
            if row is None and revision <= evidence.seen_before(deadlines[key]):
                yield f"{key} expired early, at {revision}"
    yield from (f"{key} has not expired" for key in evidence.final("expiring/"))


def check_presence(evidence: Evidence) -> Iterator[str]:
    yield from (f"{key} is missing" for key, is_there in evidence.noted("present") if not is_there)
    yield from (f"{key} has outlived its block" for key in evidence.final("permits/"))


@pytest.mark.gate
@pytest.mark.parametrize("seed", in_two_tiers(range(6)))
def test_the_guarantees_hold_under_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    first_day = FIRST_DAYS[seed % 2]

    def violations(evidence: Evidence) -> Iterator[tuple[str, str]]:
        found = {
            "new": check_new(evidence, first_day),
            "edits": check_edits(evidence),
            "daylight saving": check_daylight_saving(evidence, first_day),
            "ahead": check_ahead(evidence),
            "expiry": check_expiry(evidence),
            "presence": check_presence(evidence),
        }
        return ((name, text) for name, texts in found.items() for text in texts)

    monkeypatch.setattr(ticks, "_now", lambda: first_day + seams.clock.monotonic() * DAY)
    monkeypatch.setattr(ticks, "_CHECK_SECONDS", 0.02)
    monkeypatch.setattr(run, "Replica", Timekeeper)
    monkeypatch.setattr(run, "violations", violations)
    run.RecipeRun(seed, None).run()
