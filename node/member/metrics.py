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
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, chain
from types import SimpleNamespace
from typing import Any

from prometheus_client import Metric, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.api.version import API_VERSION, CLUSTER_VERSION
from esker.node.apply.members import Members
from esker.node.config.settings import NodeConfig
from esker.node.kv.reader import Reader
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.build import build_name
from esker.node.runtime.histograms import Durations, Histograms
from esker.node.runtime.memory import MemoryBudget
from esker.node.server.counters import ApiCounters
from esker.node.services.methods import Method
from esker.protocol.rpcs import Kind
from esker.protocol.status import CODE_NAMES
from esker.raft.core.versions import PROTOCOL_VERSION
from esker.raft.net.tcp_transport import TcpTransport

_STARTED = time.time()

_ADDED_TOTAL = re.compile(
    rb"(etcd_server_(?:health_success|health_failures|learner_promote_(?:successes|failures)))_total"
)
"""prometheus_client appends `_total` to every counter, but these four lack it in etcd."""


def render(metrics: Iterable[Metric], histograms: Histograms, api: ApiCounters) -> bytes:
    """Return the current values in Prometheus's text format, spelled as etcd spells them.

    Go prints whole numbers without `.0`, and scripts that were written for etcd match on that.
    """
    timings = [
        _as_in_go(each) for each in (*histograms.collect(), _rpc_latency(api)) if each.samples
    ]
    collector = SimpleNamespace(collect=lambda: chain(metrics, _api(api), _process(), timings))
    page = _ADDED_TOTAL.sub(rb"\1", generate_latest(collector)).replace(b".0\n", b"\n")
    return page + "".join(_handled(api.methods)).encode()


def _as_in_go(histogram: Metric) -> Metric:
    """Drop a histogram's `_created` samples, and write its bounds as `le="1"`, not `le="1.0"`."""
    histogram.samples = [each for each in histogram.samples if not each.name.endswith("_created")]
    for sample in histogram.samples:
        if "le" in sample.labels:
            sample.labels["le"] = sample.labels["le"].removesuffix(".0")
    return histogram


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


def of_raft(consensus: Consensus, replica: Replica, late_ticks: int) -> Iterator[Metric]:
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
            late_ticks,
        ),
    )


def of_member(
    config: NodeConfig, own: int, replica: Replica, budget: MemoryBudget, quota: int
) -> Iterator[Metric]:
    members = replica.applier.members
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


def of_store(replica: Replica, backend: LmdbBackend, log_bytes: int) -> Iterator[Metric]:
    store, counts = replica.store.status(), replica.store.counts
    size, info = backend.size(), backend.info()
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
        wal_write_bytes_total=("Bytes written to the WAL.", log_bytes),
    )
    yield from _gauges(
        "etcd_debugging_mvcc_",
        keys_total=("Number of keys.", store.keys),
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


def of_peers(own: int, members: Members, transport: TcpTransport) -> Iterator[Metric]:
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
    local = f"{own:x}"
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


_ETCD_NAMES = {
    "Compact": "Compaction",
    "AuthToken": "Authenticate",
    "LeaseExpire": "LeaseRevoke",
    "MemberAttributes": "ClusterMemberAttrSet",
    "Downgrade": "DowngradeInfoSet",
}
"""etcd's label for a method or a type of log entry, where esker's name differs."""
_TIMED_METHODS = ("KV/", "Auth/", "Lease/LeaseGrant", "Lease/LeaseRevoke", "Maintenance/Alarm")
"""Prefixes of the methods whose duration etcd reports. Others, such as Lock, wait by design."""


def _etcd_name(name: str) -> str:
    """
    >>> [_etcd_name(name) for name in ("Put", "Compact", "RoleAdd")]
    ['Put', 'Compaction', 'AuthRoleAdd']
    """
    return "Auth" + name if name.startswith(("User", "Role")) else _ETCD_NAMES.get(name, name)


def of_durations(histograms: Histograms, reader: Reader, replica: Replica) -> Iterator[Metric]:
    def outcome(failed: bool) -> dict[str, str]:
        return {"success": "false" if failed else "true"}

    def request(method: str, failed: bool) -> dict[str, str] | None:
        if not method.startswith(_TIMED_METHODS):
            return None
        return {"type": _etcd_name(method.partition("/")[2]), **outcome(failed)}

    def entry(kind: type, failed: bool) -> dict[str, str]:
        name = _etcd_name(kind.__name__.removesuffix("Request"))
        return {"version": "v3", "op": name, **outcome(failed)}

    yield _histogram(
        "etcd_server_request_duration_seconds",
        "Time from the arrival of a request to its response, by type.",
        histograms.requests,
        request,
    )
    yield _histogram(
        "etcd_server_range_duration_seconds",
        "Time to read a range, without the wait for the leader's confirmation.",
        reader.range_seconds,
        lambda _, failed: outcome(failed),
    )
    yield _histogram(
        "etcd_server_apply_duration_seconds",
        "Time to execute a committed entry, by operation.",
        replica.apply_seconds,
        entry,
    )
    yield _histogram(
        "etcd_disk_wal_write_duration_seconds",
        "Time to write one WAL batch, without the fsync.",
        histograms.wal_write,
        lambda *_: {},
    )
    yield wal_fsync(histograms)


def wal_fsync(histograms: Histograms) -> Metric:
    name, text = "etcd_disk_wal_fsync_duration_seconds", "Time to write and fsync one WAL batch."
    return _histogram(name, text, histograms.wal_fsync, lambda *_: {})


def _histogram(
    name: str,
    description: str,
    durations: Durations,
    labels_of: Callable[[Any, bool], dict[str, str] | None],
) -> Metric:
    """Keys with equal labels are added up, and keys without labels (None) are left out."""
    rows: dict[tuple[tuple[str, str], ...], list[list[float]]] = {}
    for key, failed, series in durations.all():
        if (labels := labels_of(key, failed)) is not None:
            rows.setdefault(tuple(labels.items()), []).append([*series.counts, series.seconds])
    histogram = Metric(name, description, "histogram")
    bounds = [*map(str, durations.bounds), "+Inf"]
    for pairs, alike in rows.items():
        *counts, seconds = map(sum, zip(*alike, strict=True))
        for bound, count in zip(bounds, accumulate(counts), strict=True):
            histogram.add_sample(name + "_bucket", dict(pairs, le=bound), count)
        histogram.add_sample(name + "_count", dict(pairs), sum(counts))
        histogram.add_sample(name + "_sum", dict(pairs), seconds)
    return histogram


_RPC_LABELS = "grpc_type", "grpc_service", "grpc_method"


def _rpc_labels(method: Method) -> list[str]:
    return [method.rpc.kind.value, *method.rpc.grpc_path[1:].split("/")]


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
    started = CounterMetricFamily("grpc_server_started_total", "Started RPCs.", labels=_RPC_LABELS)
    unknown = {"unary": 0, "stream": 0}  # The RPCs without a client version, as all JSON ones are.
    for method in counters.methods:
        started.add_metric(_rpc_labels(method), method.started)
        unknown["unary" if method.rpc.kind is Kind.UNARY else "stream"] += method.started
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
        kind, service, rpc = _rpc_labels(method)
        labels = f'grpc_method="{rpc}",grpc_service="{service}",grpc_type="{kind}"'
        for code, code_name in CODE_NAMES.items():
            yield f'{name}{{grpc_code="{code_name}",{labels}}} {method.handled.get(code, 0)}\n'


def _rpc_latency(counters: ApiCounters) -> Metric:
    """Merge the per-method histograms, which exist only with `--metrics=extensive`."""
    merged = Metric("grpc_server_handling_seconds", "RPC latency.", "histogram")
    for method in counters.methods:
        if method.seconds is not None:
            labels = dict(zip(_RPC_LABELS, _rpc_labels(method), strict=True))
            (histogram,) = method.seconds.collect()
            for sample in histogram.samples:
                merged.add_sample(sample.name, labels | sample.labels, sample.value)
    return merged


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
