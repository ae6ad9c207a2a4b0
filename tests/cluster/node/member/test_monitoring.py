"""The metrics that etcd's alerts and dashboards need, and the rule tests in alert_cases.yml."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from esker.backup.status import Status
from esker.ctl.inventory import metrics
from esker.ctl.inventory.rows import QueueRow
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import ROOT, Cluster
from tests.cluster.json_client import ApiError, b64
from tests.cluster.node.member.prometheus import RULES, program
from tests.waiting import wait_until

ALERTS = {
    rule["alert"]: rule
    for group in yaml.safe_load(RULES.read_text())["groups"]
    for rule in group["rules"]
}
CASES = yaml.safe_load(Path(__file__).with_name("alert_cases.yml").read_text())
TARGET_LABELS = {"namespace", "job", "instance"}
"""Prometheus adds these, as it does the metric `up`."""
FREE_LABELS = {"prefix", "peer", "Remote"}
"""Their values differ from cluster to cluster."""

ETCD = """
etcd_network_peer_sent_failures_total{To}
etcd_server_has_leader
etcd_server_leader_changes_seen_total
grpc_server_handled_total{grpc_type, grpc_code, grpc_service, grpc_method}
grpc_server_handling_seconds_bucket{grpc_type, grpc_method, le}
etcd_network_peer_round_trip_time_seconds_bucket{To, le}
etcd_server_proposals_failed_total
etcd_disk_wal_fsync_duration_seconds_bucket{le}
etcd_disk_backend_commit_duration_seconds_bucket{le}
etcd_mvcc_db_total_size_in_bytes
etcd_mvcc_db_total_size_in_use_in_bytes
etcd_server_quota_backend_bytes
grpc_server_started_total{grpc_type, grpc_service}
process_resident_memory_bytes
etcd_network_client_grpc_received_bytes_total
etcd_network_client_grpc_sent_bytes_total
etcd_network_peer_received_bytes_total
etcd_network_peer_sent_bytes_total
etcd_server_proposals_pending
etcd_server_proposals_committed_total
etcd_server_proposals_applied_total
etcd_server_client_requests_total{type, client_api_version}
"""
"""The metrics and the labels that the alerts and dashboards of etcd 3.6 use."""


class Selector(NamedTuple):
    """A metric, and the values that its labels must have ("" for any value)."""

    name: str
    labels: Mapping[str, str]

    def matches(self, sample: Any) -> bool:
        return sample.name == self.name and all(
            label in sample.labels and value in ("", sample.labels[label])
            for label, value in self.labels.items()
        )


def selectors(lines: str) -> Iterator[Selector]:
    """Parse the series at the start of each line, without what Prometheus adds."""
    for name, inner in re.findall(r"^(\w+)(?:\{(.*?)\})?", lines, re.MULTILINE):
        labels = {
            label: "" if label in FREE_LABELS else value
            for label, value in re.findall(r'(\w+)(?:="(.*?)")?', inner)
            if label not in TARGET_LABELS
        }
        if name != "up":
            yield Selector(name, labels)


def missing(lines: str, shown: list[Any]) -> list[Selector]:
    wanted = list(selectors(lines))
    assert wanted
    return [each for each in wanted if not any(each.matches(sample) for sample in shown)]


def samples(cluster: Cluster) -> list[Any]:
    text = "".join(
        member.client.send("GET", "/metrics")[1].decode() for member in cluster.running()
    )
    return [sample for each in text_string_to_metric_families(text) for sample in each.samples]


def test_etcds_alerts_and_dashboards_find_their_metrics(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, metrics="extensive").start()
    stopped = cluster.followers()[0]
    client = cluster.wait_leader().client
    client.put(b"a", b"1")
    client.txn()
    stopped.kill()

    def failures() -> bool:
        client.put(b"a", b"2")
        return any("sent_failures" in each.name and each.value for each in samples(cluster))

    wait_until("messages to the stopped member are counted as failed", failures)
    assert missing(ETCD, samples(cluster)) == []


def test_durations_have_etcds_labels(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    client = cluster[0].client
    client.put(b"a", b"1")
    client.txn()
    client.call("auth/role/add", {"name": "reader"})
    client.get(b"a")
    with pytest.raises(ApiError):
        client.call("kv/range", {"key": "YQ==", "revision": 100})
    with pytest.raises(ApiError):
        client.compact(100)
    shown = samples(cluster)

    def series(name: str, *labels: str) -> set[tuple[str, ...]]:
        counts = [each for each in shown if each.name == f"etcd_{name}_duration_seconds_count"]
        return {tuple(each.labels[label] for label in labels) for each in counts if each.value}

    writes = {("Put", "true"), ("AuthRoleAdd", "true"), ("Compaction", "false")}
    reads = {("Range", "true"), ("Range", "false"), ("ReadonlyTxn", "true")}
    assert series("server_request", "type", "success") == writes | reads
    assert series("server_apply", "op", "success") >= writes
    assert series("server_range", "success") == {("true",), ("false",)}
    assert series("disk_wal_write") == {()}


@pytest.mark.parametrize(
    ("alert", "name"), [(each, name) for each in CASES for name in CASES[each]]
)
def test_rule(tmp_path: Path, alert: str, name: str) -> None:
    case = CASES[alert][name]
    lines = (line.split(" ", 1) for line in case["series"].splitlines())
    solution = ALERTS[alert]["annotations"]["solution"]
    expected = [
        {"exp_labels": labels, "exp_annotations": {"summary": summary, "solution": solution}}
        for summary, labels in case.get("fires", {}).items()
    ]
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": values} for series, values in lines],
        "alert_rule_test": [
            {"eval_time": case.get("at", "15m"), "alertname": alert, "exp_alerts": expected}
        ],
    }
    file = tmp_path / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))
    command = [program("promtool"), "test", "rules", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_fires_in_one_case_and_is_silent_in_another() -> None:
    outcomes = {alert: {"fires" in case for case in CASES[alert].values()} for alert in CASES}
    assert outcomes == {alert: {True, False} for alert in ALERTS}


def test_the_cases_use_only_series_that_exist(new_cluster: NewCluster, tmp_path: Path) -> None:
    certificate, key = Authority(tmp_path).issue("member")
    cluster = new_cluster(
        1, cert_file=certificate, key_file=key, audit_log=tmp_path / "log"
    ).start()
    client = cluster[0].client
    quota = {"action": "SET", "prefix": b64(b"/"), "max_bytes": 1, "max_keys": 1}
    client.call("maintenance/quota/prefix", quota)
    with pytest.raises(ApiError):
        client.put(b"/large", b"")
    put = [{"request_put": {"key": b64(b"/large")}}]
    with pytest.raises(ApiError):
        client.txn(success=put)
    alarm = {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": cluster[0].id}
    client.call("maintenance/alarm", alarm)
    with pytest.raises(ApiError, match="corrupt cluster"):
        client.txn(success=put)
    families = [*Status().collect(), *metrics.families([QueueRow("mail", 0, 0, 0, 0, 0)])]
    of_tools = [sample for family in families for sample in family.samples]
    lines = "\n".join(case["series"] for cases in CASES.values() for case in cases.values())
    assert missing(lines, samples(cluster) + of_tools) == []


def test_every_alert_is_documented() -> None:
    page = (ROOT / "docs/monitoring.md").read_text()
    assert re.findall(r"^\| `(Esker\w+)`", page, re.MULTILINE) == list(ALERTS)


def test_the_chart_links_to_the_rules() -> None:
    assert (ROOT / "cluster-configs/helm/rules.yml").resolve() == RULES


def test_the_metrics_of_a_backup_are_documented_and_exist() -> None:
    exported = {sample.name for family in Status().collect() for sample in family.samples}
    pattern = re.compile(r"esker_backup_\w+")
    assert set(pattern.findall((ROOT / "docs/backups.md").read_text())) == exported
