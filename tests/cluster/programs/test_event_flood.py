"""A client floods a real kube-apiserver (`KUBE_APISERVER`) with Events while others keep writing.

With `-s`, each test prints its figures.
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok
from tests.cluster.etcd_programs import needs_etcd, running_etcd
from tests.cluster.programs.event_flood import (
    FLOODER,
    FULL,
    Flood,
)
from tests.cluster.programs.kubernetes import PROGRAM, ApiServer

pytestmark = [
    pytest.mark.compat,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PROGRAM, reason="KUBE_APISERVER does not name an API server"),
]

DATABASE_BYTES = 16_000_000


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
