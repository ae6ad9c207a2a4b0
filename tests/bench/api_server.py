"""A real kube-apiserver (`KUBE_APISERVER`) on three members. Its own work is part of every time."""

from __future__ import annotations

import asyncio
import time
from statistics import median

from tests.bench.rig import Rig, cpu_seconds, row
from tests.cluster.harness import Cluster
from tests.cluster.programs.kubernetes import CONFIG_MAPS, PROGRAM, ApiServer


async def create_and_list(rig: Rig, cluster: Cluster, count: int) -> None:
    stores = [member.client_url for member in cluster]
    # Without its cache, every list reaches the store.
    async with ApiServer(PROGRAM, rig.directory / "api", stores, "--watch-cache=false") as server:
        before, latencies = cpu_seconds(cluster.members), []
        for number in range(count):
            body = {"metadata": {"name": f"map-{number}"}, "data": {"text": "x" * 2000}}
            started = time.perf_counter()
            assert (await server.call("POST", CONFIG_MAPS, body)).status == 201
            latencies.append(time.perf_counter() - started)
        rig.figures["create p50, ms"] = median(latencies) * 1e3
        with rig.timed("list in pages of 500"):
            assert len((await server.pages(CONFIG_MAPS, 500))[1]) == count
        rig.figures["the members' CPU, ms"] = (cpu_seconds(cluster.members) - before) * 1e3


@row("kube-apiserver with {:,} ConfigMaps of 2 kB", 500)
def api_server(rig: Rig, count: int) -> None:
    asyncio.run(create_and_list(rig, rig.cluster(), count))
