"""The storage traffic of a large Kubernetes cluster, for up to a minute.

Three members with mutual TLS are restored from the same snapshot. The numbers of objects and the
rates are proportional to the number of nodes. With 5,000:

    lease renewal    5,000 nodes, each every 10 s, 500 bytes
    node status      each node every 5 minutes, 4 kB
    pod update       150,000 pods, 100 per second (*), 5 kB (*)
    pod get          100 per second (*), linearizable
    Event            50 new ones per second (*), 600 bytes, kept for an hour; 1,000 share a lease
    watches          three API servers watch leases, nodes and pods, with prev_kv; not Events
    watch progress   each API server every 100 ms, at any scale, as if a list were always waiting
    keys-only scan   each API server scans each of the four resources once a minute
    page of pods     all pods in pages of 10,000, as for a watch cache, every 5 minutes (*)
    compaction       every 5 minutes

(*) marks assumptions. The other intervals and batch sizes are Kubernetes' defaults. Every write is
a transaction that compares the mod revision, and an update reads the key if that fails.

Simplifications: values are random bytes; pods are updated but never created or deleted; leases are
revoked instead of expiring; each API server uses one member; pods are listed from the leader; and
every scan reaches the store, although an API server may serve some from its watch cache.

A run shorter than an interval still has one round of scans, one list and one compaction, so these
weigh more than in a real cluster. The snapshot holds five minutes of history for that compaction.

The load is open-loop: latency counts from when a request was due, and watch lag from when its write
was due. Both include the generator's delay. Large reads run in a second process, and
the scans that count are those of pods and Events. Memory is the
peak of the largest member. A failed request, a missed event or an election fails the row.
"""

from __future__ import annotations

import asyncio
import gc
import os
import ssl
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import uvloop

from tests.bench import kubernetes_traffic as traffic
from tests.bench.kubernetes_traffic import ApiServers, Lists, Request, Snapshot, arrivals
from tests.bench.rig import LIMIT_SECONDS, Rig, cpu_seconds, megabytes, row
from tests.cluster.certificates import Authority
from tests.cluster.harness import Member
from tests.cluster.secure import context_of, secure_cluster

SECONDS = 60.0
SMALL_REQUESTS = ("lease renewal", "node status", "pod update", "pod get", "Event")


def restored(rig: Rig, snapshot: Snapshot, authority: Authority) -> list[Member]:
    """Run three members on the snapshot. The first one leads."""
    cluster = rig.adopt(secure_cluster(rig.directory, authority, clients=True))
    with ThreadPoolExecutor() as threads:
        list(
            threads.map(lambda each: rig.restore(each, snapshot.path, "--skip-hash-check"), cluster)
        )
    for member in cluster:
        member.start()
    cluster.wait_healthy(LIMIT_SECONDS)
    os.sync()
    return [cluster.wait_leader(), *cluster.followers()]


def every(
    interval: float, phase: float, request: Request, seconds: float
) -> list[tuple[float, Request]]:
    """Schedule a request once per interval, and at least once. `phase` is between 0 and 1."""
    interval = min(interval, seconds)
    offsets = ((n + phase) * interval for n in range(int(seconds / interval) + 1))
    return [(offset, request) for offset in offsets if offset < seconds]


def large_reads(
    ports: list[int], files: list[Path], scale: float, seconds: float, start: float
) -> tuple[dict[str, list[float]], list[str]]:
    """Scan and list. Return the latencies and the failures."""
    context = ssl.create_default_context(cafile=files[0])
    context.load_cert_chain(files[1], files[2])
    load = Lists(scale, context)
    schedule = every(traffic.COMPACTION_SECONDS, 0.55, load.lister(ports[0]), seconds)
    scans = [load.scanner(each, port) for port in ports for each in traffic.RESOURCES]
    for number, scan in enumerate(scans):
        schedule += every(traffic.SCAN_SECONDS, number / len(scans), scan, seconds)
    uvloop.run(load.play(schedule, start))
    return load.latencies, load.failures


def small_requests(load: ApiServers, scale: float, seconds: float) -> list[tuple[float, Request]]:
    schedule = arrivals(load.get, traffic.GETS_PER_SECOND * scale, seconds)
    schedule += arrivals(load.progress, traffic.PROGRESS_PER_SECOND, seconds)
    for resource in traffic.RESOURCES:
        schedule += arrivals(load.writer(resource), resource.per_second * scale, seconds)
    lease_seconds = traffic.EVENTS_PER_LEASE / (traffic.EVENTS.per_second * scale)
    schedule += every(lease_seconds, 0.45, load.rotate_lease, seconds)
    return schedule + every(traffic.COMPACTION_SECONDS, 0.1, load.compact, seconds)


async def replay(
    rig: Rig, members: list[Member], snapshot: Snapshot, authority: Authority, seconds: float
) -> None:
    load, loop = ApiServers(snapshot), asyncio.get_running_loop()
    files = [authority.certificate, *authority.issue("lister")]
    ports, memory = [member.port for member in members], []

    async def sample_memory(_: float) -> None:
        memory.extend(megabytes(member.process.pid) for member in members)

    schedule = small_requests(load, snapshot.scale, seconds)
    schedule += every(0.2, 0, sample_memory, seconds)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        pool.submit(every, 1, 0, None, 1).result()  # The process imports its modules now.
        await load.connect(ports, context_of(authority, "api-server"))
        term = members[0].connect().status()["raftTerm"]
        before, start = [cpu_seconds([each]) for each in members], time.monotonic() + 0.2
        arguments = ports, files, snapshot.scale, seconds, start
        reads = loop.run_in_executor(pool, large_reads, *arguments)
        await load.play(schedule, start)
        latencies, failures = await reads
        percent = 100 / (time.monotonic() - start)
        cpu = [cpu_seconds([each]) - old for each, old in zip(members, before, strict=True)]
    await load.finish()
    assert not load.failures + failures, (load.failures + failures)[:5]
    assert members[0].connect().status()["raftTerm"] == term, "there was an election"

    latencies |= load.latencies
    latencies["request"] = [each for kind in SMALL_REQUESTS for each in latencies[kind]]
    shown = ("request", 50), ("request", 99), ("watch lag", 50), ("watch lag", 99)
    for kind, percentile in (*shown, ("page of pods", 50), ("keys-only scan", 50)):
        times = sorted(latencies[kind])
        rig.figures[f"{kind} p{percentile}, ms"] = times[len(times) * percentile // 100] * 1e3
    rig.figures["CPU, % of a core"] = sum(cpu) * percent
    rig.figures["CPU of the busiest member, % of a core"] = max(cpu) * percent
    rig.figures["memory, MB"] = max(memory)


@row("Kubernetes with {:,} nodes", 250)
def kubernetes(rig: Rig, nodes: int) -> None:
    snapshot = Snapshot(rig.directory / "snapshot.db", nodes / traffic.NODES)
    authority = Authority(rig.directory / "tls")
    members = restored(rig, snapshot, authority)
    gc.disable()  # A GC pass over the schedule would look like a pause in a member.
    rig.callback(gc.enable)
    uvloop.run(replay(rig, members, snapshot, authority, min(SECONDS, nodes / 10)))
