"""Following the advice of `eskerctl space` literally fixes the problem, and harms no client.

Each test provokes a problem with the real program, and takes its commands from the report.
"""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok
from tests.cluster.etcd_programs import ANY_ETCD, needs_etcd, started
from tests.cluster.harness import Cluster
from tests.cluster.programs import patroni
from tests.cluster.programs.event_flood import FLOODER, FULL, Flood
from tests.cluster.programs.kubernetes import PROGRAM, ApiServer
from tests.cluster.programs.patroni import INITDB, PATRONI, Node, leadership
from tests.cluster.programs.vault import VAULT, running_vault
from tests.waiting import wait_until

pytestmark = [pytest.mark.compat, pytest.mark.timeout(600)]

nodes = patroni.nodes


@pytest.fixture
def cluster(new_cluster: NewCluster) -> Cluster:
    """Three etcd members for `nodes`. By default, etcd never compacts."""
    return started(new_cluster(), ANY_ETCD)


def diagnose(at: str) -> tuple[dict[str, str], list[dict[str, Any]]]:
    """Return the verdict, and the findings that need attention."""
    report = json.loads(ok("space", "-w", "json", at=at))
    culprits = [each for each in report["findings"] if not each["normal"]]
    print(report["verdict"], culprits)
    return report["verdict"], culprits


def in_backticks(text: str) -> list[str]:
    return re.findall(r"`([^`]+)`", text)


@needs_etcd
@pytest.mark.skipif(not PATRONI, reason="Patroni is not installed")
@pytest.mark.skipif(not INITDB, reason="PostgreSQL is not installed")
def test_compaction_under_patroni(cluster: Cluster, nodes: list[Node]) -> None:
    at = all_of(cluster)
    primary, replica = nodes
    primary.start()
    primary.wait("primary")
    primary.sql("create table numbers (number int)")
    replica.start()
    replica.wait("replica")
    leader = leadership(cluster)

    def write_until(revision: int) -> None:
        """Patroni writes to etcd only while the WAL position moves."""

        def reached() -> bool:
            primary.sql("insert into numbers select 1 from pg_sleep(0.3)")
            return cluster[0].client.revision() >= revision

        wait_until(f"etcd is at revision {revision}", reached, 240)
        replica.wait_rows(int(primary.sql("select count(*) from numbers")))
        assert leadership(cluster) == leader

    write_until(120)
    verdict, culprits = diagnose(at)
    assert (verdict["fix"], culprits) == ("compaction", [])
    (flag,) = in_backticks(verdict["text"])
    assert flag == "--auto-compaction-retention=1h"

    name, value = flag.removeprefix("--").split("=")
    for member in cluster:
        member.stop()
        member.flags[name] = value
        member.start()
        cluster.wait_healthy()
    write_until(cluster[0].client.revision() + 10)

    # etcd's first automatic compaction is an hour away.
    assert diagnose(at)[0]["fix"] == "compaction"
    ok("space", "recover", "--yes", at=at)
    write_until(cluster[0].client.revision() + 10)
    verdict, culprits = diagnose(at)
    assert (verdict["fix"], culprits) == ("none", [])


@pytest.mark.skipif(not VAULT, reason="Vault is not installed")
def test_vault_client_that_logs_in_for_every_request(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster = new_cluster(1).start()
    at = all_of(cluster)

    def token_keys() -> set[bytes]:
        keys = (row.key for row in cluster[0].connect().everything())
        return {
            key for key in keys if key.startswith((b"/vault/sys/token/", b"/vault/sys/expire/"))
        }

    with running_vault(tmp_path, [at]) as vault:
        vault.mount_kv("secret")
        vault.call("POST", "secret/data/shop", {"data": {"password": "hunter2"}})
        credentials = vault.add_approle("shop", 'path "secret/*" { capabilities = ["read"] }')
        for _ in range(550):
            token = vault.login(credentials)
            vault.call("GET", "secret/data/shop", token=token)

        verdict, (finding,) = diagnose(at)
        assert verdict["fix"] == "client"
        assert finding["text"] == "Vault stores 550 tokens from auth/approle/login."
        for command in (["space"], ["space", "-w", "json"], ["space", "recover", "--dry-run"]):
            assert "quota set" not in " ".join(ok(*command, at=at).split())

        assert "reuse its token" in finding["remedy"]
        before = token_keys()
        for _ in range(100):
            vault.call("GET", "secret/data/shop", token=token)
        assert token_keys() == before

        assert re.search("TTL.*role", finding["remedy"])
        vault.call("POST", "auth/approle/role/shop", {"token_ttl": "10s"})
        for _ in range(20):
            vault.login(credentials)
        assert token_keys() > before
        wait_until("the new tokens have expired", lambda: token_keys() == before, 60)
        # The earlier tokens keep the TTL that they were issued with: 32 days.
        assert diagnose(at)[1][0]["text"] == finding["text"]

        for each in (vault.root_token, token, vault.login(credentials)):
            vault.call("GET", "secret/data/shop", token=each)


@pytest.mark.skipif(not PROGRAM, reason="KUBE_APISERVER does not name an API server")
async def test_quota_on_an_event_flood(new_cluster: NewCluster, tmp_path: Path) -> None:
    cluster = new_cluster(1).start()
    at = all_of(cluster)
    async with ApiServer(PROGRAM, tmp_path / "api", [at]) as server:
        flood = Flood(server)
        for _ in range(600):
            assert await flood.create_event() == "ok"

        verdict, (finding,) = diagnose(at)
        assert verdict["fix"] == "client"
        assert f"from {FLOODER} pile up" in finding["text"]
        (command,) = in_backticks(finding["remedy"])
        assert command.startswith("eskerctl quota set /registry/events/default/ ")
        ok(*shlex.split(command)[1:], at=at)

        await flood.run()
        assert await flood.create_event() == FULL
        assert (flood.earlier + flood.others).keys() == {"ok"}
        assert cluster[0].connect().alarms() == []
        _, (finding,) = diagnose(at)
        assert "A quota limits them" in finding["remedy"]
