"""An unmodified kube-apiserver (`KUBE_APISERVER`) stores its objects in three members.

One server has its usual watch cache. The other has none, so every list and watch reaches esker.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.cluster.harness import Cluster
from tests.cluster.programs.kubernetes import (
    CONFIG_MAPS,
    PROGRAM,
    ApiServer,
    Event,
    with_api_server,
)

SERVICES = "/api/v1/namespaces/default/services"
COUNT = 1_000
"""The number of Services."""
CLIENTS = 32
"""The number of concurrent requests."""

pytestmark = with_api_server


@pytest.fixture
async def servers(cluster: Cluster, tmp_path: Path) -> AsyncIterator[list[ApiServer]]:
    """A server with caches, and one without."""
    stores = [member.client_url for member in cluster]
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(
                ApiServer(PROGRAM, tmp_path / name, stores, f"--watch-cache={caches}")
            )
            for name, caches in (("cached", "true"), ("direct", "false"))
        ]


async def for_each(names: Iterable[str], act: Callable[[str], Awaitable[None]]) -> None:
    remaining = iter(names)

    async def work() -> None:
        for name in remaining:
            await act(name)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CLIENTS):
            tasks.create_task(work())


def replace_leader(cluster: Cluster) -> None:
    """Kill the leader, and restart it once the others have elected a new one."""
    leader = cluster.wait_leader()
    leader.kill()
    cluster.wait_leader()
    leader.start()
    cluster.wait_healthy()


class Follower:
    """Collects one server's Service events while listing the Services repeatedly."""

    def __init__(self, server: ApiServer, revision: int) -> None:
        self.server = server
        self.events: list[Event] = []
        self.lists: list[tuple[int, list[str]]] = []
        self._tasks = [
            asyncio.create_task(self._watch(revision)),
            asyncio.create_task(self._list()),
        ]

    async def _watch(self, revision: int) -> None:
        async for event in self.server.watch(SERVICES, revision):
            self.events.append(event)

    async def _list(self) -> None:
        while True:
            self.lists.append(await self.server.pages(SERVICES, 500))
            await asyncio.sleep(1)  # Leave most of the machine to the other clients.

    async def wait(self, count: int) -> None:
        """Wait for this many events. If a task has failed, raise its error."""
        while len(self.events) < count:
            for task in self._tasks:
                if task.done():
                    task.result()
            await asyncio.sleep(0.1)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def check_events(events: Sequence[Event], created: list[str], deleted: list[str]) -> None:
    revisions = [event.revision for event in events]
    assert revisions == sorted(set(revisions)), "not in the order of the revisions"
    assert sorted(event.name for event in events if event.kind == "ADDED") == created
    assert sorted(event.name for event in events if event.kind == "DELETED") == deleted
    assert len(events) == len(created) + len(deleted)


def check_lists(lists: list[tuple[int, list[str]]], events: Sequence[Event]) -> None:
    """Each list matches the events up to its revision exactly."""
    present = {"kubernetes"}
    following = iter(events)
    event = next(following, None)
    for revision, names in sorted(lists):
        while event is not None and event.revision <= revision:
            (present.add if event.kind == "ADDED" else present.remove)(event.name)
            event = next(following, None)
        assert names == sorted(present), f"the list of revision {revision}"


async def test_a_thousand_services_while_leaders_die(
    cluster: Cluster, servers: list[ApiServer]
) -> None:
    names = [f"service-{number:05}" for number in range(COUNT)]
    half = names[::2]
    revision, before = await servers[0].pages(SERVICES, 500)
    while before != ["kubernetes"]:  # The servers create this Service themselves.
        await asyncio.sleep(0.1)
        revision, before = await servers[0].pages(SERVICES, 500)
    followers = [Follower(server, revision) for server in servers]
    # Each server creates Services serially, so using both halves the time.
    turns = itertools.cycle(servers)

    async def create(name: str) -> None:
        body = {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}
        status, response = await next(turns).decide("POST", SERVICES, body)
        assert status in {200, 201}, response

    async def delete(name: str) -> None:
        status, response = await next(turns).decide("DELETE", f"{SERVICES}/{name}")
        assert status == 200, response

    await for_each(names[:500], create)
    await asyncio.gather(for_each(names[500:], create), asyncio.to_thread(replace_leader, cluster))
    await asyncio.gather(for_each(half, delete), asyncio.to_thread(replace_leader, cluster))
    for follower in followers:
        await follower.wait(len(names) + len(half))
        await follower.stop()
        check_events(follower.events, names, half)
        check_lists(follower.lists, follower.events)
        assert (await follower.server.pages(SERVICES, 500))[1] == ["kubernetes", *names[1::2]]
    assert followers[0].events == followers[1].events


async def test_conflicts_while_the_leader_dies(cluster: Cluster, servers: list[ApiServer]) -> None:
    """Clients of both servers increment a counter in one object. Stale updates are rejected.

    Each update also adds its own name, so a client can tell whether an update with an unknown
    outcome was applied.
    """
    path = f"{CONFIG_MAPS}/counter"
    body = {"metadata": {"name": "counter"}, "data": {"count": "0"}}
    assert (await servers[0].call("POST", CONFIG_MAPS, body)).status == 201
    assert (await servers[1].call("POST", CONFIG_MAPS, body)).body["reason"] == "AlreadyExists"
    conflicts = 0

    async def increment(name: str) -> None:
        nonlocal conflicts
        server = servers[int(name) % 2]
        while True:
            counter = (await server.decide("GET", path)).body
            if name in counter["data"]:
                return
            counter["data"] |= {"count": str(int(counter["data"]["count"]) + 1), name: ""}
            status, response = await server.decide("PUT", path, counter)
            if status == 200:
                return
            assert (status, response["reason"]) == (409, "Conflict"), response
            conflicts += 1

    names: list[str] = []

    def until_the_leader_is_back() -> Iterator[str]:
        while len(names) < 100 or not replacing.done():
            names.append(str(len(names)))
            yield names[-1]

    replacing = asyncio.create_task(asyncio.to_thread(replace_leader, cluster))
    await asyncio.gather(for_each(until_the_leader_is_back(), increment), replacing)
    counter = (await servers[1].decide("GET", path)).body
    assert counter["data"] == {"count": str(len(names)), **dict.fromkeys(names, "")}
    assert conflicts > 0
    stale = {"preconditions": {"resourceVersion": "1"}}
    assert (await servers[0].call("DELETE", path, stale)).body["reason"] == "Conflict"
    assert (await servers[0].call("DELETE", path)).status == 200
    assert (await servers[1].call("GET", path)).status == 404
