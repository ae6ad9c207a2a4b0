"""The programs in examples/client, and the README's, against esker and etcd."""

from __future__ import annotations

import asyncio
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import aclosing, asynccontextmanager
from typing import Any

import pytest

import esker
from esker.client import Client, Lock, rpcs
from esker.client import messages as m
from examples.client import registry, standby
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import Programs, on_each_server, started
from tests.cluster.harness import ROOT, Member

pytestmark = on_each_server


@pytest.fixture
def member(server: Programs, new_cluster: NewCluster) -> Member:
    return started(new_cluster(1), server)[0]


@pytest.fixture
async def kv(member: Member) -> AsyncIterator[Client]:
    async with esker.connect(member.endpoint, timeout=30, retry_timeout=60) as connected:
        yield connected


@asynccontextmanager
async def running(*work: Coroutine[Any, Any, None]) -> AsyncIterator[list[asyncio.Task[None]]]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in work]
        yield tasks
        for task in tasks:
            task.cancel()


async def test_a_service_registers_again_after_losing_its_lease(kv: Client) -> None:
    async with aclosing(registry.follow(kv)) as views:
        assert await anext(views) == {}
        async with running(registry.register(kv, "shop", "a:80", ttl=9)):
            assert await anext(views) == {"shop": "a:80"}
            pair = await kv.get("services/shop")
            await kv.call(rpcs.LEASE_REVOKE, m.LeaseRevokeRequest(pair.lease))
            assert await anext(views) == {}
            assert await anext(views) == {"shop": "a:80"}
        assert await anext(views) == {}


async def test_the_registry_is_listed_again_after_a_compaction(kv: Client) -> None:
    await kv.put("services/shop", "a:80")
    async with aclosing(registry.follow(kv)) as views:
        assert await anext(views) == {"shop": "a:80"}
        await kv.delete("services/shop")
        revision = (await kv.put("services/mail", "b:25")).revision
        await kv.call(rpcs.COMPACT, m.CompactionRequest(revision))
        assert await anext(views) == {"mail": "b:25"}


async def test_a_standby_takes_over_and_the_old_primary_stands_by(kv: Client) -> None:
    elected: asyncio.Queue[Lock] = asyncio.Queue()

    async def serve(leadership: Lock) -> None:
        elected.put_nowait(leadership)
        await asyncio.Event().wait()

    async with running(standby.run(kv, "a:80", serve, ttl=60)):
        first = await elected.get()
        async with (
            kv.watch("primary/", prefix=True) as queue,
            running(standby.run(kv, "b:80", serve, ttl=60)),
        ):
            assert (await anext(queue)).kv.value == b"b:80"
            await kv.delete(first.key)
            second = await elected.get()
            assert (await kv.leader("primary")).value == b"b:80"
        third = await elected.get()
        assert (await kv.leader("primary")).value == b"a:80"
    assert first.revision < second.revision < third.revision


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("registry.py shop a:80", "{'shop': 'a:80'}"),
        ("standby.py a:80", "a:80 is the primary, with fencing token 2"),
    ],
    ids=["registry", "standby"],
)
def test_an_example_runs_as_a_program(member: Member, command: str, expected: str) -> None:
    name, *arguments = command.split()
    program = [sys.executable, ROOT / "examples/client" / name, member.endpoint, *arguments]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any(line.strip() == expected for line in process.stdout)
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
            assert list(member.client.everything()) == []
        finally:
            process.kill()


@pytest.mark.gate
def test_the_example_in_the_readme(member: Member) -> None:
    (code,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    program = [sys.executable, "-c", code.replace("127.0.0.1:2379", member.endpoint)]
    output = subprocess.check_output(program, cwd=ROOT, text=True)
    assert output == "b'jobs/1' b'queued'\n"


async def test_waiting_processes_write_nothing(kv: Client) -> None:
    """A version that writes, or polls, once per renewal would fill the database."""

    async def serve(_: Lock) -> None:
        await asyncio.Event().wait()

    standbys = [standby.run(kv, f"a:{number}", serve, ttl=4) for number in range(2)]
    async with running(registry.register(kv, "shop", "a:80", ttl=4), *standbys):
        while await kv.count("", prefix=True) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.sleep(5)
        assert (await kv.call(rpcs.STATUS)).header.revision == 4
