"""The text of /metrics: the counters of one member. They have etcd's names, so that dashboards and
alerts for etcd work unchanged.

The parts of the member count in plain attributes, and this module reads them when a client asks for
the text. A metric whose name ends with `_total` is usually a counter, which can only grow. If the
value can fall, the metric is a gauge, as in etcd.
"""

from __future__ import annotations

import os
import resource
import sys
import time
from collections.abc import Iterator

from esker.node.api.status import CODE_NAMES, refusal
from esker.node.api.version import API_VERSION, CLUSTER_VERSION
from esker.node.member.parts import Parts
from esker.node.runtime.histograms import Histogram, Histograms
from esker.node.server.counters import ApiCounters
from esker.node.server.grpc.request import grpc_path


def render(parts: Parts, api: ApiCounters) -> bytes:
    """Return the present values in Prometheus' text format."""
    families = (
        *_raft(parts),
        *_member(parts),
        *_store(parts),
        *_operations(parts),
        *_peers(parts),
        *_api(api),
        *_process(),
        *_histograms(parts.histograms),
    )
    return "".join(family.text() for family in families).encode()


_STARTED = time.time()


class _Family:
    """One metric: its description, and a line for each of its samples. A sample is a value with
    its labels.
    """

    def __init__(self, kind: str, name: str, description: str, *labels: str) -> None:
        self._name = name
        self._labels = labels
        self._lines = [f"# HELP {name} {description}\n# TYPE {name} {kind}\n"]

    def add(self, value: float, *values: str, part: str = "") -> _Family:
        """Add a sample. `values` are the values of its first labels. `part` is the end of its
        name, which only the samples of a histogram need.
        """
        pairs = zip(self._labels, values, strict=False)
        labels = ",".join(f'{label}="{_escaped(text)}"' for label, text in pairs)
        labels = f"{{{labels}}}" if labels else ""
        self._lines.append(f"{self._name}{part}{labels} {float(value)}\n")
        return self

    def text(self) -> str:
        return "".join(self._lines)


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _counter(name: str, description: str, value: float) -> _Family:
    return _Family("counter", name, description).add(value)


def _gauge(name: str, description: str, value: float) -> _Family:
    return _Family("gauge", name, description).add(value)


def _text(name: str, description: str, label: str, text: str) -> _Family:
    """Return a metric that shows a text. The text is a label, and the value is always 1."""
    return _Family("gauge", name, description, label).add(1, text)


def _raft(parts: Parts) -> Iterator[_Family]:
    consensus, replica, reads = parts.consensus, parts.replica, parts.consensus.reads
    name = "etcd_server_"
    yield _gauge(name + "has_leader", "1 if this member knows a leader.", consensus.leader != 0)
    yield _gauge(name + "is_leader", "1 if this member leads.", consensus.is_leader)
    yield _gauge(name + "is_learner", "1 if this member has no vote.", consensus.is_learner)
    yield _counter(
        name + "leader_changes_seen_total", "Changes of the leader.", replica.leader_changes
    )
    yield _gauge(
        name + "proposals_committed_total", "Index of the last commit.", consensus.commit_index
    )
    yield _gauge(name + "proposals_applied_total", "Last applied index.", consensus.applied_index)
    yield _gauge(
        name + "proposals_pending", "Proposals that wait for apply.", len(replica.proposals)
    )
    yield _counter(
        name + "proposals_failed_total", "Failed proposals.", replica.proposals.failed_total
    )
    yield _counter(
        name + "slow_apply_total", "Batches that took long to apply.", replica.slow_applies
    )
    yield _counter(
        name + "slow_read_indexes_total",
        "Linearizable reads that had to ask the leader again.",
        reads.slow_total,
    )
    yield _counter(
        name + "read_indexes_failed_total", "Failed linearizable reads.", reads.failed_total
    )
    yield _counter(
        name + "heartbeat_send_failures_total",
        "Ticks that came too late, and their heartbeats with them.",
        parts.driver.late_ticks,
    )


def _member(parts: Parts) -> Iterator[_Family]:
    changes, name = parts.member_changes, "etcd_server_"
    yield _counter(
        name + "learner_promote_successes",
        "Learners that this member, as leader, has made voters.",
        changes.promoted_total,
    )
    refused = _Family(
        "counter", name + "learner_promote_failures", "Refused promotions by reason.", "Reason"
    )
    for error, count in changes.promotions_rejected.items():
        refused.add(count, refusal(error()).text)
    yield refused
    yield _gauge(name + "quota_backend_bytes", "Quota of the database in bytes.", parts.quota.bytes)
    compacts = parts.config.compaction[1] > 0
    yield _gauge("esker_auto_compaction_enabled", "1 if automatic compaction is on.", compacts)
    yield _text(name + "version", "Version of the API.", "server_version", API_VERSION)
    member_id = f"{parts.consensus.member_id:x}"
    yield _text(name + "id", "Id of this member.", "server_id", member_id)
    runtime = f"{sys.implementation.name} {sys.version.split()[0]}"
    yield _text(name + "go_version", "The interpreter.", "server_go_version", runtime)
    cluster = CLUSTER_VERSION[:3]
    yield _text("etcd_cluster_version", "Version of the cluster.", "cluster_version", cluster)
    yield _gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 while a received snapshot is being installed.",
        parts.replica.installing,
    )


def _store(parts: Parts) -> Iterator[_Family]:
    backend, store = parts.replica.backend, parts.replica.store.status()
    size, info = backend.size(), backend.info()
    yield _gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the database file.", size.size)
    yield _gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Size of the database file without its free pages.",
        size.in_use,
    )
    yield _gauge("etcd_mvcc_db_open_read_transactions", "Long reads of the database.", info.readers)
    yield _gauge(
        "etcd_disk_defrag_inflight",
        "1 while the database is being defragmented.",
        info.rebuilding == "defrag",
    )
    yield _gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", parts.log_bytes())
    name = "etcd_debugging_mvcc_"
    yield _gauge(name + "keys_total", "Present keys.", store.keys)
    yield _gauge(name + "current_revision", "Newest revision.", store.current_rev)
    yield _gauge(name + "compact_revision", "Last compacted revision, or -1.", store.compact_rev)
    watches = parts.watches.store.status()
    yield _gauge(name + "watcher_total", "Watchers.", watches.watchers)
    yield _gauge(name + "watch_stream_total", "Watch streams.", watches.streams)
    yield _gauge(name + "slow_watcher_total", "Watchers that lag behind.", watches.slow_watchers)
    yield _counter(name + "events_total", "Events for watchers.", watches.events_total)
    yield _gauge(
        name + "pending_events_total", "Events that are not sent yet.", watches.pending_events
    )


def _operations(parts: Parts) -> Iterator[_Family]:
    """Return the numbers of executed operations. Some of them are also shown under an older name
    of etcd.
    """
    replica, clock = parts.replica, parts.leases.clock
    counts, lessor = replica.store.counts, replica.applier.lessor
    for kind, value in (
        ("put", counts.puts),
        ("delete", counts.deletes),
        ("range", counts.ranges),
        ("txn", counts.txns),
    ):
        for name in ("etcd_mvcc_", "etcd_debugging_mvcc_"):
            yield _counter(f"{name}{kind}_total", f"Executed operations: {kind}.", value)
    name = "etcd_debugging_"
    yield _gauge(
        name + "mvcc_total_put_size_in_bytes", "Bytes of put keys and values.", counts.put_bytes
    )
    yield _counter(
        name + "mvcc_db_compaction_keys_total",
        "Rows that compactions have deleted.",
        replica.compactor.rows_deleted,
    )
    yield _gauge(name + "auth_revision", "Changes of users and roles.", parts.access.revision)
    yield _counter(name + "lease_granted_total", "Granted leases.", lessor.granted_total)
    yield _counter(name + "lease_revoked_total", "Revoked leases.", lessor.revoked_total)
    yield _counter(
        name + "lease_renewed_total", "Renewals by this member as leader.", clock.renewed_total
    )
    yield _counter(
        name + "server_lease_expired_total",
        "Leases that this member, as leader, has revoked after their time.",
        clock.expired_total,
    )


def _peers(parts: Parts) -> Iterator[_Family]:
    """Return the counters of each peer. A counter of failures appears after the first failure."""
    name, transport = "etcd_network_peer_", parts.transport
    sent = _Family("counter", name + "sent_bytes_total", "Bytes sent to a peer.", "To")
    received = _Family(
        "counter", name + "received_bytes_total", "Bytes received from a peer.", "From"
    )
    unsent = _Family("counter", name + "sent_failures_total", "Messages not sent.", "To")
    unreceived = _Family(
        "counter", name + "received_failures_total", "Snapshots not received as a whole.", "From"
    )
    both = "Local", "Remote"
    active = _Family(
        "gauge", "etcd_network_active_peers", "1 if the stream to a peer is open.", *both
    )
    lost = _Family("counter", "etcd_network_disconnected_peers_total", "Lost streams.", *both)
    local = f"{parts.consensus.member_id:x}"
    for member, counters in transport.counters.items():
        peer = f"{member:x}"
        sent.add(counters.sent_bytes, peer)
        received.add(counters.received_bytes, peer)
        if counters.dropped_messages:
            unsent.add(counters.dropped_messages, peer)
        if counters.snapshot_receive_failures:
            unreceived.add(counters.snapshot_receive_failures, peer)
        active.add(transport.active_since(member) is not None, local, peer)
        lost.add(counters.connections_lost, local, peer)
    yield from (sent, received, unsent, unreceived, active, lost)


def _api(counters: ApiCounters) -> Iterator[_Family]:
    name = "etcd_network_client_grpc_"
    yield _counter(
        name + "received_bytes_total", "Bytes of requests of clients.", counters.received_bytes
    )
    yield _counter(name + "sent_bytes_total", "Bytes of responses.", counters.sent_bytes)
    yield _counter("etcd_server_health_success", "Good answers of /health.", counters.healthy)
    yield _counter("etcd_server_health_failures", "Bad answers of /health.", counters.unhealthy)
    labels = "grpc_type", "grpc_service", "grpc_method"
    started = _Family("counter", "grpc_server_started_total", "Calls that have begun.", *labels)
    handled = _Family(
        "counter",
        "grpc_server_handled_total",
        "Ended calls by code; Canceled if the client has left.",
        *labels,
        "grpc_code",
    )
    seconds = _Family("histogram", "grpc_server_handling_seconds", "Durations.", *labels, "le")
    calls = {"unary": 0, "stream": 0}
    for method in counters.methods:
        service, call = grpc_path(method).decode()[1:].split("/")
        values = method.kind, service, call
        started.add(method.started, *values)
        calls["unary" if method.kind == "unary" else "stream"] += method.started
        if method.seconds is not None:
            _fill(seconds, method.seconds, *values)
        for code, count in method.handled.items():
            handled.add(count, *values, CODE_NAMES[code])
    yield from (started, handled, _clients(counters, calls))
    if any(method.seconds is not None for method in counters.methods):
        yield seconds


def _clients(counters: ApiCounters, calls: dict[str, int]) -> _Family:
    """Return the calls by the version of the client. `calls` has the number of all calls of each
    kind. Clients of the JSON API tell no version.
    """
    name, labels = "etcd_server_client_requests_total", ("type", "client_api_version")
    family = _Family("counter", name, "Calls by the version of the client.", *labels)
    for (kind, version), count in counters.versions.items():
        family.add(count, kind, version)
        calls[kind] -= count
    for kind, count in calls.items():
        # Health checks may have a version, but they are not among `calls`.
        family.add(max(count, 0), kind, "unknown")
    return family


def _process() -> Iterator[_Family]:
    """Return the standard process metrics. Memory and open files need /proc."""
    name = "process_"
    yield _gauge(name + "start_time_seconds", "Start of the process, in Unix time.", _STARTED)
    yield _counter(name + "cpu_seconds_total", "Processor time in seconds.", time.process_time())
    try:
        with open("/proc/self/statm") as file:
            virtual, resident = (int(n) * resource.getpagesize() for n in file.read().split()[:2])
        files = len(os.listdir("/proc/self/fd"))
    except FileNotFoundError:
        return
    yield _gauge(name + "virtual_memory_bytes", "Virtual memory in bytes.", virtual)
    yield _gauge(name + "resident_memory_bytes", "Resident memory in bytes.", resident)
    for used, limit in (("process_open_fds", "process_max_fds"), ("os_fd_used", "os_fd_limit")):
        yield _gauge(used, "Open files.", files)
        yield _gauge(limit, "Limit of open files.", resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def _histograms(histograms: Histograms) -> Iterator[_Family]:
    for each in histograms.all():
        family = _Family("histogram", each.name, each.description, "le")
        _fill(family, each)
        yield family
    round_trips = histograms.round_trips
    if round_trips:
        first = next(iter(round_trips.values()))
        family = _Family("histogram", first.name, first.description, "To", "le")
        for member, each in round_trips.items():
            _fill(family, each, f"{member:x}")
        yield family


def _fill(family: _Family, histogram: Histogram, *labels: str) -> None:
    total = 0.0
    for bound, total in histogram.buckets():
        family.add(total, *labels, bound, part="_bucket")
    family.add(total, *labels, part="_count")
    family.add(histogram.sum, *labels, part="_sum")
