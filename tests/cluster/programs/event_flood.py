"""Floods a kube-apiserver with Events while other clients keep writing."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter

from tests.cluster.eskerctl import ok
from tests.cluster.programs.kubernetes import ApiServer, Response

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
