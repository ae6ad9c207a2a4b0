"""A member's recent load, latency and size, for the console's charts and its growth forecast.

Every ten seconds, the counters and histograms behind /metrics are read, and the differences are
stored in ring buffers. A restart clears the history.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from esker.node.activity.observer import Observer
from esker.node.replication.replica import Replica
from esker.node.runtime.histograms import Histograms
from esker.node.runtime.quantile import Buckets, quantile, since
from esker.node.server.counters import ApiCounters
from esker.protocol.status import OK

STEP_SECONDS = 10
RINGS = {"hour": (1, 360), "day": (12, 720)}
"""The steps per point and the number of points of each ring. Together they take about 0.4 MB."""

_READS = ("KV/Range",)
_WRITES = ("KV/Put", "KV/DeleteRange", "KV/Txn")


class Reading(NamedTuple):
    """A member's figures at `time` (event loop seconds), by column name.

    A point shows `totals` as rates per second, `histograms` as the p99 in seconds (None without
    observations), and `sizes` as they are.
    """

    time: float
    totals: Mapping[str, int]
    histograms: Mapping[str, Buckets]
    sizes: Mapping[str, int]


def read(
    replica: Replica, histograms: Histograms, api: ApiCounters, observer: Observer, now: float
) -> Reading:
    methods = [method for method in api.methods if method.rpc.name in _READS + _WRITES]
    calls = {method.rpc.name: sum(method.handled.values()) for method in methods}
    size = replica.backend.size()
    return Reading(
        now,
        totals={
            "reads": sum(calls[name] for name in _READS),
            "writes": sum(calls[name] for name in _WRITES),
            "errors": sum(calls.values()) - sum(method.handled[OK] for method in methods),
            "revisions": replica.store.current_rev,
        },
        histograms={
            "request": observer.latencies.buckets(),
            "round_trip": histograms.round_trips.buckets(),
            "fsync": histograms.wal_fsync.buckets(),
            "commit": histograms.backend_commit.buckets(),
        },
        sizes={"in_use": size.in_use, "file": size.size},
    )


class History:
    def __init__(self) -> None:
        self._readings: deque[Reading] = deque(maxlen=1 + max(n for n, _ in RINGS.values()))
        self._steps = 0
        self._columns: list[str] = []
        self._rings: dict[str, deque[tuple[float | None, ...]]] = {
            name: deque(maxlen=points) for name, (_, points) in RINGS.items()
        }

    def is_due(self, now: float) -> bool:
        return not self._readings or now >= self._readings[-1].time + STEP_SECONDS

    def add(self, reading: Reading) -> None:
        self._readings.append(reading)
        self._columns = ["time", *reading.totals, *reading.histograms, *reading.sizes]
        for name, (steps, _) in RINGS.items():
            if self._steps and self._steps % steps == 0:
                self._rings[name].append(_point(self._readings[-1 - steps], reading))
        self._steps += 1

    def page(self, now: float) -> Mapping[str, object]:
        """Return /debug/history. A ring lists its points oldest first, as values for `columns`.

        Times are meaningful only relative to `now`, so the browser's clock need not agree.
        """
        rings = {name: list(points) for name, points in self._rings.items()}
        return {"now": round(now, 1), "columns": self._columns, **rings}


def _point(before: Reading, now: Reading) -> tuple[float | None, ...]:
    seconds = now.time - before.time
    rates = [(total - before.totals[name]) / seconds for name, total in now.totals.items()]
    p99s = [
        quantile(0.99, since(before.histograms[name], buckets))
        for name, buckets in now.histograms.items()
    ]
    return (
        round(now.time, 1),
        *(round(rate, 2) for rate in rates),
        *(p99 and round(p99, 5) for p99 in p99s),
        *now.sizes.values(),
    )
