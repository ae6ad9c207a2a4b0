"""The text of /metrics, read back by the library that scrapes it."""

from __future__ import annotations

from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from esker.node.api.errors import LearnerNotReady
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.api.messages import LeaseRevokeRequest, PutRequest
from esker.node.member.client_port import all_methods, new_observer
from esker.node.member.metrics import render
from esker.node.server.counters import VERSION_LENGTH_MAX, VERSIONS_MAX, ApiCounters
from esker.node.services.request_tasks import RequestTasks
from tests.unit.node.fake_server import FakeConfig, FakeServer

DASHBOARDS = {
    "etcd_server_has_leader",
    "etcd_server_is_leader",
    "etcd_server_is_learner",
    "etcd_server_slow_apply_total",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_failed_total",
    "etcd_server_quota_backend_bytes",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_server_version",
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_bucket",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "grpc_server_started_total",
    "grpc_server_handled_total",
    "etcd_server_health_failures",
    "process_resident_memory_bytes",
    "process_open_fds",
    "process_max_fds",
    "process_cpu_seconds_total",
    "process_start_time_seconds",
}


Sample = tuple[str, tuple[tuple[str, str], ...]]
"""The name of a sample, and its labels in alphabetical order."""


def samples(
    server: Any = None, api: ApiCounters | None = None
) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    server = server or FakeServer()
    text = render(server, api or api_of(server)).decode()
    return {
        (name_in(text, sample.name), tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def name_in(text: str, name: str) -> str:
    """The parser adds `_total` to the names of counters that lack it."""
    return name if f"\n{name}" in text else name.removesuffix("_total")


def api_of(server: Any) -> ApiCounters:
    return ApiCounters(all_methods(server, RequestTasks(server.scheduler), new_observer(server)))


def test_dashboards_find_their_metrics() -> None:
    names = {name for name, _ in samples()}
    assert names >= DASHBOARDS


def test_counters_without_total_in_their_names() -> None:
    server: Any = FakeServer()
    text = render(server, api_of(server)).decode()
    for name in ("health_success", "health_failures", "learner_promote_successes"):
        assert f"# TYPE etcd_server_{name} counter\n" in text


def test_numbers_are_their_owners() -> None:
    server: Any = FakeServer()
    counters = api_of(server)
    put = next(method for method in counters.methods if method.name == "KV/Put")
    put.started, put.handled[0], put.handled[8] = 9, 7, 2
    counters.received_bytes, counters.unhealthy = 1234, 3
    counts = server.store.counts
    counts.puts, counts.deletes, counts.ranges, counts.txns, counts.put_bytes = 5, 6, 7, 8, 99
    server.lessor.granted_total, server.lessor.revoked_total = 3, 2
    server.compactor.rows_deleted = 11
    shown = samples(server, counters)
    assert shown["etcd_server_proposals_committed_total", ()] == 12
    assert shown["etcd_server_proposals_applied_total", ()] == 11
    assert shown["etcd_server_heartbeat_send_failures_total", ()] == 4
    assert shown["etcd_disk_wal_write_bytes_total", ()] == 777
    assert shown["etcd_disk_defrag_inflight", ()] == 1
    assert shown["etcd_server_quota_backend_bytes", ()] == 2 << 30
    assert shown["etcd_debugging_mvcc_compact_revision", ()] == -1
    for kind, value in (("put", 5), ("delete", 6), ("range", 7), ("txn", 8)):
        assert shown[f"etcd_mvcc_{kind}_total", ()] == value
        assert shown[f"etcd_debugging_mvcc_{kind}_total", ()] == value
    assert shown["etcd_debugging_mvcc_total_put_size_in_bytes", ()] == 99
    assert shown["etcd_debugging_mvcc_db_compaction_keys_total", ()] == 11
    assert shown["etcd_debugging_lease_granted_total", ()] == 3
    assert shown["etcd_debugging_lease_revoked_total", ()] == 2
    assert 0 < shown["os_fd_used", ()] < shown["os_fd_limit", ()]
    assert shown["etcd_server_id", (("server_id", "8000000000000005"),)] == 1
    assert shown["etcd_network_client_grpc_received_bytes_total", ()] == 1234
    assert shown["etcd_server_health_failures", ()] == 3
    labels = [
        ("grpc_method", "Put"),
        ("grpc_service", "etcdserverpb.KV"),
        ("grpc_type", "unary"),
    ]
    assert shown["grpc_server_started_total", tuple(labels)] == 9
    full = tuple(sorted([*labels, ("grpc_code", "ResourceExhausted")]))
    assert shown["grpc_server_handled_total", full] == 2


def test_numbers_and_names_are_spelled_as_in_etcd() -> None:
    server: Any = FakeServer()
    server.histograms.lease_ttl.observe(1)
    page = render(server, api_of(server)).decode()
    assert {
        "etcd_server_has_leader 1",
        "etcd_server_health_success 0",
        "etcd_debugging_mvcc_compact_revision -1",
        "etcd_server_quota_backend_bytes 2.147483648e+09",
        'etcd_debugging_lease_ttl_total_bucket{le="1"} 1',
        'etcd_debugging_lease_ttl_total_bucket{le="1.048576e+06"} 1',
        "etcd_debugging_lease_ttl_total_sum 1",
    } <= set(page.splitlines())
    assert "_created" not in page


def test_a_histogram_has_a_sample_for_each_bucket() -> None:
    server: Any = FakeServer()
    server.histograms.wal_fsync.observe(0.003)
    shown = samples(server)
    name = "etcd_disk_wal_fsync_duration_seconds"
    assert shown[name + "_count", ()] == 1
    assert shown[name + "_sum", ()] == pytest.approx(0.003)
    assert shown[name + "_bucket", (("le", "0.002"),)] == 0
    assert shown[name + "_bucket", (("le", "0.004"),)] == 1


def test_peers() -> None:
    server: Any = FakeServer()
    assert not [name for name, _ in samples(server) if "round_trip" in name]
    server.histograms.observe_round_trip(0xA, 0.0003)
    server.histograms.observe_round_trip(0xB, 9.0)
    shown = samples(server)
    peer = "etcd_network_peer_"
    assert shown[peer + "sent_bytes_total", (("To", "a"),)] == 100
    assert shown[peer + "received_bytes_total", (("From", "b"),)] == 60
    assert shown[peer + "sent_failures_total", (("To", "b"),)] == 3
    assert (peer + "sent_failures_total", (("To", "a"),)) not in shown
    local = ("Local", "8000000000000005")
    assert shown["etcd_network_active_peers", (local, ("Remote", "a"))] == 1
    assert shown["etcd_network_active_peers", (local, ("Remote", "b"))] == 0
    assert shown["etcd_network_disconnected_peers_total", (local, ("Remote", "b"))] == 2
    trip = peer + "round_trip_time_seconds"
    assert shown[trip + "_bucket", (("To", "a"), ("le", "0.0004"))] == 1
    assert shown[trip + "_sum", (("To", "b"),)] == 9.0


def test_buckets_are_those_that_the_dashboards_expect() -> None:
    def bounds(name: str) -> list[float]:
        return [float(labels[0][1]) for each, labels in samples() if each == name + "_bucket"]

    disk = [0.001 * 2**power for power in range(14)] + [float("inf")]
    assert bounds("etcd_disk_wal_fsync_duration_seconds") == disk
    assert bounds("etcd_disk_backend_commit_duration_seconds") == disk
    pauses = bounds("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds")
    assert (pauses[0], pauses[-2]) == (1, 4096)


def test_promotions_and_snapshots() -> None:
    server: Any = FakeServer()
    server.member_changes.promoted_total = 2
    server.member_changes.promotions_rejected = {LearnerNotReady: 3}
    server.histograms.observe_snapshot(0.5, 2.0)
    server.histograms.marker_fsync.observe(0.25)
    shown = samples(server)
    reason = "etcdserver: can only promote a learner member which is in sync with leader"
    assert shown["etcd_server_learner_promote_successes", ()] == 2
    assert shown["etcd_server_learner_promote_failures", (("Reason", reason),)] == 3
    assert shown["etcd_snap_db_fsync_duration_seconds_sum", ()] == 0.5
    assert shown["etcd_snap_db_save_total_duration_seconds_sum", ()] == 2.0
    assert shown["etcd_snap_fsync_duration_seconds_sum", ()] == 0.25


def test_calls_are_counted_by_the_version_of_the_client() -> None:
    server: Any = FakeServer()
    api = api_of(server)
    methods = {method.name: method for method in api.methods}
    methods["KV/Put"].started, methods["Watch/Watch"].started = 5, 2
    for _ in range(3):
        api.count_version(methods["KV/Put"], "3.6")
    api.count_version(methods["Watch/Watch"], "3.4")
    for number in range(2 * VERSIONS_MAX):
        api.count_version(methods["Watch/Watch"], f"invented {number}")
    assert len(api.versions) == VERSIONS_MAX
    shown = samples(server, api)
    name = "etcd_server_client_requests_total"

    def calls(kind: str, version: str) -> float:
        return shown[name, (("client_api_version", version), ("type", kind))]

    assert (calls("unary", "3.6"), calls("unary", "unknown")) == (3, 2)
    assert calls("stream", "3.4") == 1


def test_a_client_cannot_add_long_or_duplicate_labels() -> None:
    server: Any = FakeServer()
    api = api_of(server)
    for version in ("v" * 10_000, "unknown"):
        api.count_version(api.methods[0], version)
    page = render(server, api).decode()
    assert f'client_api_version="{"v" * VERSION_LENGTH_MAX}"' in page
    assert page.count('client_api_version="unknown",type="unary"') == 1


def test_durations_of_calls_are_measured_on_request() -> None:
    server: Any = FakeServer(FakeConfig(metrics="extensive"))
    api = api_of(server)
    put = next(method for method in api.methods if method.name == "KV/Put")
    answers: list[Any] = []
    put.handler(PutRequest(b"a", b"b"), None, answers.append)
    assert len(answers) == 1
    labels = (("grpc_method", "Put"), ("grpc_service", "etcdserverpb.KV"), ("grpc_type", "unary"))
    assert samples(server, api)["grpc_server_handling_seconds_count", labels] == 1
    assert "grpc_server_handling_seconds_count" not in {name for name, _ in samples()}


def test_durations_that_share_etcds_label_are_one_series() -> None:
    server = FakeServer()
    server.apply_seconds.observe((LeaseRevokeRequest, False), 0.0001)
    server.apply_seconds.observe((LeaseExpireRequest, False), 0.25)
    server.apply_seconds.observe((LeaseExpireRequest, False), 60)
    shown, name = samples(server), "etcd_server_apply_duration_seconds"
    labels = ("op", "LeaseRevoke"), ("success", "true"), ("version", "v3")
    bounds = ("0.0001", "0.2048", "0.4096", "52.4288", "+Inf")
    assert [shown[name + "_bucket", (("le", le), *labels)] for le in bounds] == [1, 1, 2, 2, 3]
    assert shown[name + "_count", labels] == 3
    assert shown[name + "_sum", labels] == pytest.approx(60.2501)


def test_a_removed_member_stays_a_known_peer_with_the_value_0() -> None:
    name = "etcd_network_known_peers"
    known = {labels[1][1]: value for (each, labels), value in samples().items() if each == name}
    assert known == {"7": 1, "8000000000000005": 1, "c": 0}
