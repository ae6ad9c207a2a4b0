"""Clients that keep running while their cluster is restored."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import esker
from esker import client
from esker.client import op
from tests.cluster.client.programs import until_queued
from tests.cluster.client.restoring import saved
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import Programs, on_each_server, started

PATIENCE = {"timeout": 30, "retry_timeout": 60}


def test_every_restore_raises_the_revision(new_cluster: NewCluster, tmp_path: Path) -> None:
    member = new_cluster(1).start()[0]
    for is_new_file in (True, False, True, False):
        if is_new_file:
            restore = saved(member, Programs(), tmp_path)
        seen = member.client.put(b"a", b"lost")
        restore()
        with esker.connect_blocking(member.endpoint, **PATIENCE) as stranger:
            with pytest.raises(client.Compacted):
                next(stranger.watch("a", start_revision=seen + 1))
            with stranger.lock("m", ttl=60) as lock:
                assert lock.revision > seen


@on_each_server
@pytest.mark.parametrize("new_writes", [0, 3])
def test_a_watch_notices_a_restore_without_a_bump(
    server: Programs, new_cluster: NewCluster, tmp_path: Path, new_writes: int
) -> None:
    member = started(new_cluster(1), server)[0]
    member.client.put(b"flag", b"old")
    restore = saved(member, server, tmp_path, "--bump-revision=0")
    member.client.put(b"flag", b"lost")
    with esker.connect_blocking(member.endpoint, **PATIENCE) as kv:
        pairs = kv.range("flag", prefix=True)
        assert [pair.value for pair in pairs] == [b"lost"]
        with kv.watch("flag", prefix=True, start_revision=pairs.revision + 1) as events:
            restore()
            for _ in range(new_writes):
                member.client.put(b"flag", b"new")
            with pytest.raises(client.Restored):
                next(events)
        events = kv.watch("flag")
        member.kill()  # A restart is no restore.
        member.start()
        member.wait_healthy()
        kv.put("flag", "later")
        assert next(events).kv.value == b"later"


@on_each_server
@pytest.mark.parametrize("evidence", ["own write", "term"])
def test_a_quiet_watch_notices_a_restore_too(
    server: Programs, new_cluster: NewCluster, tmp_path: Path, evidence: str
) -> None:
    member = started(new_cluster(1), server)[0]
    restore = saved(member, server, tmp_path, "--bump-revision=0")
    with esker.connect_blocking(member.endpoint, **PATIENCE) as kv:
        if evidence == "term":
            member.kill()
            member.start()
            member.wait_healthy()
            kv.get("flag")
        else:
            kv.put("other", "lost")
        events = kv.watch("flag")
        restore()
        member.client.put(b"flag", b"new")
        with pytest.raises(client.Restored):
            next(events)


@on_each_server
async def test_holders_and_waiters_notice_a_restore_that_has_their_claims(
    server: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    member = started(new_cluster(1), server)[0]

    async def hold(block: object) -> None:
        async with block as held:
            await held.wait()

    async with esker.connect(member.endpoint, **PATIENCE) as kv:
        blocks = kv.lock("m", ttl=600), kv.lock("m", ttl=600), kv.lease(600)
        tasks = [asyncio.create_task(hold(block)) for block in blocks]
        await until_queued(kv, "m", 2)
        restore = await asyncio.to_thread(saved, member, server, tmp_path)
        await kv.txn(then=[op.put("lost", "")])
        await asyncio.to_thread(restore)
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert list(map(type, errors)) == [client.LockLost, client.LockLost, client.LeaseLost]
        assert all("restored" in str(error) for error in errors)
