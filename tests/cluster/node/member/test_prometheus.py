"""The dashboard and the alerts in a real Prometheus that scrapes real members and a real backup.

The rules are unchanged, so most alerts only become pending. alert_cases.yml shows that they fire.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from string import Template

import pytest

from tests.cluster.backups import BackupProcess, new_backup
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.full_database import ALL_HISTORY, QUOTA_BYTES, fill
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import ApiError, Client, b64
from tests.cluster.node.member.prometheus import RULES, Prometheus, Targets, scraping
from tests.cluster.operating import add, change_member, newcomer
from tests.cluster.storage_faults import all_vote
from tests.waiting import wait_until

DASHBOARD = json.loads(RULES.with_name("dashboard.json").read_text())

pytestmark = pytest.mark.timeout(300)


def targets(members: Iterable[Member], *backups: BackupProcess) -> Targets:
    return {
        "esker": [member.endpoint for member in members],
        "esker-backup": [backup.address for backup in backups],
    }


def wait_silent(prometheus: Prometheus) -> None:
    """Wait until there is no alert, except for a disk that really was slow on a busy machine."""
    fsyncs = "etcd_disk_wal_fsync_duration_seconds"
    slow = f'{fsyncs}_count > ignoring (le) {fsyncs}_bucket{{le="0.064"}}'
    wait_until(
        "there is no alert",
        lambda: prometheus.alerts() <= ({"EskerSlowDisk"} if prometheus.query(slow) else set()),
    )


def wait_rejections(prometheus: Prometheus, client: Client, key: bytes, alert: str) -> None:
    """Keep writing, as a real client would: a rate needs two samples, and a counter of errors has
    none before the first error.
    """

    def raised() -> bool:
        with pytest.raises(ApiError, match=r"space exceeded|corrupt cluster"):
            client.put(key, bytes(100_000))
        return alert in prometheus.alerts()

    wait_until(alert, raised)


def test_a_healthy_cluster_fills_the_dashboard_and_raises_no_alert(
    cluster: Cluster, tmp_path: Path
) -> None:
    client = cluster[0].client
    with (
        new_backup(tmp_path, cluster) as backup,
        scraping(tmp_path, targets(cluster, backup), namespaces=("", "prod")) as prometheus,
    ):
        variables = {}
        for variable in DASHBOARD["templating"]["list"]:
            if variable["type"] == "query":
                query = Template(variable["query"]["query"]).substitute(variables)
                ((series, label),) = re.findall(r"^label_values\((.+), (\w+)\)$", query)
                values = prometheus.get(f"label/{label}/values", {"match[]": series})
                (variables[variable["name"]],) = values
        assert variables == {"job": "esker", "namespace": "prod"}

        # Outside Kubernetes, there are no namespaces, and Grafana substitutes an empty string.
        empty = {
            Template(target["expr"]).substitute(variables, namespace=name, __rate_interval="1m")
            for panel in DASHBOARD["panels"]
            for target in panel["targets"]
            for name in ("", "prod")
        }

        def filled() -> bool:
            client.put(b"key", b"value")
            with suppress(ApiError):
                client.get(b"key", revision=10**9)
            for query in list(empty):
                if not all(map(math.isnan, prometheus.query(query))):
                    empty.remove(query)
            return not empty

        try:
            # Members measure the round-trip time every 30 s.
            wait_until("every query returns data", filled, 90)
        finally:
            print("without data:", *empty, sep="\n")
        wait_silent(prometheus)


def test_a_learner_and_a_smaller_cluster_raise_no_alert(cluster: Cluster, tmp_path: Path) -> None:
    leader, followers = cluster.wait_leader(), cluster.followers()
    with scraping(tmp_path, targets(cluster)) as prometheus:
        learner = newcomer(cluster, "n4", tmp_path)
        wait_until("the learner is added", lambda: bool(add(leader, learner, learner=True)))
        prometheus.wait_alerts("EskerMemberMissing")
        cluster.members.append(learner)
        learner.start()
        prometheus.retarget(targets(cluster))
        prometheus.wait_scraped(4)
        wait_silent(prometheus)

        for member in (learner, *followers):
            change_member(leader, "cluster/member/remove", member.id)
        prometheus.retarget(targets([leader]))
        prometheus.wait_scraped(1)
        wait_until("the old targets are gone", lambda: prometheus.query("up") == [1])
        wait_silent(prometheus)


def test_an_outage(cluster: Cluster, tmp_path: Path) -> None:
    """The members fail one by one and come back empty. Then the backup stops."""
    first, second, third = cluster
    with (
        new_backup(tmp_path, cluster) as backup,
        scraping(tmp_path, targets(cluster, backup)) as prometheus,
    ):
        backup.wait_for(first.client.put(b"key", b"value"))
        first.kill()
        prometheus.wait_alerts("EskerMemberDown", without=["EskerNoLeader", "EskerMemberMissing"])
        second.kill()
        prometheus.wait_alerts("EskerNoLeader", without=["EskerClusterDown"])

        prometheus.retarget(targets([third], backup))  # As if their pods were deleted.
        prometheus.wait_alerts("EskerMemberMissing", without=["EskerMemberDown"])
        third.kill()
        prometheus.retarget(targets([], backup))
        prometheus.wait_alerts("EskerClusterDown", without=["EskerMemberDown", "EskerNoLeader"])
        prometheus.wait_alerts("EskerBackupBehind", without=["EskerBackupAbsent"], seconds=120)

        for member in cluster:
            member.wipe()
        prometheus.retarget(targets(cluster.start(), backup))
        prometheus.wait_alerts(
            "EskerClusterWentBackwards", without=["EskerClusterDown"], seconds=60
        )
        backup.kill()
        prometheus.wait_alerts("EskerBackupAbsent", without=["EskerMemberDown"])


def test_a_full_database_and_a_full_prefix(new_cluster: NewCluster, tmp_path: Path) -> None:
    cluster = new_cluster(1, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY).start()
    client = cluster[0].client
    quota = {"action": "SET", "prefix": b64(b"/events/"), "max_bytes": 100}
    client.call("maintenance/quota/prefix", quota)
    with scraping(tmp_path, targets(cluster)) as prometheus:
        fill(client)
        wait_rejections(prometheus, client, b"/other", "EskerWritesRefused")
        prometheus.wait_alerts("EskerQuotaNearlyUsed", "EskerQuotaUsedSoon")

        client.compact(client.revision(), physical=True)
        client.disarm()
        wait_until("there is room", lambda: bool(client.put(b"/events/1", bytes(90))))
        wait_rejections(prometheus, client, b"/events/2", "EskerPrefixWritesRejected")
        prometheus.wait_alerts(
            "EskerPrefixQuotaNearlyUsed", without=["EskerWritesRefused", "EskerQuotaNearlyUsed"]
        )


def test_a_corrupt_cluster(new_cluster: NewCluster, tmp_path: Path) -> None:
    member = new_cluster(1).start()[0]
    alarm = {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": member.id}
    member.client.call("maintenance/alarm", alarm)
    with scraping(tmp_path, targets([member])) as prometheus:
        wait_rejections(prometheus, member.client, b"/key", "EskerWritesRefused")


def test_a_neglected_cluster(new_cluster: NewCluster, tmp_path: Path) -> None:
    """Certificates run out, the leader keeps changing, and one disk is slow and then fails."""
    cluster, authority = new_cluster(), Authority(tmp_path)
    first, second, failing = cluster
    for member, days in ((first, 10), (second, 1)):
        certificate, key = authority.issue(member.name, days=days)
        member.flags |= {"cert-file": str(certificate), "key-file": str(key)}
    failing.start(failpoints="wal.before_sync=sleep(200)")
    with scraping(tmp_path, targets(cluster.start())) as prometheus:
        for member in (first, second) * 3:
            cluster.wait_leader().client.move_leader(member.id)
        prometheus.wait_alerts("EskerCertificateExpiresSoon", "EskerCertificateExpiring")
        prometheus.wait_alerts("EskerLeaderChanges", "EskerSlowDisk")

        failing.kill()
        failing.wipe()
        failing.start()
        wait_until("it is repaired", lambda: all_vote(cluster), 60)
        assert "EskerRepeatedRepairs" not in prometheus.alerts()
        failing.kill()
        failing.wipe()
        failing.start(failpoints="install.before_current=sleep(100000)")
        prometheus.wait_alerts(
            "EskerRepeatedRepairs", "EskerMemberWaiting", without=["EskerNoLeader"], seconds=60
        )
