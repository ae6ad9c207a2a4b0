"""The runbooks docs/restore.md and docs/moving-to-new-machines.md, under a running API server."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.bench.kubernetes_traffic import Snapshot
from tests.cluster import adopting
from tests.cluster.backups import BackupProcess, restore_into
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok
from tests.cluster.etcd_programs import ANY_ETCD, REFERENCE, needs_etcd, needs_reference, started
from tests.cluster.harness import Cluster, free_port
from tests.cluster.operating import says
from tests.cluster.programs.kubernetes import (
    CONFIG_MAPS,
    PROGRAM,
    ApiServer,
    Event,
    with_api_server,
)
from tests.cluster.secure import secure_cluster
from tests.waiting import wait_until

pytestmark = with_api_server


async def create(server: ApiServer, name: str) -> None:
    status, body = await server.decide("POST", CONFIG_MAPS, {"metadata": {"name": name}})
    assert status in {200, 201}, body


async def versions(server: ApiServer, **query: str) -> dict[str, int]:
    """The resourceVersion of each ConfigMap."""
    items = (await server.decide("GET", CONFIG_MAPS, **query)).body["items"]
    return {item["metadata"]["name"]: int(item["metadata"]["resourceVersion"]) for item in items}


async def wait_backed_up(backup: BackupProcess, cluster: Cluster) -> int:
    """Wait until the backup has the cluster's current revision, and return that."""
    revision = cluster[0].client.revision()

    def reached() -> bool:
        return backup.metric("esker_backup_revision") >= revision

    await asyncio.to_thread(wait_until, f"the backup has revision {revision}", reached)
    return revision


async def test_a_restore_to_a_time_replaces_the_caches(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "restored.db"
    with BackupProcess(tmp_path / "backup", all_of(cluster), tmp_path / "backup.log") as backup:
        async with (
            ApiServer(PROGRAM, tmp_path / "api", [each.client_url for each in cluster]) as server,
            asyncio.timeout(300),
        ):
            for name in ("deleted", "changed"):
                await create(server, name)
            original = await versions(server)
            await wait_backed_up(backup, cluster)
            moment = datetime.now(UTC).isoformat()
            await server.call("DELETE", f"{CONFIG_MAPS}/deleted")
            await server.call("PATCH", f"{CONFIG_MAPS}/changed", {"data": {"a": "b"}})
            await create(server, "added")
            await wait_backed_up(backup, cluster)
            newer = await versions(server, resourceVersion="0")  # From the watch cache.
            assert set(newer) == {"added", "changed"}
            old_watch = asyncio.ensure_future(anext(server.watch(CONFIG_MAPS, newer["added"])))

            out = ok("backup", "restore", backup.destination, str(file), f"--to={moment}", at="")
            assert "was bumped" in out
            cluster.end()
            await asyncio.to_thread(restore_into, cluster, file)
            await asyncio.to_thread(cluster.start)
            began = time.monotonic()

            # 410 Gone is what makes a client list again.
            with pytest.raises(AssertionError, match=r"'code': 410"):
                await old_watch
            print(f"the cache was replaced after {time.monotonic() - began:.1f} s")
            assert await versions(server, resourceVersion="0") == original
            assert await versions(server) == original
            events = server.watch(CONFIG_MAPS, (await server.pages(CONFIG_MAPS, 100))[0])
            await create(server, "added")
            await server.call("PATCH", f"{CONFIG_MAPS}/changed", {"data": {"a": "c"}})
            found = [(await anext(events))[:2] for _ in range(2)]
            assert found == [("ADDED", "added"), ("MODIFIED", "changed")]


async def switch(etcd: Cluster, esker: Cluster, backup: BackupProcess, private: str) -> None:
    """The steps of the downtime. Only the backup knows etcd's `private` URL."""
    began = time.monotonic()
    etcd.end()
    etcd[0].client_url = private
    await asyncio.to_thread(etcd.start)
    replay = ("backup", "replay", backup.destination, f"--to={await wait_backed_up(backup, etcd)}")
    etcd.end()
    await asyncio.gather(
        *(asyncio.to_thread(ok, *replay, f"--data-dir={each.data_dir}", at="") for each in esker)
    )
    await asyncio.to_thread(esker.start)
    print(f"esker was healthy {time.monotonic() - began:.1f} s after etcd stopped serving")


@asynccontextmanager
async def under_load(server: ApiServer) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Create objects before, during and after the block. One watch must see each of them.

    Yields a function that waits for more events.
    """
    written: list[float] = []
    events: list[Event] = []

    async def write() -> None:
        for number in itertools.count():
            await create(server, f"map-{number}")
            written.append(time.monotonic())
            await asyncio.sleep(0.05)

    async def follow(revision: int) -> None:
        async for event in server.watch(CONFIG_MAPS, revision):  # Fails if told to list again.
            events.append(event)

    async def wait_more_events() -> None:
        count = len(written) + 20
        await asyncio.to_thread(wait_until, "events arrive", lambda: len(events) >= count, 120)

    async with server, asyncio.TaskGroup() as group:
        start = (await server.pages(CONFIG_MAPS, 100))[0]
        tasks = [group.create_task(follow(start)), group.create_task(write())]
        await wait_more_events()
        yield wait_more_events
        await wait_more_events()
        for task in tasks:
            task.cancel()
        after = await versions(server)
    names = [f"map-{number}" for number in range(len(events))]
    assert events == [Event("ADDED", name, after[name]) for name in names]
    print(f"writes paused for {max(b - a for a, b in itertools.pairwise(written)):.1f} s")


@needs_etcd
async def test_a_watch_outlives_a_move_from_etcd(new_cluster: NewCluster, tmp_path: Path) -> None:
    etcd, esker, file = new_cluster(1), new_cluster(3), tmp_path / "early.db"
    etcd[0].command = (ANY_ETCD.etcd,)
    public, private = etcd.start()[0].client_url, f"http://127.0.0.1:{free_port()}"
    esker[0].client_url = public
    with BackupProcess(tmp_path / "backup", f"{public},{private}", tmp_path / "log") as backup:
        server = ApiServer(PROGRAM, tmp_path / "api", [public])
        async with under_load(server) as wait_more_events:
            await wait_backed_up(backup, etcd)
            restore = ("backup", "restore", backup.destination, str(file), "--bump-revision=0")
            await asyncio.to_thread(ok, *restore, at="")
            await asyncio.to_thread(restore_into, esker, file)
            await wait_more_events()
            before = await versions(server)

            await switch(etcd, esker, backup, private)
            await wait_more_events()
            assert before.items() <= (await versions(server)).items()


@needs_reference
async def test_a_watch_outlives_an_adoption(tmp_path: Path) -> None:
    """With TLS and users. ADOPTION_SCALE=0.47 adds about 1 GB of data, to measure the pause."""
    authority = Authority(tmp_path / "tls")
    ca, (certificate, key) = authority.certificate, authority.issue("root")
    root = f"--cacert={ca}", f"--cert={certificate}", f"--key={key}", "--command-timeout=120s"
    flags = f"--etcd-cafile={ca}", f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}"

    def hashes(*more: str) -> set[int]:
        return {adopting.hash_of(member, *root, *more) for member in cluster}

    def switch_all() -> None:
        status = json.loads(ok("endpoint", "status", "-w=json", *root, at=cluster[2].client_url))
        for member in cluster[0], cluster[1]:
            adopting.switch([member])
            says(member, "waiting for the other members to switch from etcd")
        adopting.switch([cluster[2]])
        switched = time.monotonic()
        wait_until("all serve", lambda: all("build=" in each.log() for each in cluster), 300)
        size = status[0]["Status"]["dbSize"]
        print(f"{size} bytes: all served {time.monotonic() - switched:.1f} s after the last switch")

    with secure_cluster(tmp_path / "cluster", authority, clients=True) as cluster:
        if scale := float(os.environ.get("ADOPTION_SCALE", "0")):
            file = Snapshot(tmp_path / "large.db", scale).path
            restore_into(cluster, file, REFERENCE.etcdutl, "--skip-hash-check")
        at = all_of(started(cluster, REFERENCE))
        for command in ("user add root --no-password", "auth enable"):
            ok(*command.split(), *root, at=at)
        urls = [each.client_url for each in cluster]
        # The API server would drop its cache while the last etcd has no leader, and respond 410.
        options = "--etcd-prefix=/live", "--watch-cache=false"
        server = ApiServer(PROGRAM, tmp_path / "api", urls, *flags, *options)
        async with under_load(server):
            header = json.loads(ok("get", "a", "-w=json", *root, at=at))["header"]
            before = await asyncio.to_thread(hashes, f"--rev={header['revision']}")
            await asyncio.to_thread(switch_all)
        assert hashes(f"--rev={header['revision']}") == before
        latest = hashes()
        adopting.go_back(cluster, REFERENCE, *root)
        cluster.start()
        assert len(latest) == 1 and hashes() == latest
        assert "true" in ok("auth", "status", *root, at=at)
