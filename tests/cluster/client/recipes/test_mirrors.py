import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from esker import client
from esker.client import op, rpcs
from tests.cluster.client.programs import run_program
from tests.cluster.client.restoring import saved
from tests.cluster.etcd_programs import REFERENCE, Programs, on_each_server
from tests.waiting import until

pytestmark = on_each_server


@pytest.mark.gate
async def test_a_mirror_follows_and_decodes(kv):
    await kv.txn(then=[op.put("f/a", "1"), op.put("f/bad", "{"), op.put("g", "2")])
    mirror = kv.mirror("f/", decode=json.loads)
    with pytest.raises(RuntimeError, match="async with"):
        mirror.get("a")
    async with mirror as flags:
        changes = flags.changes()
        assert (await anext(changes), list(flags.errors)) == ({"a": 1}, ["bad"])
        written = await kv.txn(then=[op.put("f/a", "["), op.delete("f/bad"), op.put("f/é", "3")])
        await flags.reach(written.revision)
        assert (dict(flags), list(flags.errors)) == ({"a": 1, "é": 3}, ["a"])
        assert (await anext(changes)).revision == flags.revision == written.revision
        elsewhere = await kv.put("g", "4")
        await flags.reach(elsewhere.revision)
        assert flags.revision == elsewhere.revision
    assert await anext(changes, None) is None and flags["é"] == 3
    with pytest.raises(client.Error, match="closed"):
        await flags.reach(elsewhere.revision + 1)


def test_other_threads_see_whole_transactions(blocking):
    def write():
        for number in range(1, 16):
            response = blocking.txn(then=[op.put(f"f/{key}", str(number)) for key in range(20)])
        return response.revision

    with blocking.mirror("f/", prefix=True, decode=int) as flags, ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        while not writer.done():
            assert flags.get("0", 0) <= flags.get("19", 0) and len(set(flags.values())) <= 1
        flags.reach(writer.result())
        assert set(flags.values()) == {15}


@pytest.mark.usefixtures("own_member")
async def test_age_grows_only_during_an_outage(kv, other, member, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.mirror_follower._CONFIRM_SECONDS", 0.2)
    await kv.put("a", "1")
    async with kv.mirror("a", prefix=False) as copy:
        await other.put("elsewhere", "")
        for _ in range(2):
            await until(lambda: copy.age > 0.15)
            await until(lambda: copy.age < 0.15)
        member.kill()
        await until(lambda: copy.age > 1)
        assert copy == {"a": b"1"}
        await asyncio.to_thread(member.start)
        await other.put("a", "2")
        await until(lambda: copy.age < 1 and copy == {"a": b"2"})


@pytest.mark.usefixtures("own_member")
async def test_a_mirror_reloads_after_a_compaction(kv, blocking, monkeypatch):
    monkeypatch.setattr("esker.client.transport.multiplex.WATCH_BUFFER_BYTES", 1)
    await kv.put("f/old", "")
    async with kv.mirror("f/", prefix=True) as flags:
        # This blocks the loop, so the watch is not even created before the compaction.
        blocking.delete("f/old")
        blocking.put("f/new", "")
        revision = blocking.compact(blocking.put("f/new", "1").revision)
        await flags.reach(revision)
        assert flags == {"new": b"1"}


@pytest.mark.usefixtures("own_member")
def test_a_restore_takes_a_mirror_back(blocking, member, server, tmp_path):
    blocking.put("f/a", "saved")
    restore = saved(member, server, tmp_path)
    with blocking.mirror("f/", prefix=True) as flags:
        flags.reach(blocking.txn(then=[op.put("f/a", "lost"), op.put("f/b", "lost")]).revision)
        restore()
        flags.reach(blocking.put("elsewhere", "").revision)
        assert flags == {"a": b"saved"}


def test_recipes_work_in_the_child_of_a_fork(member):
    def program(endpoint: str) -> None:
        import os
        import sys

        import esker

        kv = esker.connect_blocking(endpoint)
        flags, jobs = kv.mirror("f/", prefix=True), kv.queue("q")
        jobs.put("a"), jobs.put("b"), kv.add("n")
        with jobs.take():
            pass
        if not (pid := os.fork()):
            kv.put("f/a", "before the first use")
            print(flags["a"].decode(), flush=True)
            flags.reach(kv.put("f/a", "after").revision)
            with jobs.take() as job:
                print(flags["a"].decode(), job.value.decode(), kv.add("n"), flush=True)
            sys.exit()
        os.waitpid(pid, 0)
        flags.reach(kv.put("f/b", "").revision)
        print(len(flags), kv.add("n"))

    assert run_program(program, member.endpoint) == ["before the first use", "after b 2", "2 3"]


async def test_reach_does_not_skip_a_delete_that_the_watch_has_yet_to_deliver(kv, monkeypatch):
    """The put arrives while `reach` asks whether the keys are as they were, which they are."""
    events, receive, call = asyncio.Semaphore(0), client.Watch._receive, client.Client.call

    async def held_back(watch):
        response = await receive(watch)
        if response.events:
            await events.acquire()
        return response

    async def like_a_proxy(watch, revision):
        return False

    async def overtaken(channel, rpc, request, **options):
        if rpc is not rpcs.TXN:
            return await call(channel, rpc, request, **options)
        events.release()
        await until(lambda: "gone" in flags)
        response = await call(channel, rpc, request, **options)
        events.release()
        return response

    monkeypatch.setattr(client.Watch, "_receive", held_back)
    monkeypatch.setattr(client.Watch, "catch_up", like_a_proxy)
    async with kv.mirror("f/") as flags:
        await kv.put("f/gone", "")
        await until(lambda: events._waiters)
        deleted = await kv.delete("f/gone")
        monkeypatch.setattr(client.Client, "call", overtaken)
        await flags.reach(deleted.revision)
        assert flags == {}


async def test_callers_of_reach_share_their_work(kv, other, server, monkeypatch):
    scans, call = [], client.Client.call

    async def counting(self, rpc, request=None, **options):
        if rpc is rpcs.TXN:
            scans.append(request)
        return await call(self, rpc, request, **options)

    async with kv.mirror("f/") as flags:
        await flags.reach((await other.put("f/a", "")).revision)
        changes = flags.changes()
        await anext(changes)
        monkeypatch.setattr(client.Client, "call", counting)
        elsewhere = await other.put("g", "")
        await asyncio.gather(*(flags.reach(elsewhere.revision) for _ in range(50)))
        is_exact = server in (Programs(), REFERENCE)
        assert len(scans) <= (0 if is_exact else 1)
        changed = asyncio.ensure_future(anext(changes))
        await other.put("f/b", "")
        assert await changed == {"a": b"", "b": b""}


def test_a_dropped_mirror_ends_unless_its_changes_are_read(blocking):
    def decode(value):
        decoded.append(value)

    decoded = []
    blocking.mirror("f/", decode=decode)
    changes = blocking.mirror("f/").changes()
    assert next(changes) == {}
    for value in (b"1", b"2"):
        blocking.put("f/a", value)
        assert next(changes) == {"a": value}
    assert decoded == []
