"""A watch resumes after a disconnect without losing or duplicating events."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Iterator
from itertools import count

import pytest

from esker.client import (
    Client,
    Compacted,
    Event,
    EventType,
    KeyValue,
    PermissionDenied,
    Watch,
    connect,
)
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.messages import EmptyMessage, StatusResponse, WatchRequest, WatchResponse
from tests.unit.client.stub_server import HANG, NO_LEADER, READ, Abort, StubServer
from tests.waiting import until

BROKEN = Abort(14, "etcdserver: server stopped")


def created(revision: int) -> WatchResponse:
    return WatchResponse(revision, created=True)


def event(*revisions: int) -> WatchResponse:
    events = [Event(EventType.PUT, KeyValue(b"a", mod_revision=each)) for each in revisions]
    return WatchResponse(99, events=events)


def status_of(version: str) -> bytes:
    return protobuf_class(StatusResponse)(version=version.encode()).SerializeToString()


def canceled(reason: str) -> WatchResponse:
    return WatchResponse(1, -1, created=True, canceled=True, cancel_reason=reason)


async def taken(watch: Watch, number: int) -> list[int]:
    return [(await anext(watch)).kv.mod_revision for _ in range(number)]


def starts(server: StubServer) -> list[int]:
    return [each.create_request.start_revision for each in server.requests if each.create_request]


async def test_a_broken_watch_resumes_on_the_next_endpoint(
    kv: Client, server: StubServer, other: StubServer
) -> None:
    server.scripts = [[created(4), event(5), event(6, 7), BROKEN], [created(9), event(10), HANG]]
    other.scripts = [[created(9), event(8)]]
    assert await taken(kv.watch("a"), 5) == [5, 6, 7, 8, 10]
    assert (starts(server), starts(other)) == ([0, 9], [8])


@pytest.mark.parametrize(("given", "expected"), [(0, 5), (3, 3)])
async def test_a_watch_without_events_resumes_where_it_started(
    kv: Client, server: StubServer, other: StubServer, given: int, expected: int
) -> None:
    server.scripts = [[created(4), BROKEN], [created(9), event(5), HANG]]
    other.scripts = [[NO_LEADER]]
    assert await taken(kv.watch("a", start_revision=given), 1) == [5]
    assert starts(server) == [given, expected]


async def test_only_unrequested_progress_moves_the_start(
    kv: Client, server: StubServer, other: StubServer
) -> None:
    server.scripts = [[created(4), WatchResponse(20), READ, WatchResponse(30, -1), BROKEN]]
    other.scripts = [[created(40), event(21), HANG]]
    watch = kv.watch("a")
    watch.request_progress()
    responses = watch.responses()
    assert [(await anext(responses)).revision for _ in range(2)] == [30, 99]
    assert server.requests[1] == WatchRequest(progress_request=EmptyMessage())
    assert starts(other) == [21]


async def test_a_canceled_read_keeps_the_stream(kv: Client, server: StubServer) -> None:
    """A new stream would start at the old revision, which may have been compacted since."""
    proceed = threading.Event()
    server.scripts = [[created(4), proceed, event(5), HANG]]
    async with kv.watch("a") as watch:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)
        proceed.set()
        assert await taken(watch, 1) == [5]
        reader = asyncio.ensure_future(anext(watch, "ended"))
        await asyncio.sleep(0)
    assert await reader == "ended"
    assert starts(server) == [0]


async def test_streams_that_keep_breaking_are_reopened_with_pauses(
    server: StubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken_pauses: list[int] = []

    def pauses() -> Iterator[float]:
        for number in count():
            taken_pauses.append(number)
            yield 0

    monkeypatch.setattr("esker.client.transport.retry.pauses", pauses)
    monkeypatch.setattr("esker.client.keys.watch._STABLE_SECONDS", 60)
    server.scripts = [*[[created(4), Abort(13, "reset")]] * 3, [created(4), event(5), HANG]]
    async with connect(server.endpoint) as kv:
        assert await taken(kv.watch("a"), 1) == [5]
    assert taken_pauses == [0, 1, 2]


async def test_break_ends_the_stream(kv: Client, server: StubServer) -> None:
    server.scripts = [[created(4), event(5), HANG]]
    gc.disable()
    try:
        async for _ in kv.watch("a"):
            break
        await until(lambda: server.ended)
    finally:
        gc.enable()


async def test_a_compaction_ends_the_watch(kv: Client, server: StubServer) -> None:
    server.scripts = [[created(9), WatchResponse(0, canceled=True, compact_revision=8), HANG]]
    with pytest.raises(Compacted) as raised:
        await taken(kv.watch("a", start_revision=2), 1)
    assert raised.value.compact_revision == 8


async def test_a_rejected_watch_raises_the_members_reason(kv: Client, server: StubServer) -> None:
    reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    server.scripts = [[canceled(reason), HANG]]
    with pytest.raises(PermissionDenied):
        await taken(kv.watch("a"), 1)


async def test_a_watch_logs_in_again_each_time_it_has_to(server: StubServer) -> None:
    stale = canceled("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token")
    server.scripts = [
        [stale],
        [created(4), event(5), BROKEN],
        [stale],
        [created(6), event(6), HANG],
    ]
    async with connect(server.endpoint, user="root", password="secret") as kv:
        assert await taken(kv.watch("a"), 2) == [5, 6]
    assert server.token == "third"


@pytest.mark.parametrize(
    ("status", "is_exact"),
    [
        (status_of("3.7.5"), True),
        (status_of("3.5.9"), False),
        (Abort(7, "etcdserver: permission denied"), True),
    ],
)
async def test_progress_counts_only_if_the_member_sends_it_after_all_events(
    kv: Client, server: StubServer, status: object, is_exact: bool
) -> None:
    confirmed = WatchResponse(4, 1 << 48, created=True)
    server.scripts = [[confirmed, READ, WatchResponse(30, -1), HANG], [status]]
    async with kv.watch("a") as watch:
        assert await watch.catch_up(30) == is_exact
        watch.request_progress()
        assert (await anext(watch.responses())).revision == 30
        assert watch.revision == (30 if is_exact else 4)
