"""Schedules, on a wall clock that the test sets."""

import asyncio
import shlex
import time
from contextlib import aclosing
from datetime import datetime

import pytest

import esker
from esker import client
from tests.cluster.etcd_programs import on_each_server

pytestmark = on_each_server
NIGHTLY = {"cron": "0 3 * * *", "tz": "Europe/Berlin"}
KEY = "cron.ticks/billing"


def utc(text):
    return datetime.fromisoformat(f"2027-{text}Z")


@pytest.fixture
def set_clock(monkeypatch):
    return lambda text: monkeypatch.setattr(time, "time", utc(text).timestamp)


@pytest.fixture
def lead(kv, set_clock):
    """Hold the lock at a time, and return the ticks that are due, and the time of the next."""

    async def run(at, **definition):
        set_clock(at)
        times = []

        async def commit(ticks):
            async for tick in ticks:
                times.append(tick.time)

        async with kv.lock("cron") as lock, asyncio.TaskGroup() as tasks, asyncio.timeout(30):
            task = tasks.create_task(commit(lock.ticks("billing", **definition)))
            while True:
                found = (pair := await kv.get(KEY)) and client.read_schedule(pair)
                if found and found.next and found.next > utc(at) and has(found, definition):
                    task.cancel()
                    return [f"{each:%m-%d %H:%M}" for each in (*times, found.next)]

    def has(schedule, definition):
        return all(getattr(schedule, k) == v for k, v in definition.items() if k != "missed")

    return run


@pytest.mark.gate
async def test_a_new_cron_schedule_waits_for_its_time_even_across_an_outage(kv, lead):
    assert await lead("10-29 12:00", **NIGHTLY) == ["10-30 01:00"]
    assert await lead("10-30 09:00", **NIGHTLY) == ["10-30 01:00", "10-31 02:00"]
    found = client.read_schedule(await kv.get(KEY))
    assert (found.lock, found.name, found.last) == ("cron", "billing", utc("10-30 01:00"))
    assert found.definition == "0 3 * * * Europe/Berlin"


async def test_a_new_offset_does_not_run_the_day_again(lead):
    assert await lead("10-30 01:00", every=86400, offset=3600) == ["10-30 01:00", "10-31 01:00"]
    assert await lead("10-30 12:00", every=86400, offset=7200) == ["10-31 02:00"]


async def test_a_shorter_period_invents_no_missed_ticks(lead):
    await lead("10-30 00:00", every=86400)
    assert await lead("10-30 12:00", every=60, missed="all") == ["10-30 12:01"]


@pytest.mark.parametrize(
    ("at", "hours", "expected"),
    [
        ("10-30 12:00", 2, ["10-31 02:00"]),
        ("10-30 01:30", 2, ["10-31 02:00"]),
        ("11-01 12:00", 1, ["10-31 01:00", "11-01 01:00", "11-02 01:00"]),
    ],
)
async def test_a_position_without_a_definition_is_continued(kv, lead, at, hours, expected):
    await kv.put(KEY, "2027-10-30T01:00:00+00:00")
    assert await lead(at, every=86400, offset=hours * 3600, missed="all") == expected


@pytest.mark.parametrize("definition", [NIGHTLY, {"every": 60}])
async def test_a_position_far_ahead_names_the_command_that_resets_it(
    kv, member, lead, set_clock, definition
):
    await lead("12-24 12:00", **definition)
    await kv.put("my shop/" + KEY, (await kv.get(KEY)).value)
    set_clock("10-30 12:00")
    async with esker.connect(member.endpoint, namespace="my shop/") as shop:
        with pytest.raises(client.ScheduleAhead) as raised:
            async with shop.lock("cron") as lock:
                await anext(lock.ticks("billing", **definition))
    assert shlex.split(str(raised.value).split("`")[1]) == ["eskerctl", "del", "my shop/" + KEY]


async def test_a_clock_that_falls_far_back_during_the_wait_is_an_error(kv, set_clock):
    set_clock("10-30 12:00")
    async with kv.lock("cron") as lock, aclosing(lock.ticks("billing", every=60)) as ticks:
        await (await anext(ticks)).commit()
        asyncio.get_running_loop().call_later(0.1, set_clock, "01-01 00:00")
        with pytest.raises(client.ScheduleAhead):
            await anext(ticks)


async def test_a_foreign_value_is_an_error(kv):
    await kv.put(KEY, "soon")
    async with kv.lock("cron") as lock:
        with pytest.raises(client.Error, match=f"eskerctl del {KEY}"):
            await anext(lock.ticks("billing", every=1))


async def test_the_blocking_client_has_cron(blocking, lead, set_clock):
    await lead("03-26 12:00", **NIGHTLY)
    set_clock("03-29 12:00")
    with blocking.lock("cron") as lock:
        tick = next(lock.ticks("billing", **NIGHTLY))
        assert tick.id == "billing@2027-03-29T01:00:00+00:00" and tick.commit()
