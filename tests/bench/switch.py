"""The switch from etcd as docs/moving-from-etcd.md has it, under a real kube-apiserver.

Three members with mutual TLS hold values of 5 kB beside the API server's own objects. The size is
that of etcd's database. The pause counts from SIGKILL for all members until the API server has
created a ConfigMap.
"""

from __future__ import annotations

import asyncio
import os
import re

from esker.process.launcher import COMMAND
from tests.bench.rig import Rig, fill, row, run
from tests.cluster.certificates import Authority
from tests.cluster.harness import Cluster, Member
from tests.cluster.programs.kubernetes import CONFIG_MAPS, PROGRAM, ApiServer
from tests.cluster.secure import secure_cluster

VALUE_BYTES, STORED_BYTES = 5000, 6300
"""A value, and what it takes in etcd's database."""
SNAPSHOT_COUNT = 100
"""`fill` writes 100 keys per entry, so this is what etcd's default is to single writes."""


def predicted_seconds(member: Member) -> int:
    report = run(COMMAND[0], "-m", "esker", "rehearse", *member.options())
    return int(re.findall(r"pause for about (\d+) second", report)[0])


async def switch_under_api_server(rig: Rig, cluster: Cluster, authority: Authority) -> None:
    certificate, key = authority.issue("api-server")
    stores = [member.client_url for member in cluster]
    flags = [f"--etcd-cafile={authority.certificate}"]
    flags += f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}"
    async with ApiServer(PROGRAM, rig.directory / "api", stores, *flags) as server:
        rig.figures["predicted, ms"] = 1e3 * await asyncio.to_thread(predicted_seconds, cluster[0])
        os.sync()
        with rig.timed("pause"):
            for member in cluster:
                member.kill()
            for member in cluster:
                member.command = COMMAND
                member.start()
            response = await server.decide("POST", CONFIG_MAPS, {"metadata": {"name": "probe"}})
        assert response.status in (200, 201), response


@row("switch from etcd with {:,} MB", 10, 200, 1000, rival="")
def switch(rig: Rig, megabytes: int) -> None:
    rig.side = "etcd"
    authority = Authority(rig.directory / "tls")
    cluster = secure_cluster(rig.directory, authority, snapshot_count=SNAPSHOT_COUNT)
    rig.adopt(cluster).start()
    fill(cluster.wait_leader(), megabytes * 10**6 // STORED_BYTES, VALUE_BYTES)
    rig.settle(cluster)
    asyncio.run(switch_under_api_server(rig, cluster, authority))
