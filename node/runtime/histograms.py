"""Histograms of durations and sizes. The parts of a member fill them, and /metrics shows them.

A histogram counts how many values lie in each of several ranges, its buckets. `observe` adds a
value. It takes only a few additions, and any thread may call it. If /metrics reads a histogram
during an `observe`, it may show that value only at the next reading.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence


def doubling(start: float, count: int) -> tuple[float, ...]:
    """Return `count` upper bounds. Each bound is twice the previous bound."""
    return tuple(start * 2**power for power in range(count))


class Histogram:
    """The number of values in each bucket, and the sum of all values.

    Each value is counted in one bucket only. The last bucket has no upper bound.
    """

    __slots__ = ("bounds", "counts", "description", "name", "sum")

    def __init__(self, name: str, description: str, bounds: Sequence[float]) -> None:
        self.name = name
        self.description = description
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def buckets(self) -> list[tuple[str, float]]:
        """Return (upper bound, number of values up to this bound) for each bucket, as Prometheus
        expects them.
        """
        total = 0
        rows = []
        for bound, count in zip([*map(str, self.bounds), "+Inf"], self.counts, strict=True):
            total += count
            rows.append((bound, float(total)))
        return rows


def call_seconds() -> Histogram:
    """Return an empty histogram for the calls of one method. The bounds are those of etcd."""
    bounds = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
    return Histogram("grpc_server_handling_seconds", "Duration of calls.", bounds)


class Histograms:
    """All histograms of one member, with etcd's names.

    `round_trips` has one histogram for each peer, by its member id.
    """

    def __init__(self) -> None:
        disk = doubling(0.001, 14)
        self.wal_fsync = Histogram(
            "etcd_disk_wal_fsync_duration_seconds", "Write and sync of one batch of the log.", disk
        )
        self.backend_commit = Histogram(
            "etcd_disk_backend_commit_duration_seconds", "One transaction of the database.", disk
        )
        self.defragment = Histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "Rewriting the database without its free pages.",
            doubling(0.1, 13),
        )
        self.snapshot = Histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "Copying the database for a stream.",
            doubling(0.01, 17),
        )
        self.snapshot_fsync = Histogram(
            "etcd_snap_db_fsync_duration_seconds", "Sync of a received snapshot.", disk
        )
        self.snapshot_save = Histogram(
            "etcd_snap_db_save_total_duration_seconds",
            "A received snapshot, from its first byte until it is durable.",
            doubling(0.1, 10),
        )
        self.marker_fsync = Histogram(
            "etcd_snap_fsync_duration_seconds", "Sync of a mark that the log is cut at.", disk
        )
        self.compaction_pause = Histogram(
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "One step of a compaction, during which nothing else runs.",
            doubling(1, 13),
        )
        self.compaction_whole = Histogram(
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "A compaction from its first step to the durable last one.",
            doubling(100, 14),
        )
        self.hash = Histogram(
            "etcd_mvcc_hash_duration_seconds", "Hash of the whole database.", doubling(0.01, 15)
        )
        self.hash_rev = Histogram(
            "etcd_mvcc_hash_rev_duration_seconds",
            "Hash of the history up to a revision.",
            doubling(0.01, 15),
        )
        self.lease_ttl = Histogram(
            "etcd_debugging_lease_ttl_total",
            "Seconds that leases are granted for.",
            doubling(1, 24),
        )
        self.round_trips: dict[int, Histogram] = {}

    def observe_round_trip(self, member: int, seconds: float) -> None:
        """Add the time between a test message to the peer `member` and its answer."""
        histogram = self.round_trips.get(member)
        if histogram is None:
            histogram = self.round_trips[member] = Histogram(
                "etcd_network_peer_round_trip_time_seconds",
                "A probe of a peer, there and back.",
                doubling(0.0001, 16),
            )
        histogram.observe(seconds)

    def observe_snapshot(self, synced: float, whole: float) -> None:
        """Add the durations for one received snapshot: of its sync, and of the whole reception."""
        self.snapshot_fsync.observe(synced)
        self.snapshot_save.observe(whole)

    def all(self) -> Iterator[Histogram]:
        """Return all histograms except `round_trips`."""
        return (value for value in vars(self).values() if isinstance(value, Histogram))
