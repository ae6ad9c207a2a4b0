"""A healthy Kubernetes cluster with 200 namespaces and 2,000 Pods, on 24 simulated nodes."""

from __future__ import annotations

import asyncio
import os
import zlib
from collections.abc import Callable
from pathlib import Path

from tests.cluster.client import Client, b64
from tests.cluster.kubernetes import ApiServer
from tests.cluster.space_stories import objects
from tests.cluster.space_stories.control_plane import ControlPlane, path, rolled_out
from tests.cluster.space_stories.objects import Object, digest, timestamp
from tests.cluster.space_stories.story import running_etcd

NODES = [f"node-{number}" for number in range(1, 25)]
TEAMS = ("search", "payments", "mobile", "data", "growth", "support", "identity", "ads")
APPS = ("api", "web", "worker", "gateway", "indexer")
STAGES = {"prod": 22, "prod-eu": 16, "staging": 7, "qa": 4, "dev": 2}
"""The number of replicas in each."""
TENANTS = [
    (f"{team}-{app}-{stage}", app, replicas)
    for team in TEAMS
    for app in APPS
    for stage, replicas in STAGES.items()
]
BATCH = 10
NODE_LEASES = path("coordination.k8s.io/v1/leases", "kube-node-lease")
RENEW_SECONDS = 10.0
STORY_SECONDS = 1500.0


class LargeCluster(ControlPlane):
    """Its kubelets poll only the namespaces that are changing. Listing all Pods is too slow."""

    async def run_pods(self, namespace: str, url: str, done: Callable[[Object], object]) -> None:
        """Act as the scheduler and the kubelets until `url` is `done` and no Pod is terminating."""
        while True:
            await asyncio.sleep(1)
            finished = done(await self._call("GET", url))
            pods = await self.items(path("pods", namespace), resourceVersion="0")
            if finished and not any("deletionTimestamp" in pod["metadata"] for pod in pods):
                return
            for pod in pods:
                await self._advance(pod)

    async def _advance(self, pod: Object) -> None:
        metadata = pod["metadata"]
        if "nodeName" not in pod["spec"]:
            url = path("pods", metadata["namespace"], metadata["name"])
            target = {"name": NODES[zlib.crc32(metadata["name"].encode()) % len(NODES)]}
            binding = {"metadata": {"name": metadata["name"]}, "target": target}
            await self.api.decide("POST", f"{url}/binding", binding)
        await super()._advance(pod)  # The API server rejects its binding, which comes second.

    async def install(self, namespace: str, app: str, replicas: int) -> None:
        await self.add_namespace(namespace)
        settings = f"environment: {namespace}\nlog_level: info\ndatabase: postgres.data.svc:5432\n"
        ports = [{"name": "http", "port": 80, "targetPort": 8080}]
        bodies: dict[str, Object] = {
            "configmaps": {"data": {"settings.yaml": settings}},
            "secrets": {"data": {"password": b64(digest(namespace)[:24].encode())}},
            "services": {"spec": {"selector": {"app": app}, "ports": ports}},
            "apps/v1/deployments": objects.deployment(app, replicas),
        }
        for resource, body in bodies.items():
            await self.create("helm", path(resource, namespace), {"metadata": {"name": app}} | body)
        await self.run_pods(namespace, path("apps/v1/deployments", namespace, app), rolled_out)

    async def release(self, namespace: str, app: str) -> None:
        """Run a migration Job, and then roll out the next version."""
        job = {"template": objects.pod_template("migrate", 1, restart="Never")}
        jobs = path("batch/v1/jobs", namespace)
        await self.create("helm", jobs, {"metadata": {"name": "migrate"}, "spec": job})
        await self.run_pods(namespace, f"{jobs}/migrate", _completed)
        url = path("apps/v1/deployments", namespace, app)
        await self.patch("helm", url, {"spec": {"template": objects.pod_template(app, 1)}})
        await self.run_pods(namespace, url, rolled_out)

    async def _renew(self) -> None:
        while True:
            for node in NODES:
                renewal = {"spec": {"renewTime": timestamp(micro=True)}}
                await self.patch("kubelet", f"{NODE_LEASES}/{node}", renewal)
            await asyncio.sleep(RENEW_SECONDS)

    async def grow(self) -> None:
        """Install all tenants, and release a few. The last batch and the releases keep history."""
        for node in NODES:
            await self.create("kubelet", path("nodes"), objects.node(node))
            spec = {"holderIdentity": node, "leaseDurationSeconds": 40}
            await self.create("kubelet", NODE_LEASES, {"metadata": {"name": node}, "spec": spec})
        async with asyncio.timeout(STORY_SECONDS), asyncio.TaskGroup() as tasks:
            renewals = tasks.create_task(self._renew())
            for first in range(0, len(TENANTS), BATCH):
                self._store.compact(self._store.revision(), physical=True)
                await asyncio.gather(*(self.install(*t) for t in TENANTS[first : first + BATCH]))
            await asyncio.gather(*(self.release(name, app) for name, app, _ in TENANTS[::26]))
            await asyncio.sleep(3 * RENEW_SECONDS)
            renewals.cancel()


def _completed(job: Object) -> bool:
    return "completionTime" in job["status"]


async def _play(directory: Path, store: Client) -> bytes:
    flags = ["--etcd-compaction-interval=0", "--enable-priority-and-fairness=false"]
    # On a busy machine, the defaults would cost the manager its lease and mark the nodes as down.
    patience = [
        "--leader-elect-lease-duration=120s",
        "--leader-elect-renew-deadline=100s",
        "--node-monitor-grace-period=10m",
    ]
    program = os.environ["KUBE_APISERVER"]
    async with (
        ApiServer(program, directory / "kubernetes", [store.url], *flags) as api,
        api.controller_manager(*patience),
    ):
        await LargeCluster(api, store).grow()
        return b"".join(store.snapshot())


def record(directory: Path) -> bytes:
    with running_etcd(directory) as etcd:
        return asyncio.run(_play(directory, etcd.connect(timeout_seconds=120)))
