"""A member's histograms, with etcd's names, buckets and labels.

They are plain lists, because those of prometheus_client cost several times as much per request.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate
from math import inf
from typing import Any

from mypy_extensions import mypyc_attr
from prometheus_client import Metric
from prometheus_client.utils import floatToGoString

from esker.protocol.rpcs import Rpc

Labels = dict[str, str]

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


def doubling(start: float, count: int) -> list[float]:
    """Return `count` bucket bounds, each twice the previous one."""
    return [start * 2**power for power in range(count)]


class Series:
    """`counts` has the number of values up to each of `bounds`, and of those above the last.

    Only one thread at a time may call `observe`.
    """

    def __init__(self, bounds: list[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        bucket = 0
        while bucket < len(self.bounds) and value > self.bounds[bucket]:
            bucket += 1
        self.counts[bucket] += 1
        self.sum += value

    def add(self, other: Series) -> None:
        self.counts = [own + more for own, more in zip(self.counts, other.counts, strict=True)]
        self.sum += other.sum

    def buckets(self) -> dict[float, int]:
        """Return the cumulative counts by upper bound."""
        return dict(zip([*self.bounds, inf], accumulate(self.counts), strict=True))


class Histogram:
    """A `Series` for each key and outcome, or without `labels`, just one.

    `labels(key, failed)` names a series in /metrics. Those with equal labels are added up, and
    those with None are left out.
    """

    def __init__(
        self,
        name: str,
        description: str,
        bounds: list[float],
        labels: Callable[[Any, bool], Labels | None] | None = None,
    ) -> None:
        self._name = name
        self._description = description
        self._bounds = bounds
        self._labels = labels
        self._succeeded: dict[Any, Series] = {} if labels else {None: Series(bounds)}
        self._failed: dict[Any, Series] = {}

    def of(self, key: object = None, failed: bool = False) -> Series:
        known = self._failed if failed else self._succeeded
        series = known.get(key)
        if series is None:
            series = known[key] = Series(self._bounds)
        return series

    def observe(self, value: float) -> None:
        self.of().observe(value)

    def buckets(self) -> dict[float, int]:
        """Like `Series.buckets`, for all series together."""
        total = Series(self._bounds)
        for series in (*self._succeeded.values(), *self._failed.values()):
            total.add(series)
        return total.buckets()

    def metric(self) -> Metric:
        merged: dict[tuple[tuple[str, str], ...], Series] = {}
        for failed, known in ((False, self._succeeded), (True, self._failed)):
            for key, series in known.items():
                labels = self._labels(key, failed) if self._labels else {}
                if labels is not None:
                    merged.setdefault(tuple(labels.items()), Series(self._bounds)).add(series)
        metric = Metric(self._name, self._description, "histogram")
        for pairs, series in merged.items():
            for bound, count in series.buckets().items():
                spelled = floatToGoString(bound).removesuffix(".0")  # type: ignore[no-untyped-call]
                metric.add_sample(self._name + "_bucket", dict(pairs, le=spelled), count)
            metric.add_sample(self._name + "_count", dict(pairs), sum(series.counts))
            metric.add_sample(self._name + "_sum", dict(pairs), series.sum)
        return metric


def _etcd_name(name: str) -> str:
    """
    >>> [_etcd_name(name) for name in ("Put", "Compact", "RoleAdd")]
    ['Put', 'Compaction', 'AuthRoleAdd']
    """
    return "Auth" + name if name.startswith(("User", "Role")) else _ETCD_NAMES.get(name, name)


def by_outcome(_key: object, failed: bool) -> Labels:
    return {"success": "false" if failed else "true"}


def by_entry(kind: type, failed: bool) -> Labels:
    name = _etcd_name(kind.__name__.removesuffix("Request"))
    return {"version": "v3", "op": name, **by_outcome(kind, failed)}


def _by_method(method: str, failed: bool) -> Labels | None:
    if not method.startswith(_TIMED_METHODS):
        return None
    return {"type": _etcd_name(method.partition("/")[2]), **by_outcome(method, failed)}


def rpc_labels(rpc: Rpc[Any, Any]) -> Labels:
    _, service, method = rpc.grpc_path.split("/")
    return {"grpc_method": method, "grpc_service": service, "grpc_type": rpc.kind.value}


@mypyc_attr(native_class=False)
class Histograms:
    """One member's histograms, except those of the replica and the reader."""

    def __init__(self) -> None:
        latency = doubling(0.001, 14)
        self.requests = Histogram(
            "etcd_server_request_duration_seconds",
            "Time from the arrival of a request to its response, by type.",
            latency,
            _by_method,
        )
        self.handling = Histogram(
            "grpc_server_handling_seconds",
            "RPC latency, with --metrics=extensive.",
            [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0],
            lambda rpc, _failed: rpc_labels(rpc),
        )
        self.wal_write = Histogram(
            "etcd_disk_wal_write_duration_seconds",
            "Time to write one WAL batch, without the fsync.",
            latency,
        )
        self.wal_fsync = Histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Time to write and fsync one WAL batch.",
            latency,
        )
        self.backend_commit = Histogram(
            "etcd_disk_backend_commit_duration_seconds", "Latency of database commits.", latency
        )
        self.defragment = Histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "Duration of defragmentations.",
            doubling(0.1, 13),
        )
        self.snapshot = Histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "Time to send a snapshot to a client.",
            doubling(0.01, 17),
        )
        self.snapshot_fsync = Histogram(
            "etcd_snap_db_fsync_duration_seconds", "Time to fsync a received snapshot.", latency
        )
        self.snapshot_save = Histogram(
            "etcd_snap_db_save_total_duration_seconds",
            "Time to receive a snapshot and make it durable.",
            doubling(0.1, 10),
        )
        self.marker_fsync = Histogram(
            "etcd_snap_fsync_duration_seconds", "Time to fsync a snapshot marker.", latency
        )
        self.compaction_pause = Histogram(
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Time for which one compaction batch blocks requests.",
            doubling(1, 13),
        )
        self.compaction_whole = Histogram(
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Total duration of compactions.",
            doubling(100, 14),
        )
        self.hash = Histogram(
            "etcd_mvcc_hash_duration_seconds",
            "Time to hash the whole database.",
            doubling(0.01, 15),
        )
        self.hash_rev = Histogram(
            "etcd_mvcc_hash_rev_duration_seconds",
            "Time to hash the history up to a revision.",
            doubling(0.01, 15),
        )
        self.lease_ttl = Histogram(
            "etcd_debugging_lease_ttl_total", "TTLs of granted leases, in seconds.", doubling(1, 24)
        )
        self.round_trips = Histogram(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to a peer.",
            doubling(0.0001, 16),
            lambda member, _failed: {"To": f"{member:x}"},
        )

    def observe_round_trip(self, member: int, seconds: float) -> None:
        self.round_trips.of(member).observe(seconds)

    def observe_snapshot(self, synced: float, whole: float) -> None:
        """Record a received snapshot's fsync time and total time, in seconds."""
        self.snapshot_fsync.observe(synced)
        self.snapshot_save.observe(whole)

    def metrics(self) -> list[Metric]:
        return [histogram.metric() for histogram in vars(self).values()]
