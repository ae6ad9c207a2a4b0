"""Measures esker's CPU time per Kubernetes request, and derives how many nodes one core carries.

    python -m tests.bench.bench_kubernetes_sizing [--scale F] [--seconds N] [--rate N]

The cluster, the watches and the mix are those of bench_kubernetes.py, with the real intervals. Each
kind of request runs alone for `--seconds`, spread over three members. Its cost is the CPU time of a
member, less the idle rate, divided by the requests to the whole cluster. That includes replication
and watch events. Scans and lists are per key, and compaction is per write that it cleans up.

The estimate is linear, but a busier member batches more, so the costs only hold near `--rate`. CPU
time includes the disk threads, which can use another core. The estimate says nothing about latency.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import NamedTuple

import uvloop

from tests.bench import kubernetes_traffic as traffic
from tests.bench.bench_kubernetes import Running, restored
from tests.bench.kubernetes_traffic import ApiServers, Lists, Request, Snapshot, arrivals

BUSY = 0.7
PER_SECOND = 700
"""The default rate of each small request: that of all writes with 5,000 nodes."""


class Cost(NamedTuple):
    """`seconds` is the CPU time for one on each member. `per_second` is the rate at scale 1."""

    name: str
    seconds: list[float]
    per_second: float
    grows: bool = True


class Meter:
    """Collects the costs. `idle` is the share of a core that each member uses without requests."""

    def __init__(self, cluster: Running) -> None:
        self._cluster = cluster
        self.idle = [0.0] * len(cluster.members)
        self.costs: list[Cost] = []

    async def cpu(self, work: Awaitable[None], units: float) -> list[float]:
        before, started = self._cluster.cpu_seconds(), time.monotonic()
        await work
        await asyncio.sleep(0.2)  # The members write their databases every 100 ms.
        elapsed = time.monotonic() - started
        readings = zip(before, self._cluster.cpu_seconds(), self.idle, strict=True)
        return [max(0.0, new - old - idle * elapsed) / units for old, new, idle in readings]

    async def add(self, name: str, work: Awaitable[None], units: float, per_second: float) -> None:
        self.costs.append(Cost(name, await self.cpu(work, units), per_second))


async def in_turn(requests: list[Request]) -> None:
    for request in requests:
        await request(time.monotonic())


async def measure(cluster: Running, snapshot: Snapshot, seconds: float, rate: float) -> Meter:
    load, meter, scale = ApiServers(snapshot), Meter(cluster), snapshot.scale
    await load.connect(cluster.ports, cluster.context)
    await asyncio.sleep(seconds)
    meter.idle = await meter.cpu(asyncio.sleep(seconds), seconds + 0.2)

    def play(request: Request) -> Awaitable[None]:
        return load.play(arrivals(request, rate, seconds), time.monotonic())

    writes = sum(each.per_second for each in traffic.WATCHED)
    history = writes * scale * traffic.COMPACTION_SECONDS
    await meter.add("compaction, per write", load.compact(0, physical=True), history, writes)
    sent = rate * seconds
    for resource in traffic.RESOURCES:
        await meter.add(resource.write, play(load.writer(resource)), sent, resource.per_second)
    expiry = in_turn([load.rotate_lease] * 5)
    await meter.add("Event expiry", expiry, 5 * traffic.EVENTS_PER_LEASE, traffic.EVENTS.per_second)
    await meter.add("pod get", play(load.get), sent, traffic.GETS_PER_SECOND)
    progress = await meter.cpu(play(load.progress), sent)
    meter.costs.append(Cost("watch progress", progress, traffic.PROGRESS_PER_SECOND, grows=False))

    lists, pods = Lists(scale, cluster.context), traffic.PODS.count(scale)
    scans = [lists.scanner(traffic.PODS, port) for port in cluster.ports] * 3
    keys = sum(each.objects for each in traffic.RESOURCES) * traffic.API_SERVERS
    scanned, listed = keys / traffic.SCAN_SECONDS, traffic.PODS.objects / traffic.COMPACTION_SECONDS
    await meter.add("keys-only scan, per key", in_turn(scans), len(scans) * pods, scanned)
    await meter.add(
        "list, per pod", in_turn([lists.lister(cluster.ports[0])] * 3), 3 * pods, listed
    )
    await load.finish()
    if load.failures:
        sys.exit(f"{len(load.failures)} failures, first: {load.failures[0]}")
    return meter


def nodes_at_limit(idle: list[float], costs: list[Cost]) -> float:
    """Return the number of nodes at which the first member uses `BUSY` of a core."""

    def share(member: int, *, grows: bool) -> float:
        return sum(each.seconds[member] * each.per_second for each in costs if each.grows == grows)

    return traffic.NODES * min(
        (BUSY - idle[member] - share(member, grows=False)) / share(member, grows=True)
        for member in range(len(idle))
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--scale", type=float, default=0.1)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rate", type=float, default=PER_SECOND, help="requests per second")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        snapshot = Snapshot(Path(folder, "snapshot.db"), options.scale)
        with restored(snapshot, None) as cluster:
            meter = uvloop.run(measure(cluster, snapshot, options.seconds, options.rate))
    print(f"{'':26}{'µs of CPU each':>22}{f'with {traffic.NODES:,} nodes':>32}")
    print(f"{'':26}{'leader':>11}{'follower':>11}{'per second':>13}{'% of leader core':>19}")
    for name, (leader, *followers), per_second, _ in meter.costs:
        print(
            f"{name:26}{leader * 1e6:11.1f}{max(followers) * 1e6:11.1f}"
            f"{per_second:13.0f}{leader * per_second * 100:19.1f}"
        )
    print(f"{'idle':61}{meter.idle[0] * 100:19.1f}")
    nodes = nodes_at_limit(meter.idle, meter.costs)
    print(f"The busiest member uses {BUSY:.0%} of a core at {round(nodes, -2):,.0f} nodes.")


if __name__ == "__main__":
    main()
