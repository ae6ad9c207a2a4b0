import asyncio
import signal
import threading
import time
from contextlib import aclosing
from itertools import pairwise

import pytest

from esker import client
from esker.client import op
from tests.cluster.client.programs import forever, until_queued
from tests.cluster.etcd_programs import on_each_server
from tests.waiting import until, wait_until

pytestmark = on_each_server


@pytest.mark.gate
async def test_a_loss_cancels_only_the_work(kv, other):
    log = []

    def work(name):
        async def run(lock):
            log.append(f"{name} starts")
            try:
                await forever()
            finally:
                log.append(f"{name} stops")

        return run

    async with kv.leading("e", "a", work("a")) as first:
        await until(lambda: first.is_leader)
        async with other.leading("e", "b", work("b")) as second:
            await until_queued(kv, "e", 2)
            assert not second.is_leader
            await kv.delete((await kv.leader("e")).key)
            await until(lambda: len(log) == 3)
            assert second.is_leader and not first.is_leader
        await until(lambda: first.is_leader)
    assert sorted(log[:3]) == ["a starts", "a stops", "b starts"]
    assert log[3:] == ["b stops", "a starts", "a stops"] and await kv.leader("e") is None


async def test_work_that_fails_is_logged_and_work_that_returns_keeps_the_lead(kv, caplog):
    outcomes = [KeyError("oops"), asyncio.CancelledError(), None]

    async def work(lock):
        if error := outcomes.pop(0):
            raise error

    async with kv.leading("e", "a", work) as candidate:
        await until(lambda: not outcomes)
        assert (await kv.leader("e")).value == b"a" and candidate.is_leader
    assert "oops" in caplog.text and not candidate.is_leader


@pytest.mark.parametrize(("missed", "step"), [("all", 1), ("latest", 3)])
async def test_a_successor_continues_the_schedule(kv, monkeypatch, missed, step):
    ticks, now = [], 1_800_000_000 + 7

    async def commit_one():
        async with kv.lock("e") as lock:
            async with aclosing(lock.ticks("t", every=60, offset=5, missed=missed)) as schedule:
                tick = await anext(schedule)
            assert await tick.commit(op.put(tick.id, ""))
            assert not await tick.commit(op.put(tick.id, "twice"))
            ticks.append(tick)

    monkeypatch.setattr(time, "time", lambda: now)
    await commit_one()
    now += 180
    await commit_one()
    assert [each.id for each in ticks] == [f"t@2027-01-15T08:0{n}:05+00:00" for n in (0, step)]
    now -= 240
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(commit_one(), 0.3)
    assert [pair.value async for pair in kv.range("t@", prefix=True)] == [b"", b""]


async def test_a_tick_commits_only_under_its_lock_and_once(kv, lose):
    with pytest.raises(client.LockLost):
        async with kv.lock("e") as lock, aclosing(lock.ticks("t", every=0.01)) as schedule:
            lose(b"first", "response")
            assert await (await anext(schedule)).commit(op.put("first", ""))
            tick = await anext(schedule)
            await kv.delete(lock.key)
            await tick.commit(op.put("second", ""))
    assert ((await kv.get("first")).version, await kv.get("second")) == (1, None)


@pytest.mark.parametrize("waits_in", ["ticks", "take", "get", "wait"])
def test_blocking_work_is_stopped_wherever_it_waits(blocking, member, waits_in):
    terms = []

    def work(lock):
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])  # A subprocess would inherit it.
        terms.append(threading.current_thread())
        while waits_in == "get":
            blocking.get("a")
        if waits_in == "ticks":
            for _ in lock.ticks("t", every=1e9):
                pass
        elif waits_in == "take":
            with blocking.queue("q").take():
                pass
        lock.wait()

    with blocking.leading("e", "a", work):
        wait_until("the first term", lambda: terms)
        member.expire_leases()
        wait_until("the second term", lambda: len(terms) == 2)
        assert not terms[0].is_alive()
    wait_until("its end", lambda: not terms[1].is_alive())
    assert blocking.leader("e") is None


def test_blocking_ticks_are_committed_when_the_loop_moves_on(blocking):
    times = []
    for _ in range(2):
        with blocking.lock("e") as lock:
            for number, tick in enumerate(lock.ticks("t", every=0.02, missed="all")):
                if number == 3:
                    break
                times.append(tick.time)
    assert {(later - earlier).total_seconds() for earlier, later in pairwise(times)} == {0.02}


def test_work_of_the_wrong_kind_is_rejected_on_entry(blocking):
    async def coroutine(lock):
        pass

    for work in (coroutine, lambda: None, None):
        with pytest.raises(TypeError, match="`work` must be"):
            blocking.leading("e", "a", work)
