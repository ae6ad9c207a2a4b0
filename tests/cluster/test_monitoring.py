"""Our alerts and dashboard, and etcd's, checked against the /metrics of real members."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from esker.backup.status import Status
from tests.cluster.client import ApiError
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import ROOT, Cluster, wait_until

MONITORING = ROOT / "cluster-configs" / "monitoring"
PROMTOOL = shutil.which("promtool")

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
    """A metric in an expression, and the values that its labels must have ("" for any value)."""

    name: str
    labels: Mapping[str, str]

    def matches(self, sample: Any) -> bool:
        return sample.name == self.name and all(
            label in sample.labels and value in ("", sample.labels[label])
            for label, value in self.labels.items()
        )


def selectors(expression: str) -> Iterator[Selector]:
    for name, inner in re.findall(r"\b((?:etcd|grpc|process)_\w+)(?:\{(.*?)\})?", expression):
        if name in ("grpc_code", "grpc_method"):
            continue  # These are labels after `sum by`.
        found = re.findall(r'(\w+)(?:(=|!=|=~)"(.*?)")?', inner)
        labels = {label: value if sign == "=" else "" for label, sign, value in found}
        labels.pop("job", None)  # Prometheus adds this label.
        if "grpc_code" in labels:
            labels["grpc_code"] = ""  # A code appears after the first call that ends with it.
        yield Selector(name, labels)


def expressions() -> list[str]:
    """All expressions of the alerts and of the dashboard."""
    rules = yaml.safe_load((MONITORING / "rules.yml").read_text())
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    return [
        *(rule["expr"] for group in rules["groups"] for rule in group["rules"]),
        *(target["expr"] for panel in panels for target in panel["targets"]),
    ]


def samples(cluster: Cluster) -> list[Any]:
    text = "".join(
        member.client.send("GET", "/metrics")[1].decode() for member in cluster.running()
    )
    return [sample for each in text_string_to_metric_families(text) for sample in each.samples]


def test_all_alerts_and_dashboards_find_their_metrics(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, metrics="extensive").start()
    stopped = cluster.followers()[0]
    client = cluster.wait_leader().client
    client.put(b"a", b"1")
    client.txn()
    stopped.kill()

    def failures() -> bool:
        client.put(b"a", b"2")
        return any("sent_failures" in sample.name for sample in samples(cluster))

    wait_until("messages to the stopped member are counted as failed", failures)
    shown = samples(cluster)
    wanted = [each for text in (ETCD, *expressions()) for each in selectors(text)]
    missing = [each for each in wanted if not any(each.matches(sample) for sample in shown)]
    assert len(wanted) > 50
    assert missing == []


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


def promtool(*arguments: str) -> None:
    if PROMTOOL is None:
        pytest.skip("promtool is not installed; it is in Debian's package prometheus")
    done = subprocess.run(
        [PROMTOOL, *arguments], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def check_rules(directory: Path, test: Mapping[str, Any]) -> None:
    file = directory / "test.yml"
    rule_files = [str(MONITORING / "rules.yml")]
    file.write_text(yaml.safe_dump({"rule_files": rule_files, "tests": [test]}))
    promtool("test", "rules", str(file))


def test_prometheus_accepts_all_expressions(tmp_path: Path) -> None:
    promtool("check", "rules", str(MONITORING / "rules.yml"))
    rules = [
        {"record": f"panel:{number}", "expr": expression.replace("$__rate_interval", "5m")}
        for number, expression in enumerate(expressions())
    ]
    file = tmp_path / "panels.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", str(file))


@pytest.mark.parametrize("reclaimable", [None, 0, 20])
def test_an_alert_is_raised_before_the_quota_is_used_up(
    tmp_path: Path, reclaimable: int | None
) -> None:
    labels = {"job": "esker", "instance": "n1"}
    selector = '{job="esker",instance="n1"}'
    series = {"etcd_mvcc_db_total_size_in_use_in_bytes": 90, "etcd_server_quota_backend_bytes": 100}
    if reclaimable is not None:
        series["esker_reclaimable_history_bytes"] = reclaimable
    raised = {
        "exp_labels": {**labels, "severity": "critical"},
        "exp_annotations": {
            "summary": "n1 has used 90% of its quota.",
            "solution": "See what fills the database with `eskerctl space`."
            " Free it with `eskerctl space recover`.",
        },
    }
    expected = [] if reclaimable else [raised]
    test = {
        "interval": "1m",
        "input_series": [
            {"series": name + selector, "values": f"{value}x20"} for name, value in series.items()
        ],
        "alert_rule_test": [
            {"eval_time": "5m", "alertname": "EskerQuotaNearlyUsed", "exp_alerts": []},
            {"eval_time": "15m", "alertname": "EskerQuotaNearlyUsed", "exp_alerts": expected},
        ],
    }
    check_rules(tmp_path, test)


@pytest.mark.parametrize(
    ("days", "alert"),
    [
        (30, None),
        (10, "EskerCertificateExpiresSoon"),
        (1, "EskerCertificateExpiring"),
        (-1, "EskerCertificateExpiring"),
    ],
)
def test_one_alert_is_raised_before_a_certificate_expires(
    tmp_path: Path, days: int, alert: str | None
) -> None:
    series = 'esker_certificate_expiry_timestamp_seconds{job="esker",flag="cert-file"}'
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "15m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": f"{days * 86400}+0x20"}],
        "promql_expr_test": [firing],
    }
    check_rules(tmp_path, test)


def test_an_alert_is_raised_for_the_second_repair_in_a_day(tmp_path: Path) -> None:
    """All members report every peer's count, and a member has no samples while it is repaired."""
    counts = {"once": "0x60 1x120", "twice": "0x60 1x60 2x60", "long ago": "5x180"}
    series = [
        {"series": f'esker_member_repairs_total{{job="esker",instance="{name}",peer="{peer}"}}'}
        | {"values": values.replace(" ", " _x2 ") if name == "n1" else values}
        for name in ("n1", "n2")
        for peer, values in counts.items()
    ]
    firing = {'{alertname="EskerRepeatedRepairs",peer="twice"}': 1}
    checks = [
        {
            "expr": "count by (alertname, peer) (ALERTS)",
            "eval_time": time,
            "exp_samples": [{"labels": labels, "value": value} for labels, value in alerts.items()],
        }
        for time, alerts in (("100m", {}), ("170m", firing))
    ]
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": checks})


def test_a_full_prefix_warns_once_and_pages_nobody(tmp_path: Path) -> None:
    """Two members of the job `esker` have a full prefix. The job `etcd` has a full database."""
    quota, rejections = "esker_prefix_quota_", "0+60x20"
    values = {
        "/events/": {"used_bytes": "99x20", "max_bytes": "100x20", "rejected_total": rejections},
        "/jobs/": {"used_keys": "9x20", "max_keys": "10x20", "rejected_total": "0x20"},
        "/small/": {"used_bytes": "1x20", "max_bytes": "100x20", "used_keys": "1x20"},
    }
    series = {
        f'{quota}{name}{{job="esker",instance="{member}",prefix="{prefix}"}}': value
        for member in ("n1", "n2")
        for prefix, metrics in values.items()
        for name, value in metrics.items()
    }
    for job in ("esker", "etcd"):
        labels = f'job="{job}",grpc_method="Txn",grpc_code="ResourceExhausted"'
        series[f"grpc_server_handled_total{{{labels}}}"] = rejections
    firing = [
        'alertname="EskerPrefixQuotaNearlyUsed",job="esker",prefix="/events/",severity="warning"',
        'alertname="EskerPrefixQuotaNearlyUsed",job="esker",prefix="/jobs/",severity="warning"',
        'alertname="EskerPrefixWritesRejected",job="esker",prefix="/events/",severity="warning"',
        'alertname="EskerWritesRefused",job="etcd",severity="critical"',
    ]
    expected = [{"labels": f'ALERTS{{alertstate="firing",{each}}}', "value": 1} for each in firing]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": value} for name, value in series.items()],
        "promql_expr_test": [{"expr": "ALERTS", "eval_time": "15m", "exp_samples": expected}],
    }
    check_rules(tmp_path, test)


def test_each_failure_of_a_backup_raises_one_alert(tmp_path: Path) -> None:
    names = (
        "up",
        "esker_backup_age_seconds",
        "esker_backup_snapshot_age_seconds",
        "esker_backup_epochs",
    )
    healthy, behind = ("1x20", "1x20", "3600x20"), ("1x20", "0+60x20", "3600x20")
    jobs = {
        "healthy": ([healthy], ""),
        "redundant": ([healthy, behind, ("0x20",)], ""),
        "behind": ([behind], "EskerBackupBehind"),
        "wiped": ([(*healthy, "1x5 2x15")], "EskerClusterWentBackwards"),
        "never-started": ([("0x20",)], "EskerBackupAbsent"),
        "deleted": ([("1x3 stale",) * 3], "EskerBackupAbsent"),
        "no-snapshots": ([("1x20", "1x20", "10800+60x20")], "EskerBackupSnapshotOld"),
    }
    series = [
        {"series": f'{name}{{job="esker-{job}-backup",instance="{number}"}}', "values": values}
        for job, (processes, _) in jobs.items()
        for number, process in enumerate(processes)
        for name, values in zip(names, process, strict=False)
    ]
    firing = {
        "expr": 'count by (alertname, job) (ALERTS{alertstate="firing"})',
        "eval_time": "15m",
        "exp_samples": [
            {"labels": f'{{alertname="{alert}",job="esker-{job}-backup"}}', "value": 1}
            for job, (_, alert) in jobs.items()
            if alert
        ],
    }
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [firing]})


def test_the_metrics_of_a_backup_are_documented_and_exist() -> None:
    exported = {sample.name for family in Status().collect() for sample in family.samples}
    pattern = re.compile(r"esker_backup_\w+")
    assert set(pattern.findall((ROOT / "docs/backups.md").read_text())) == exported
    assert set(pattern.findall(" ".join(expressions()))) <= exported
