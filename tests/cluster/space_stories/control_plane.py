"""A small Kubernetes cluster: real etcd, kube-apiserver and kube-controller-manager.

The scheduler and the kubelets are simulated. They bind pods, report their status and renew Leases.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from esker.bbolt.reader import BboltFile
from tests.cluster.client import Client
from tests.cluster.kubernetes import ApiServer
from tests.cluster.space_stories import objects
from tests.cluster.space_stories.objects import Object, timestamp
from tests.cluster.space_stories.story import Recorder, noise, running_etcd

NODES = ("node-1", "node-2", "node-3")
DEPLOYMENTS = (("shop", "web"), ("shop", "cart"), ("kube-system", "coredns"))
LEASES = (
    *(("kube-node-lease", node, "kubelet") for node in NODES),
    ("kube-system", "kube-scheduler", "kube-scheduler"),
)
"""Namespace, name and writer. The controller manager and the API server renew their own."""
RENEW_SECONDS = 5.0
STORY_SECONDS = 600.0
ENCRYPTED = b"k8s:enc:aescbc:v1:key1:"


def path(resource: str, namespace: str = "", name: str = "") -> str:
    """The URL path of a resource such as `pods` or `apps/v1/deployments`, or of one object."""
    group, _, plural = resource.rpartition("/")
    root = f"/apis/{group}" if group else "/api/v1"
    return "/".join(filter(None, (root, namespace and f"namespaces/{namespace}", plural, name)))


class ControlPlane:
    """Makes requests on behalf of a `writer`, the name that ends up in `managedFields`."""

    def __init__(self, api: ApiServer, store: Client) -> None:
        self.api = api
        self._store = store

    async def _call(self, method: str, url: str, body: object = None, **query: str) -> Object:
        response = await self.api.decide(method, url, body, **query)
        assert response.status < 300, response
        return response.body

    async def create(self, writer: str, url: str, body: Object) -> Object:
        return await self._call("POST", url, body, fieldManager=writer)

    async def patch(self, writer: str, url: str, body: Object) -> Object:
        return await self._call("PATCH", url, body, fieldManager=writer)

    async def delete(self, url: str) -> None:
        await self._call("DELETE", url)

    async def items(self, url: str, **query: str) -> list[Object]:
        listed = await self._call("GET", url, **query)
        kind = {"apiVersion": listed["apiVersion"], "kind": listed["kind"].removesuffix("List")}
        return [kind | item for item in listed["items"]]

    async def wait_for(self, url: str, condition: Callable[[Object], object]) -> Object:
        """Wait until `url` exists and satisfies the condition."""
        while True:
            status, body = await self.api.decide("GET", url)
            if status == 200 and condition(body):
                return body
            await asyncio.sleep(0.2)

    async def add_namespace(self, name: str) -> None:
        await self.create("kubectl-create", path("namespaces"), {"metadata": {"name": name}})
        await self.wait_for(path("serviceaccounts", name, "default"), bool)

    async def define(self, resource: str, kind: str) -> Object:
        """Install a custom resource, `group/version/plural`. Return its `apiVersion` and `kind`."""
        group, version, plural = resource.split("/")
        definition = objects.custom_resource_definition(group, version, kind, plural)
        definitions = path("apiextensions.k8s.io/v1/customresourcedefinitions")
        await self.create("helm", definitions, definition)
        await self.wait_for(f"{definitions}/{plural}.{group}", _established)
        return {"apiVersion": f"{group}/{version}", "kind": kind}

    async def deploy(self, namespace: str, app: str, replicas: int = 2) -> None:
        url = path("apps/v1/deployments", namespace)
        await self.create("helm", url, objects.deployment(app, replicas))
        await self.wait_for(f"{url}/{app}", rolled_out)

    async def roll_out(self, namespace: str, app: str, version: int) -> None:
        url = path("apps/v1/deployments", namespace, app)
        await self.patch("helm", url, {"spec": {"template": objects.pod_template(app, version)}})
        await self.wait_for(url, rolled_out)

    async def renew_leases(self) -> None:
        for namespace, name, writer in LEASES:
            url = path("coordination.k8s.io/v1/leases", namespace, name)
            await self.patch(writer, url, {"spec": {"renewTime": timestamp(micro=True)}})

    async def age(self) -> None:
        """Do what the next hours would: Events expire, and the API server compacts."""
        for namespace in await self.items(path("namespaces")):
            await self.delete(path("events", namespace["metadata"]["name"]))
        self._store.compact(self._store.revision(), physical=True)
        self._store.defragment()  # Over hours, new objects would have reused the free pages.

    async def play(self, plant: Plant) -> None:
        """Start the nodes and a few applications, and keep them running during `plant`."""
        for node in NODES:
            await self.create("kubelet", path("nodes"), objects.node(node))
        for namespace, name, writer in LEASES:
            spec = {"holderIdentity": name, "leaseDurationSeconds": 40}
            url = path("coordination.k8s.io/v1/leases", namespace)
            await self.create(writer, url, {"metadata": {"name": name}, "spec": spec})
        async with asyncio.timeout(STORY_SECONDS), asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(loop) for loop in (self._renew(), self._run_pods())]
            await self.add_namespace("shop")
            await asyncio.gather(*(self.deploy(*each) for each in DEPLOYMENTS))
            await plant(self)
            for task in background:
                task.cancel()

    async def _renew(self) -> None:
        while True:
            await self.renew_leases()
            await asyncio.sleep(RENEW_SECONDS)

    async def _run_pods(self) -> None:
        unfinished = "status.phase!=Succeeded,status.phase!=Failed"
        while True:
            for pod in await self.items(path("pods"), fieldSelector=unfinished):
                await self._advance(pod)
            await asyncio.sleep(0.3)

    async def _advance(self, pod: Object) -> None:
        """Take a pod's next step. The pod may be gone by now, so the responses are ignored."""
        name, call = pod["metadata"]["name"], self.api.decide
        url = path("pods", pod["metadata"]["namespace"], name)
        if "deletionTimestamp" in pod["metadata"]:
            await call("DELETE", url, gracePeriodSeconds="0")
        elif pod["status"]["phase"] == "Pending":
            target = {"name": NODES[sum(name.encode()) % len(NODES)]}
            await call("POST", f"{url}/binding", {"metadata": {"name": name}, "target": target})
            phase = "Running" if pod["spec"]["restartPolicy"] == "Always" else "Succeeded"
            status = {"status": objects.pod_status(pod, phase)}
            await call("PATCH", f"{url}/status", status, fieldManager="kubelet")


Plant = Callable[[ControlPlane], Awaitable[None]]


def _established(definition: Object) -> bool:
    conditions = definition["status"].get("conditions") or ()
    return ("Established", "True") in {(each["type"], each["status"]) for each in conditions}


def rolled_out(deployment: Object) -> bool:
    status, wanted = deployment["status"], deployment["spec"]["replicas"]
    counts = {status.get(name, 0) for name in ("replicas", "updatedReplicas", "readyReplicas")}
    observed = status.get("observedGeneration") == deployment["metadata"]["generation"]
    return observed and counts == {wanted}


def _encryption_flag(directory: Path) -> str:
    keys = [{"name": "key1", "secret": base64.b64encode(os.urandom(32)).decode()}]
    configuration = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": [{"aescbc": {"keys": keys}}]}],
    }
    file = directory / "encryption.json"
    file.write_text(json.dumps(configuration))
    return f"--encryption-provider-config={file}"


def _compressible(snapshot: bytes) -> bytes:
    """Replace each ciphertext with `noise` of the same length. Its key is gone anyway."""
    database = snapshot[: -hashlib.sha256().digest_size]
    rows = [row for leaf in BboltFile(database).leaves(b"key") for _, row in leaf.rows]
    for number, row in enumerate(rows):
        if ciphertext := row.partition(ENCRYPTED)[2]:
            database = database.replace(ciphertext, noise(number, len(ciphertext)))
    return database + hashlib.sha256(database).digest()


def on_kubernetes(plant: Plant, *, encrypted: bool = False) -> Recorder:
    """Record what `plant` does to a new cluster. The result is a snapshot."""

    async def play(directory: Path, store: Client) -> bytes:
        flags = ["--etcd-compaction-interval=0", "--enable-priority-and-fairness=false"]
        flags += [_encryption_flag(directory)] if encrypted else []
        program = os.environ["KUBE_APISERVER"]
        # A CronJob starts at most one Job a minute, so stories create its Jobs themselves.
        async with (
            ApiServer(program, directory / "kubernetes", [store.url], *flags) as api,
            api.controller_manager("--controllers=*,-cronjob"),
        ):
            await ControlPlane(api, store).play(plant)
            return b"".join(store.snapshot())

    def record(directory: Path) -> bytes:
        with running_etcd(directory) as etcd:
            snapshot = asyncio.run(play(directory, etcd.client))
        return _compressible(snapshot) if encrypted else snapshot

    return record
