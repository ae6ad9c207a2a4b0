"""Namespaces, limits and orders, and compaction."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import esker
from esker import client
from esker.client import messages, op, rpcs
from tests.cluster.etcd_programs import on_each_server

pytestmark = on_each_server


async def keys(pairs):
    return [pair.key async for pair in pairs]


async def test_a_namespace_hides_all_other_keys(kv, member):
    for key in ("shoo", "shop", "shop0", "z"):
        await kv.put(key, "outside")
    async with esker.connect(member.endpoint, namespace="shop/") as shop:
        async with shop.watch("", prefix=True, prev_kv=True) as events, shop.lease() as lease:
            await kv.put("zz", "outside", lease=lease)
            await shop.put("a", "1", lease=lease)
            assert (await shop.put("a", "2", prev_kv=True, lease=lease)).prev_kv.key == b"a"
            assert [(await anext(events)).kv.key, (await anext(events)).prev_kv.key] == [b"a", b"a"]
            assert (await kv.get("shop/a")).value == b"2"
            assert await keys(shop.range("", prefix=True)) == await keys(shop.range("a", "\0"))
            nested = op.txn(when=[op.value("a") == "2"], then=[op.get("", prefix=True)])
            (pair,) = (await shop.txn(then=[nested])).responses[0].responses[0].kvs
            assert pair.key == b"a"
            request = messages.LeaseTimeToLiveRequest(lease.id, keys=True)
            assert (await shop.call(rpcs.LEASE_TIME_TO_LIVE, request)).keys == [b"a"]
        with pytest.raises(TypeError, match="namespace"):
            shop.with_options(namespace="other/")
        with pytest.raises(client.Rejected):
            await shop.put("", "the namespace itself")
        async with shop.campaign("e", "me") as lock:
            assert (await kv.leader("shop/e")).key == b"shop/" + lock.key
            assert (await shop.call(rpcs.LEADER, messages.LeaderRequest(b"e"))).kv.key == lock.key
            assert await shop.add("n") == 1
        await shop.delete("", prefix=True)
    assert await keys(kv.range("", prefix=True)) == [b"shoo", b"shop", b"shop0", b"z"]


async def test_a_limit_and_an_order(kv, monkeypatch):
    monkeypatch.setattr("esker.client.keys.ranges.PAGE_KEYS", 2)
    for key, value in zip("cadbe", "54321", strict=True):
        await kv.put(key, value)
    for options, expected in [
        ({"limit": 3}, "abc"),
        ({"limit": 9}, "abcde"),
        ({"reverse": True}, "edcba"),
        ({"reverse": True, "limit": 3}, "edc"),
        ({"order": "create_revision", "limit": 3}, "cad"),
        ({"order": "mod_revision", "reverse": True}, "ebdac"),
        ({"order": "value", "limit": 1}, "e"),
    ]:
        assert b"".join(await keys(kv.range("", prefix=True, **options))) == expected.encode()
    with pytest.raises(ValueError, match="one of key, version"):
        kv.range("", prefix=True, order="age")


@pytest.mark.usefixtures("own_member")
async def test_compact(kv):
    first, second = await kv.put("a", "1"), await kv.put("a", "2")
    assert await kv.compact() == await kv.compact(physical=True) == second.revision
    with pytest.raises(client.Compacted):
        await kv.get("a", revision=first.revision)
    with pytest.raises(client.FutureRevision):
        await kv.compact(second.revision + 1)


def test_another_thread_closes_a_blocking_watch(blocking):
    watch = blocking.watch("a")
    blocking.put("a", "1")
    assert next(watch).kv.value == b"1"
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, watch)
        watch.close()
        assert rest.result() == []
