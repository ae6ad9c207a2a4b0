"""`eskerctl undo` restores a deleted namespace, with the commands in docs/undo.md."""

from __future__ import annotations

import asyncio
import shlex
from pathlib import Path

from tests.cluster.eskerctl import all_of, ok
from tests.cluster.harness import Cluster
from tests.cluster.programs.kubernetes import PROGRAM, ApiServer, with_api_server
from tests.docs.pages import ROOT, steps

pytestmark = with_api_server

NAMESPACE = "/api/v1/namespaces/shop"
CONFIG_MAPS = f"{NAMESPACE}/configmaps"


async def config_maps(server: ApiServer, **query: str) -> dict[str, object]:
    items = (await server.call("GET", CONFIG_MAPS, **query)).body["items"]
    return {item["metadata"]["name"]: (item["metadata"]["uid"], item["data"]) for item in items}


async def wait_until_gone(server: ApiServer) -> None:
    while (await server.call("GET", NAMESPACE)).status != 404:  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    assert await config_maps(server) == {}


async def follow_the_page(cluster: Cluster, revision: int, *, backwards: bool = False) -> None:
    (block,) = steps(ROOT / "docs/undo.md", "tests/cluster/undo/test_kubernetes_undo.py")
    lines = block.text.replace("10m", str(revision)).splitlines()
    for line in reversed(lines) if backwards else lines:
        await asyncio.to_thread(ok, *shlex.split(line)[1:], at=all_of(cluster), stdin="y\n")


async def test_a_deleted_namespace_is_restored(cluster: Cluster, tmp_path: Path) -> None:
    async with (
        ApiServer(PROGRAM, tmp_path / "api", [member.client_url for member in cluster]) as server,
        server.controller_manager("--controllers=namespace,garbagecollector"),
        asyncio.timeout(300),
    ):
        await server.call("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        for number in range(20):
            body = {"metadata": {"name": f"map-{number}"}, "data": {"number": str(number)}}
            assert (await server.call("POST", CONFIG_MAPS, body)).status == 201
        original, revision = await config_maps(server), cluster[0].client.revision()

        terminating = (await server.call("DELETE", NAMESPACE)).body["metadata"]["resourceVersion"]
        await wait_until_gone(server)
        # A point after the delete brings back a namespace that Kubernetes deletes again. Its
        # objects go first here, or the controller could be finished before they are back.
        await follow_the_page(cluster, int(terminating), backwards=True)
        await wait_until_gone(server)
        events = server.watch(CONFIG_MAPS, (await server.pages(CONFIG_MAPS, 100))[0])

        await follow_the_page(cluster, revision)
        added = [await anext(events) for _ in original]
        assert {event[:2] for event in added} == {("ADDED", name) for name in original}
        assert await config_maps(server) == original
        assert await config_maps(server, resourceVersion="0") == original  # From the watch cache.
        assert (await server.call("GET", NAMESPACE)).body["status"]["phase"] == "Active"
        assert (await server.call("POST", CONFIG_MAPS, {"metadata": {"name": "new"}})).status == 201
        patch = {"data": {"number": "changed"}}
        assert (await server.call("PATCH", f"{CONFIG_MAPS}/map-0", patch)).status == 200
        assert [(await anext(events))[:2] for _ in range(2)] == [
            ("ADDED", "new"),
            ("MODIFIED", "map-0"),
        ]
