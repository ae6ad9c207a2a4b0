"""The /metrics page. Metrics have etcd's names, so etcd's dashboards and alerts work unchanged.

Components count in plain attributes, which keeps the hot path cheap, and are read on each scrape.
This module reads Raft, the store, the peers and the API; a feature has its own `Feature.metrics`.
As in etcd, some metrics whose names end in `_total` are gauges.

An error counter exists from the start: Prometheus sees no increase in the first sample of a series,
so an alert on its rate would miss the first burst.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Iterable, Iterator
from itertools import chain
from types import SimpleNamespace

from prometheus_client import Metric, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from esker.node.api.version import API_VERSION, CLUSTER_VERSION
from esker.node.member.parts import Parts
from esker.node.runtime.build import build_name
from esker.node.runtime.histograms import rpc_labels
from esker.node.server.counters import ApiCounters
from esker.node.services.methods import Method
from esker.protocol.status import CODE_NAMES
from esker.raft.core.versions import PROTOCOL_VERSION

_STARTED = time.time()

_ADDED_TOTAL = re.compile(
    rb"(etcd_server_(?:health_success|health_failures|learner_promote_(?:successes|failures)))_total"
)
"""prometheus_client appends `_total` to every counter, but these four lack it in etcd."""


def render(parts: Parts, api: ApiCounters, more: Iterable[Metric] = ()) -> bytes:
    """Return the current values in Prometheus's text format, spelled as etcd spells them.

    Go prints whole numbers without `.0`, and scripts that were written for etcd match on that.
    """
    metrics = chain(
        _raft(parts),
        _member(parts),
        _store(parts),
        _peers(parts),
        _api(api),
        _process(),
        parts.histograms.metrics(),
        (parts.reader.range_seconds.metric(), parts.replica.apply_seconds.metric()),
        *(feature.metrics() for feature in parts.features),
        more,
    )
    page = generate_latest(SimpleNamespace(collect=lambda: metrics))
    page = _ADDED_TOTAL.sub(rb"\1", page).replace(b".0\n", b"\n")
    return page + "".join(_handled(api.methods)).encode()


def _counters(prefix: str, **rows: tuple[str, float]) -> list[Metric]:
    """Each row is a description and a value, under the rest of the metric's name."""
    return [CounterMetricFamily(prefix + name, *row) for name, row in rows.items()]


def _gauges(prefix: str, **rows: tuple[str, float]) -> list[Metric]:
    return [GaugeMetricFamily(prefix + name, *row) for name, row in rows.items()]


def _info(name: str, description: str, label: str, value: str) -> Metric:
    """Return a gauge that is always 1 and carries a string in a label."""
    gauge = GaugeMetricFamily(name, description, labels=[label])
    gauge.add_metric([value], 1)
    return gauge


def _raft(parts: Parts) -> Iterator[Metric]:
    consensus, replica = parts.consensus, parts.replica
    yield from _gauges(
        "etcd_server_",
        has_leader=("1 if this member has a leader.", consensus.leader != 0),
        is_leader=("1 if this member is the leader.", consensus.is_leader),
        is_learner=("1 if this member is a learner.", consensus.is_learner),
        proposals_committed_total=("Raft commit index.", consensus.commit_index),
        proposals_applied_total=("Raft applied index.", consensus.applied_index),
        proposals_pending=("Proposals not yet applied.", len(replica.proposals)),
        snapshot_apply_in_progress_total=(
            "1 while a received snapshot is being installed.",
            replica.installing,
        ),
    )
    reads = consensus.reads
    yield from _counters(
        "etcd_server_",
        leader_changes_seen_total=("Leader changes seen.", replica.leader_changes),
        proposals_failed_total=("Failed proposals.", replica.proposals.failed_total),
        slow_apply_total=("Batches that were slow to apply.", replica.slow_applies),
        slow_read_indexes_total=(
            "Linearizable reads whose read index request was retried.",
            reads.slow_total,
        ),
        read_indexes_failed_total=("Failed linearizable reads.", reads.failed_total),
        heartbeat_send_failures_total=(
            "Raft ticks that ran late, delaying their heartbeats.",
            parts.driver.late_ticks,
        ),
    )


def _member(parts: Parts) -> Iterator[Metric]:
    config, budget, members = parts.config, parts.budget, parts.replica.applier.members
    own, quota = parts.consensus.member_id, parts.quota.bytes
    waiting = sum(bool(account.waiters) for account in budget.waiting)
    yield from _gauges(
        "esker_",
        member_waiting=("1 while this member waits for its cluster and serves no clients.", 0),
        auto_compaction_enabled=("1 if automatic compaction is on.", config.auto_compacts),
        auto_compaction_by_space=(
            "1 if history is compacted whenever it takes too much of the quota.",
            config.auto_compacts,
        ),
        protocol_version=("This member's protocol version.", PROTOCOL_VERSION),
        cluster_protocol_version=(
            "The lowest protocol version of all members; newer features wait for it.",
            members.version,
        ),
    )
    yield from _gauges(
        "esker_client_memory_",
        bytes=("Memory held for clients.", budget.used),
        limit_bytes=("The client memory budget.", budget.limit),
        waiting_connections=("Connections with work that waits for the memory budget.", waiting),
    )
    yield CounterMetricFamily(
        "esker_client_memory_evictions_total",
        "Connections closed to stay within the memory budget.",
        budget.evictions_total,
    )
    yield GaugeMetricFamily("etcd_server_quota_backend_bytes", "Database quota in bytes.", quota)
    yield _info(
        "esker_cluster_origin",
        "A random number that tells apart clusters that have the same ID.",
        "origin",
        f"{members.origin:x}",
    )
    yield _info("etcd_server_version", "The etcd API version.", "server_version", API_VERSION)
    yield _info("etcd_server_id", "This member's ID.", "server_id", f"{own:x}")
    runtime = f"{sys.implementation.name} {sys.version.split()[0]}"
    yield _info("etcd_server_go_version", "The Python version.", "server_go_version", runtime)
    cluster = CLUSTER_VERSION[:3]
    yield _info("etcd_cluster_version", "The cluster version.", "cluster_version", cluster)
    yield _info("esker_build", "Whether the hot modules are compiled.", "build", build_name())


def _store(parts: Parts) -> Iterator[Metric]:
    store, counts = parts.replica.store, parts.replica.store.counts
    size, info = parts.backend.size(), parts.backend.info()
    yield from _gauges(
        "etcd_mvcc_db_",
        total_size_in_bytes=("Size of the database file.", size.size),
        total_size_in_use_in_bytes=(
            "Size of the database file, excluding free pages.",
            size.in_use,
        ),
        open_read_transactions=("Open read transactions.", info.readers),
    )
    yield from _gauges(
        "etcd_disk_",
        defrag_inflight=(
            "1 while the database is being defragmented.",
            info.rebuilding == "defrag",
        ),
        wal_write_bytes_total=("Bytes written to the WAL.", parts.log_bytes()),
    )
    yield from _gauges(
        "etcd_debugging_mvcc_",
        keys_total=("Number of keys.", len(store.index.live)),
        current_revision=("Current revision.", store.current_rev),
        compact_revision=("Last compacted revision, or -1.", store.compact_rev),
        total_put_size_in_bytes=("Total size of keys and values put.", counts.put_bytes),
    )
    for prefix in ("etcd_mvcc_", "etcd_debugging_mvcc_"):  # Older etcd releases use the second.
        yield from _counters(
            prefix,
            put_total=("Number of put operations.", counts.puts),
            delete_total=("Number of delete operations.", counts.deletes),
            range_total=("Number of range operations.", counts.ranges),
            txn_total=("Number of txn operations.", counts.txns),
        )


def _peers(parts: Parts) -> Iterator[Metric]:
    def counter(name: str, description: str, *labels: str) -> CounterMetricFamily:
        return CounterMetricFamily("etcd_network_" + name, description, labels=labels)

    sent = counter("peer_sent_bytes_total", "Bytes sent to a peer.", "To")
    received = counter("peer_received_bytes_total", "Bytes received from a peer.", "From")
    dropped = counter("peer_sent_failures_total", "Messages to a peer that were dropped.", "To")
    failed = counter("peer_received_failures_total", "Failed incoming snapshots.", "From")
    lost = counter("disconnected_peers_total", "Lost peer connections.", "Local", "Remote")
    active = GaugeMetricFamily(
        "etcd_network_active_peers", "1 if a peer is connected.", labels=["Local", "Remote"]
    )
    members, transport = parts.replica.applier.members, parts.transport
    local = f"{parts.consensus.member_id:x}"
    for member, counters in transport.counters.items():
        peer = f"{member:x}"
        sent.add_metric([peer], counters.sent_bytes)
        received.add_metric([peer], counters.received_bytes)
        dropped.add_metric([peer], counters.dropped_messages)
        failed.add_metric([peer], counters.snapshot_receive_failures)
        active.add_metric([local, peer], transport.active_since(member) is not None)
        lost.add_metric([local, peer], counters.connections_lost)
    known = GaugeMetricFamily(
        "etcd_network_known_peers",
        "1 for a member of the cluster, 0 for a removed one.",
        labels=["Local", "Remote"],
    )
    for number in (*(each.ID for each in members.list()), *members.removed()):
        known.add_metric([local, f"{number:x}"], not members.is_removed(number))
    yield from (sent, received, dropped, failed, active, lost, known)


def _api(counters: ApiCounters) -> Iterator[Metric]:
    yield from _counters(
        "etcd_network_client_grpc_",
        received_bytes_total=("Bytes received from clients.", counters.received_bytes),
        sent_bytes_total=("Bytes sent to clients.", counters.sent_bytes),
    )
    yield from _counters(
        "etcd_server_",
        health_success=("Successful /health checks.", counters.healthy),
        health_failures=("Failed /health checks.", counters.unhealthy),
    )
    started = CounterMetricFamily("grpc_server_started_total", "Started RPCs.")
    unknown = {"unary": 0, "stream": 0}  # The RPCs without a client version, as all JSON ones are.
    for method in counters.methods:
        started.add_sample("grpc_server_started_total", rpc_labels(method.rpc), method.started)
        unknown["unary" if method.is_unary else "stream"] += method.started
    requests = CounterMetricFamily(
        "etcd_server_client_requests_total",
        "RPCs, by client API version.",
        labels=["type", "client_api_version"],
    )
    for (kind, version), count in counters.versions.items():
        if version != "unknown":  # A duplicate series would make Prometheus reject the scrape.
            requests.add_metric([kind, version], count)
            unknown[kind] -= count
    for kind, count in unknown.items():
        # Health checks can carry a version, but are not among the methods.
        requests.add_metric([kind, "unknown"], max(count, 0))
    yield from (started, requests)


def _handled(methods: Iterable[Method]) -> Iterator[str]:
    """Yield the lines of a counter for every method and code. For these 900 series,
    prometheus_client would take three times as long as for the rest of the page.
    """
    name = "grpc_server_handled_total"
    description = "Completed RPCs, by status code. Canceled means that the client went away."
    yield f"# HELP {name} {description}\n# TYPE {name} counter\n"
    for method in methods:
        labels = ",".join(f'{label}="{value}"' for label, value in rpc_labels(method.rpc).items())
        for code, code_name in CODE_NAMES.items():
            yield f'{name}{{grpc_code="{code_name}",{labels}}} {method.handled.get(code, 0)}\n'


def _process() -> Iterator[Metric]:
    """Yield the standard process metrics. Without /proc, only start time and CPU time are known."""
    metrics = {metric.name: metric for metric in ProcessCollector(registry=None).collect()}
    yield from metrics.values()
    if "process_cpu_seconds" not in metrics:
        yield from _gauges(
            "process_", start_time_seconds=("Process start, in Unix time.", _STARTED)
        )
        yield from _counters("process_", cpu_seconds=("CPU time in seconds.", time.process_time()))
    for alias, name in (("os_fd_used", "process_open_fds"), ("os_fd_limit", "process_max_fds")):
        if metric := metrics.get(name):
            yield GaugeMetricFamily(alias, metric.documentation, metric.samples[0].value)
