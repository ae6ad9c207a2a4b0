"""A member's histograms, with etcd's names and buckets."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from mypy_extensions import mypyc_attr
from prometheus_client import Histogram, Metric, values

__all__ = ["Durations", "Histogram", "Histograms", "Series", "call_seconds", "doubling"]

# If the member inherits PROMETHEUS_MULTIPROC_DIR, say from an application's test suite, the library
# would write our values into that application's metric files.
values.ValueClass = values.MutexValue


def doubling(start: float, count: int) -> tuple[float, ...]:
    """Return `count` bucket bounds, each twice the previous one."""
    return tuple(start * 2**power for power in range(count))


def _histogram(name: str, description: str, start: float, count: int, *labels: str) -> Histogram:
    """The `count` bounds double from `start`."""
    # Not in the global registry, because tests run several members in one process.
    return Histogram(name, description, labels, registry=None, buckets=doubling(start, count))


def call_seconds() -> Histogram:
    buckets = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
    return Histogram("grpc_server_handling_seconds", "RPC latency.", registry=None, buckets=buckets)


class Series:
    """A histogram for the hot path, where a `Histogram` would cost several times as much.

    `counts` has the number of durations in each of `buckets` buckets, whose bounds double from
    `start` seconds, and of those above the last. Only one thread may call `observe`.
    """

    def __init__(self, start: float, buckets: int) -> None:
        self.counts = [0] * (buckets + 1)
        self.seconds = 0.0
        self._start = start

    def observe(self, seconds: float) -> None:
        bucket, bound = 0, self._start
        while seconds > bound and bucket < len(self.counts) - 1:
            bucket, bound = bucket + 1, 2 * bound
        self.counts[bucket] += 1
        self.seconds += seconds


class Durations:
    """A `Series` for each key and outcome. `node/member/metrics.py` turns those into labels."""

    def __init__(self, start: float, count: int) -> None:
        self.bounds = doubling(start, count)
        self._start = start
        self._succeeded: dict[Any, Series] = {}
        self._failed: dict[Any, Series] = {}

    def of(self, key: object = None, failed: bool = False) -> Series:
        known = self._failed if failed else self._succeeded
        series = known.get(key)
        if series is None:
            series = known[key] = Series(self._start, len(self.bounds))
        return series

    def all(self) -> list[tuple[Any, bool, Series]]:
        return [
            (key, known is self._failed, series)
            for known in (self._succeeded, self._failed)
            for key, series in known.items()
        ]


@mypyc_attr(native_class=False)
class Histograms:
    """One member's histograms, except those of the RPC methods, the replica and the reader.

    `collect` leaves out the `Durations`. The others are thread-safe.
    """

    def __init__(self) -> None:
        self.requests = Durations(0.001, 14)
        self.wal_write = Durations(0.001, 14)
        self.wal_fsync = Durations(0.001, 14)
        self.backend_commit = _histogram(
            "etcd_disk_backend_commit_duration_seconds", "Latency of database commits.", 0.001, 14
        )
        self.defragment = _histogram(
            "etcd_disk_backend_defrag_duration_seconds", "Duration of defragmentations.", 0.1, 13
        )
        self.snapshot = _histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "Time to send a snapshot to a client.",
            0.01,
            17,
        )
        self.snapshot_fsync = _histogram(
            "etcd_snap_db_fsync_duration_seconds", "Time to fsync a received snapshot.", 0.001, 14
        )
        self.snapshot_save = _histogram(
            "etcd_snap_db_save_total_duration_seconds",
            "Time to receive a snapshot and make it durable.",
            0.1,
            10,
        )
        self.marker_fsync = _histogram(
            "etcd_snap_fsync_duration_seconds", "Time to fsync a snapshot marker.", 0.001, 14
        )
        self.compaction_pause = _histogram(
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Time for which one compaction batch blocks requests.",
            1,
            13,
        )
        self.compaction_whole = _histogram(
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Total duration of compactions.",
            100,
            14,
        )
        self.hash = _histogram(
            "etcd_mvcc_hash_duration_seconds", "Time to hash the whole database.", 0.01, 15
        )
        self.hash_rev = _histogram(
            "etcd_mvcc_hash_rev_duration_seconds",
            "Time to hash the history up to a revision.",
            0.01,
            15,
        )
        self.lease_ttl = _histogram(
            "etcd_debugging_lease_ttl_total", "TTLs of granted leases, in seconds.", 1, 24
        )
        self.round_trips = _histogram(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to a peer.",
            0.0001,
            16,
            "To",
        )

    def observe_round_trip(self, member: int, seconds: float) -> None:
        self.round_trips.labels(f"{member:x}").observe(seconds)

    def observe_snapshot(self, synced: float, whole: float) -> None:
        """Record a received snapshot's fsync time and total time, in seconds."""
        self.snapshot_fsync.observe(synced)
        self.snapshot_save.observe(whole)

    def collect(self) -> Iterator[Metric]:
        for histogram in vars(self).values():
            if isinstance(histogram, Histogram):
                yield from histogram.collect()
