"""Shared streams, with servers that behave like proxies or fail a whole stream."""

from __future__ import annotations

import asyncio

from esker.client import Client, PermissionDenied, rpcs
from esker.protocol.messages import LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchResponse
from tests.unit.client.stub_server import HANG, READ, Abort, StubServer
from tests.waiting import until

DENIED = Abort(7, "etcdserver: permission denied")


async def renew(kv: Client, *ids: int) -> list[object]:
    calls = (kv.call(rpcs.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(each)) for each in ids)
    results = await asyncio.gather(*calls, return_exceptions=True)
    return [getattr(each, "TTL", type(each)) for each in results]


async def test_renewals_may_be_answered_in_any_order(kv: Client, server: StubServer) -> None:
    second, first = LeaseKeepAliveResponse(1, 2, 20), LeaseKeepAliveResponse(1, 1, 10)
    server.scripts = [[READ, second, first, HANG], [LeaseKeepAliveResponse(1, 1, 9), HANG]]
    assert await renew(kv, 1, 2) == [10, 20]
    assert await renew(kv, 1) == [9]
    await until(lambda: server.ended == 2)


async def test_a_denied_renewal_does_not_fail_the_others(kv: Client, server: StubServer) -> None:
    server.scripts = [[READ, DENIED], [LeaseKeepAliveResponse(1, 1, 10), HANG], [DENIED]]
    assert set(await renew(kv, 1, 2)) == {10, PermissionDenied}


async def test_a_server_that_numbers_watches_itself_gets_one_request_at_a_time(
    kv: Client, server: StubServer
) -> None:
    server.scripts = [[WatchResponse(1, 0, created=True), READ, HANG]]
    first, second, third = (kv.watch(key) for key in "abc")
    async with first:
        await until(lambda: len(server.requests) == 2)
        assert first._watcher is not None and len(first._watcher.shared._unsent) == 1
        await second.aclose()
        await third.aclose()


async def test_closing_a_watch_cancels_only_its_watcher(kv: Client, server: StubServer) -> None:
    one, two = (WatchResponse(1, number, created=True) for number in (0, 1))
    server.scripts = [[one, READ, two, READ, HANG]]
    async with kv.watch("a"):
        async with kv.watch("b"):
            pass
        await until(lambda: len(server.requests) == 3)
        assert (server.requests[2].cancel_request.watch_id, server.ended) == (1, 0)
    await until(lambda: server.ended)
