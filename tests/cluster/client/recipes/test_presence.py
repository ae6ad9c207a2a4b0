import asyncio
from contextlib import AsyncExitStack

import pytest

import esker
from esker import client
from esker.client import messages, rpcs
from tests.cluster.etcd_programs import on_each_server
from tests.waiting import until, wait_until

pytestmark = on_each_server


async def until_written(kv, key, after):
    async def newer():
        pair = await kv.get(key)
        return pair and pair.mod_revision > after.mod_revision and pair

    return await until(newer, pause=0.01, seconds=30)


@pytest.mark.gate
async def test_the_key_comes_back_after_each_loss_and_ends_with_the_block(kv, other):
    async with kv.presence("web", "a", ttl=600):
        first = await other.get("web")
        await other.delete("web")
        second = await until_written(other, "web", first)
        await other.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest(second.lease))
        assert (await until_written(other, "web", second)).value == first.value == b"a"
    assert await other.get("web") is None
    assert not (await other.call(rpcs.LEASE_LEASES)).leases


async def test_an_older_owner_neither_fights_with_a_newer_one_nor_deletes_its_key(
    kv, other, caplog
):
    async with AsyncExitStack() as newer:
        async with kv.presence("web", "old", ttl=2):
            old = await kv.get("web")
            await newer.enter_async_context(other.presence("web", "new"))
            new = await kv.get("web")
            await kv.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest(old.lease))
            await until(lambda: "replaced" in caplog.text.partition("error")[2])
        assert new.value == b"new" and await kv.get("web") == new


async def test_an_older_owner_takes_over_when_the_newer_one_leaves(kv, other):
    async with kv.presence("web", "old", ttl=600):
        async with other.presence("web", "new"):
            new = await kv.get("web")
        assert (await until_written(kv, "web", new)).value == b"old"


@pytest.mark.usefixtures("own_member")
async def test_an_outage_does_not_cancel_the_block(kv, member, caplog):
    async with kv.presence("web", "a", ttl=2):
        before = await kv.get("web")
        member.kill()
        await until(lambda: "presence" in caplog.text)
        await asyncio.to_thread(member.start)
        assert (await until_written(kv, "web", before)).value == b"a"
    assert await kv.get("web") is None


@pytest.mark.parametrize("what", ["request", "response"])
async def test_an_interrupted_first_write_does_not_outlive_the_block(kv, lose, what):
    late = lose(b"address", what)
    async with kv.presence("web", "address"):
        assert (await kv.get("web")).version == 1
    with pytest.raises(client.LeaseNotFound):
        await late[0]()
    assert await kv.get("web") is None


async def test_entering_raises_if_the_key_cannot_be_written(kv):
    with pytest.raises(client.RequestTooLarge):
        async with kv.presence("web", bytes(2 << 20)):
            pytest.fail("the block was entered")
    assert not (await kv.call(rpcs.LEASE_LEASES)).leases


async def test_closing_the_client_deletes_the_key(kv, member):
    closed = esker.connect(member.endpoint)
    async with closed.presence("web"):
        await closed.close()
        assert await kv.get("web") is None


def test_the_blocking_client_heals_while_its_thread_does_something_else(blocking, member):
    with pytest.raises(KeyError), blocking.presence("web", "a"):
        member.expire_leases()
        wait_until("the key", lambda: blocking.get("web"))
        raise KeyError
    assert blocking.get("web") is None
