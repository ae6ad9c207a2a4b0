"""A client floods a real kube-apiserver (`KUBE_APISERVER`) with Events while others keep writing.

With `-s`, each test prints its figures.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok
from tests.cluster.etcd_programs import needs_etcd, running_etcd
from tests.cluster.kubernetes import PROGRAM, ApiServer, Response

pytestmark = [
    pytest.mark.compat,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PROGRAM, reason="KUBE_APISERVER does not name an API server"),
]

DATABASE_BYTES = 16_000_000
EVENTS = "/api/v1/namespaces/default/events"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
FLOODER = "noisy-operator"
FLOOD_CLIENTS = 8
ROUNDS = 50
"""The flood continues for this many rounds of the other writers after its first rejection."""

LABELS = {"app": "web"}
DEPLOYMENT = {
    "metadata": {"name": "web"},
    "spec": {
        "selector": {"matchLabels": LABELS},
        "template": {
            "metadata": {"labels": LABELS},
            "spec": {"containers": [{"name": "web", "image": "web:1"}]},
        },
    },
}


class Flood:
    """`events` and `others` count the outcomes: "ok", or the error message.

    `others` are the updates of a Deployment and a Lease since the first Event was rejected, and
    `earlier` those before.
    """

    def __init__(self, server: ApiServer) -> None:
        self.events = Counter[str]()
        self.earlier = Counter[str]()
        self.others = Counter[str]()
        self._server = server
        self._numbers = itertools.count()

    async def run(self) -> None:
        for path, body in ((DEPLOYMENTS, DEPLOYMENT), (LEASES, {"metadata": {"name": "web"}})):
            assert outcome(await self._server.call("POST", path, body)) == "ok"
        async with asyncio.TaskGroup() as tasks:
            for _ in range(FLOOD_CLIENTS):
                tasks.create_task(self._flood())
            while not self._done:
                outcomes = self.others if self.events.keys() - {"ok"} else self.earlier
                outcomes.update(await self.update_others())
                await asyncio.sleep(0.05)
        print(f"\nEvents: {self.events}\nothers before: {self.earlier}\nafter: {self.others}")

    async def during(self, *arguments: str, at: str) -> str:
        """Keep flooding while an eskerctl command runs, and return its output."""
        running = asyncio.create_task(asyncio.to_thread(ok, *arguments, at=at))
        while not running.done():
            self.events[await self.create_event()] += 1
        return running.result()

    @property
    def _done(self) -> bool:
        return self.others.total() >= 2 * ROUNDS

    async def _flood(self) -> None:
        while not self._done:
            self.events[await self.create_event()] += 1

    async def create_event(self) -> str:
        event = {
            "metadata": {"name": f"web.{next(self._numbers):08x}"},
            "involvedObject": {"kind": "Deployment", "namespace": "default", "name": "web"},
            "type": "Warning",
            "reason": "ReconcileFailed",
            "message": "goroutine 1 [running]: main.reconcile()\n" * 100,
            "source": {"component": FLOODER},
        }
        return outcome(await self._server.call("POST", EVENTS, event, fieldManager=FLOODER))

    async def delete_events(self) -> str:
        """Delete in pages: all at once can exceed the API server's timeout on a busy machine."""
        while True:
            response = await self._server.call("DELETE", EVENTS, limit="300")
            if outcome(response) != "ok" or not response.body["items"]:
                return outcome(response)

    async def update_others(self) -> list[str]:
        number = next(self._numbers)
        changes = {DEPLOYMENTS: {"replicas": number}, LEASES: {"leaseTransitions": number}}
        return [
            outcome(await self._server.call("PATCH", f"{path}/web", {"spec": spec}))
            for path, spec in changes.items()
        ]


def outcome(response: Response) -> str:
    return "ok" if response.status < 300 else f"{response.status} {response.body['message']}"


FULL = "500 etcdserver: mvcc: database space exceeded"


async def test_a_quota_confines_the_flood(new_cluster: NewCluster, tmp_path: Path) -> None:
    cluster = new_cluster(3, quota_backend_bytes=DATABASE_BYTES).start()
    at = all_of(cluster)
    ok("quota", "set", "/registry/events/", "4MB", at=at)
    async with ApiServer(PROGRAM, tmp_path / "api", at.split(",")) as server:
        flood = Flood(server)
        await flood.run()
        top = json.loads(await flood.during("top", "-w", "json", at=at))
        print(top["prefixes"][0], top["writers"][0])
        assert top["prefixes"][0]["name"].startswith("/registry/events/")
        assert top["writers"][0]["name"] == FLOODER
        assert flood.events.keys() == {"ok", FULL}
        assert (flood.earlier + flood.others).keys() == {"ok"}
        assert cluster[0].client.alarms() == []

        report = " ".join(ok("space", at=at).split())
        print(ok("quota", at=at), report)
        assert f"from {FLOODER} pile up" in report

        assert await flood.create_event() == FULL
        assert await flood.delete_events() == "ok"
        assert await flood.create_event() == "ok"


async def test_without_a_quota_everyone_is_rejected(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    at = all_of(new_cluster(3, quota_backend_bytes=DATABASE_BYTES).start())
    async with ApiServer(PROGRAM, tmp_path / "api", at.split(",")) as server:
        flood = Flood(server)
        await flood.run()
        assert flood.others[FULL] > 0
        report = " ".join(ok("space", at=at).split())
        print(report)
        assert "eskerctl quota set /registry/events/default/ " in report
        assert await flood.delete_events() == "ok"
        async with asyncio.timeout(60):
            while await flood.update_others() != ["ok", "ok"]:  # noqa: ASYNC110
                await asyncio.sleep(0.1)


@needs_etcd
async def test_on_etcd_everyone_is_rejected(tmp_path: Path) -> None:
    with running_etcd(tmp_path, quota_backend_bytes=DATABASE_BYTES) as etcd:
        async with ApiServer(PROGRAM, tmp_path / "api", [etcd.client_url]) as server:
            flood = Flood(server)
            await flood.run()
            assert flood.others[FULL] > 0
            assert await flood.delete_events() in ("ok", FULL)  # etcd may reject even that.
            assert await flood.update_others() == [FULL, FULL]
