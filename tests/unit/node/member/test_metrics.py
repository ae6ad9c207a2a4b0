"""The text of /metrics, read back by the library that scrapes it."""

from __future__ import annotations

import re
from math import inf
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.members import ChangeKind, MemberChange
from esker.node.member.history import RINGS, STEP_SECONDS, History, Reading
from esker.node.member.metrics import render
from esker.node.server.counters import VERSION_LENGTH_MAX, VERSIONS_MAX
from esker.protocol.messages import LeaseRevokeRequest, Member
from esker.raft.net.transport import PeerCounters
from tests.unit.node.lone_member import MEMBER, LoneMember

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


def page_of(member: LoneMember) -> str:
    return render(member.parts, member.counters).decode()


def samples(member: LoneMember) -> dict[Sample, float]:
    text = page_of(member)
    return {
        (name_in(text, sample.name), tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def name_in(text: str, name: str) -> str:
    """The parser adds `_total` to the names of counters that lack it."""
    return name if f"\n{name}" in text else name.removesuffix("_total")


def test_dashboards_find_their_metrics(member: LoneMember) -> None:
    member.parts.histograms.wal_fsync.of().observe(0.001)
    names = {name for name, _ in samples(member)}
    assert names >= DASHBOARDS


def test_error_counters_start_at_zero(member: LoneMember) -> None:
    """Prometheus computes no increase for the first sample of a series."""
    page = page_of(member)
    assert re.search(r'handled_total{grpc_code="ResourceExhausted",grpc_method="Put".*} 0\n', page)
    assert re.search(r'promote_failures{Reason=".* in sync with leader"} 0\n', page)


def test_numbers_and_names_are_spelled_as_in_etcd(member: LoneMember) -> None:
    member.parts.histograms.lease_ttl.observe(1)
    page = page_of(member)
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


def test_peers(member: LoneMember) -> None:
    transport = member.parts.transport
    a = transport.counters[0xA] = PeerCounters()
    b = transport.counters[0xB] = PeerCounters()
    a.sent_bytes, a.received_bytes = 100, 50
    b.sent_bytes, b.received_bytes, b.dropped_messages, b.connections_lost = 1, 60, 3, 2
    transport.active_since = {0xA: 5.0}.get
    assert not [name for name, _ in samples(member) if "round_trip" in name]
    member.parts.histograms.observe_round_trip(0xA, 0.0003)
    member.parts.histograms.observe_round_trip(0xB, 9.0)
    shown = samples(member)
    peer = "etcd_network_peer_"
    assert shown[peer + "sent_bytes_total", (("To", "a"),)] == 100
    assert shown[peer + "received_bytes_total", (("From", "b"),)] == 60
    assert shown[peer + "sent_failures_total", (("To", "b"),)] == 3
    assert shown[peer + "sent_failures_total", (("To", "a"),)] == 0
    assert shown[peer + "received_failures_total", (("From", "a"),)] == 0
    local = ("Local", "5")
    assert shown["etcd_network_active_peers", (local, ("Remote", "a"))] == 1
    assert shown["etcd_network_active_peers", (local, ("Remote", "b"))] == 0
    assert shown["etcd_network_disconnected_peers_total", (local, ("Remote", "b"))] == 2
    trip = peer + "round_trip_time_seconds"
    assert shown[trip + "_bucket", (("To", "a"), ("le", "0.0004"))] == 1
    assert shown[trip + "_sum", (("To", "b"),)] == 9.0


def test_calls_are_counted_by_the_version_of_the_client(member: LoneMember) -> None:
    api = member.counters
    methods = member.methods
    methods["KV/Put"].started, methods["Watch/Watch"].started = 5, 2
    for _ in range(3):
        api.count_version(methods["KV/Put"], "3.6")
    api.count_version(methods["Watch/Watch"], "3.4")
    for number in range(2 * VERSIONS_MAX):
        api.count_version(methods["Watch/Watch"], f"invented {number}")
    assert len(api.versions) == VERSIONS_MAX
    shown = samples(member)
    name = "etcd_server_client_requests_total"

    def calls(kind: str, version: str) -> float:
        return shown[name, (("client_api_version", version), ("type", kind))]

    assert (calls("unary", "3.6"), calls("unary", "unknown")) == (3, 2)
    assert calls("stream", "3.4") == 1


def test_a_client_cannot_add_long_or_duplicate_labels(member: LoneMember) -> None:
    api = member.counters
    for version in ("v" * 10_000, "unknown"):
        api.count_version(api.methods[0], version)
    page = page_of(member)
    assert f'client_api_version="{"v" * VERSION_LENGTH_MAX}"' in page
    assert page.count('client_api_version="unknown",type="unary"') == 1


async def test_durations_of_calls_are_measured_on_request(member: LoneMember) -> None:
    timed = LoneMember(metrics="extensive")
    await timed.start()
    await timed.ask("/kv/put", {"key": "YQ=="})
    await timed.stop()
    labels = (("grpc_method", "Put"), ("grpc_service", "etcdserverpb.KV"), ("grpc_type", "unary"))
    assert samples(timed)["grpc_server_handling_seconds_count", labels] == 1
    assert "grpc_server_handling_seconds_count" not in {name for name, _ in samples(member)}


def test_durations_that_share_etcds_label_are_one_series(member: LoneMember) -> None:
    member.parts.replica.apply_seconds.of(LeaseRevokeRequest).observe(0.0001)
    member.parts.replica.apply_seconds.of(LeaseExpireRequest).observe(0.25)
    member.parts.replica.apply_seconds.of(LeaseExpireRequest).observe(60)
    shown, name = samples(member), "etcd_server_apply_duration_seconds"
    labels = ("op", "LeaseRevoke"), ("success", "true"), ("version", "v3")
    bounds = ("0.0001", "0.2048", "0.4096", "52.4288", "+Inf")
    assert [shown[name + "_bucket", (("le", le), *labels)] for le in bounds] == [1, 1, 2, 2, 3]
    assert shown[name + "_count", labels] == 3
    assert shown[name + "_sum", labels] == pytest.approx(60.2501)


def test_a_removed_member_stays_a_known_peer_with_the_value_0(member: LoneMember) -> None:
    member.set_members(Member(MEMBER, peerURLs=["a"]), Member(7, peerURLs=["b"]), Member(0xC))
    member.parts.replica.applier.members.apply(MemberChange(1, ChangeKind.REMOVE, Member(0xC)))
    name = "etcd_network_known_peers"
    known = {
        labels[1][1]: value for (each, labels), value in samples(member).items() if each == name
    }
    assert known == {"7": 1, "5": 1, "c": 0}


# -- the ring buffers behind the console's charts


def points(history: History, ring: str) -> list[dict[str, Any]]:
    page: Any = history.page(0)
    return [dict(zip(page["columns"], point, strict=True)) for point in page[ring]]


def test_a_point_describes_only_its_own_interval() -> None:
    history = History()
    for step in range(13):
        burst = 100 if step >= 2 else 0
        fsyncs = {0.1: 500, 0.2: 500 + burst, inf: 500 + burst}
        history.add(
            Reading(10 * step, {"writes": 7 + 6 * burst}, {"fsync": fsyncs}, {"file": step})
        )
    assert points(history, "hour")[:3] == [
        {"time": 10, "writes": 0, "fsync": None, "file": 1},
        {"time": 20, "writes": 60, "fsync": 0.199, "file": 2},
        {"time": 30, "writes": 0, "fsync": None, "file": 3},
    ]
    assert points(history, "day") == [{"time": 120, "writes": 5, "fsync": 0.199, "file": 12}]


def test_the_rings_keep_an_hour_and_a_day() -> None:
    history, end = History(), 25 * 3600
    for now in range(0, end + 1, STEP_SECONDS // 2):
        if history.is_due(now):
            history.add(Reading(now, {}, {}, {}))
    for ring, seconds in (("hour", 3600), ("day", 86_400)):
        step = RINGS[ring][0] * STEP_SECONDS
        times = [point["time"] for point in points(history, ring)]
        assert times == list(range(end - seconds + step, end + 1, step))
