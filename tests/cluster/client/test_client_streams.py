"""Watches share a stream, and so do renewals, on esker and on etcd."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

import esker
from esker import client
from esker.client import Client, op, rpcs
from esker.client import messages as m
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import Programs, on_each_server, started
from tests.cluster.harness import Member

pytestmark = on_each_server
PATIENCE = {"timeout": 30, "retry_timeout": 60}
READ_A = m.Permission(key=b"a")


@pytest.fixture
def member(server: Programs, new_cluster: NewCluster) -> Member:
    return started(new_cluster(1), server)[0]


@pytest.fixture
async def kv(member: Member) -> AsyncIterator[Client]:
    async with esker.connect(member.endpoint, **PATIENCE) as connected:
        yield connected


def streams_started(kv: Client) -> int:
    (connection,) = kv._channel.pool._owners.get().links.connections
    return (connection.http2.last_id + 1) // 2


async def test_watches_share_a_stream_and_resume_together(kv: Client, member: Member) -> None:
    watches = [kv.watch(f"k/{n}") for n in range(300)]
    empty = kv.watch("z", "a")
    await kv.put("k/7", "before")
    assert streams_started(kv) == 2
    with pytest.raises(client.Rejected, match="range is empty"):
        await anext(empty)
    await watches.pop().aclose()
    assert (await anext(watches[7])).kv.value == b"before"

    events = asyncio.gather(*map(anext, watches))
    await asyncio.to_thread(member.restart)
    await asyncio.to_thread(member.wait_healthy)
    for n in range(0, 299, 100):
        await kv.txn(then=[op.put(f"k/{n}", "after") for n in range(n, n + 100)])
    found = [(event.kv.key, event.kv.value) for event in await events]
    assert found == [(b"k/%d" % n, b"after") for n in range(299)]
    assert streams_started(kv) < 299


async def test_a_slow_reader_holds_little_misses_nothing_and_delays_nobody(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.client.transport.multiplex.WATCH_BUFFER_BYTES", 25_000)
    async with kv.watch("a") as slow, kv.watch("a") as fast:
        revisions = []
        for _ in range(40):
            revisions.append((await kv.put("a", bytes(10_000))).revision)
            assert (await anext(fast)).kv.mod_revision == revisions[-1]
        assert slow._watcher is not None and len(slow._watcher.messages) == 3
        assert [(await anext(slow)).kv.mod_revision for _ in revisions] == revisions


async def test_other_watches_neither_block_progress_nor_receive_it(kv: Client) -> None:
    await kv.put("a", "1")
    revision = (await kv.put("a", "2")).revision
    await kv.call(rpcs.COMPACT, m.CompactionRequest(revision))
    async with (
        kv.watch("a") as asking,
        kv.watch("a") as other,
        kv.watch("a", start_revision=revision + 1),
        kv.watch("a", start_revision=1) as compacted,
    ):
        with pytest.raises(client.Compacted):
            await anext(compacted)
        asking.request_progress()
        assert (await anext(asking.responses())).revision == revision
        await kv.put("a", "3")
        assert (await anext(other.responses())).events


@pytest.mark.parametrize("distance", [-1, 1, 1000], ids=["behind", "next", "far ahead"])
async def test_a_watch_at_another_revision_does_not_lose_a_progress_request(
    kv: Client, distance: int
) -> None:
    start = (await kv.put("b", "1")).revision + 1
    async with kv.watch("a") as current, kv.watch("a", start_revision=start) as listed:
        revision = (await kv.put("b", "2")).revision
        async with kv.watch("b", start_revision=revision + distance), asyncio.timeout(30):
            for asking in (current, listed):
                asking.request_progress()
                assert (await anext(asking.responses())).revision == revision


async def test_an_oversized_response_fails_only_its_own_watch(kv: Client, member: Member) -> None:
    async with (
        esker.connect(member.endpoint, max_recv_bytes=1000, **PATIENCE) as limited,
        limited.watch("large") as large,
        limited.watch("small") as small,
    ):
        await kv.put("large", bytes(2000))
        await kv.put("small", "1")
        with pytest.raises(client.Error, match="--max-recv-bytes"):
            await anext(large)
        assert (await anext(small)).kv.value == b"1"


async def test_renewals_share_a_stream(kv: Client) -> None:
    async with AsyncExitStack() as stack:
        leases = [await stack.enter_async_context(kv.lease(600 + n)) for n in range(50)]
        before, ids = streams_started(kv), [*(lease.id for lease in leases), 7]
        responses = await asyncio.gather(
            *(kv.call(rpcs.LEASE_KEEP_ALIVE, m.LeaseKeepAliveRequest(each)) for each in ids)
        )
        assert [each.TTL for each in responses] == [*range(600, 650), 0]
        assert streams_started(kv) == before + 1


async def test_a_denied_watch_and_a_new_token_leave_the_other_watches_alone(member: Member) -> None:
    async with esker.connect(member.endpoint, user="root", password="secret", **PATIENCE) as root:
        for rpc, request in [
            (rpcs.USER_ADD, m.AuthUserAddRequest("root", "secret")),
            (rpcs.USER_GRANT_ROLE, m.AuthUserGrantRoleRequest("root", "root")),
            (rpcs.USER_ADD, m.AuthUserAddRequest("app", "secret")),
            (rpcs.ROLE_ADD, m.AuthRoleAddRequest("app")),
            (rpcs.ROLE_GRANT_PERMISSION, m.AuthRoleGrantPermissionRequest("app", READ_A)),
            (rpcs.USER_GRANT_ROLE, m.AuthUserGrantRoleRequest("app", "app")),
            (rpcs.AUTH_ENABLE, None),
        ]:
            await root.call(rpc, request)
        async with (
            esker.connect(member.endpoint, user="app", password="secret", **PATIENCE) as app,
            app.watch("a") as old,
        ):
            with pytest.raises(client.PermissionDenied):
                await anext(app.watch("b"))
            same = m.AuthUserChangePasswordRequest("app", "secret")
            await root.call(rpcs.USER_CHANGE_PASSWORD, same)
            async with app.watch("a") as new:
                await root.put("a", "1")
                assert await anext(old) == await anext(new)
