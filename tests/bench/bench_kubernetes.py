"""Replays the storage traffic of a large Kubernetes cluster against esker, then against etcd.

    python -m tests.bench.bench_kubernetes [--etcd PATH] [--scale F] [--seconds N] [--json FILE]

Each side is three members with mutual TLS, restored from the same snapshot, with an 8 GiB quota and
no automatic compaction. etcd must be 3.5 or later, with `etcdutl` beside it. Without `--etcd`, only
esker runs. `--scale` multiplies the numbers of objects and the rates. At scale 1:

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
was due. Both include the generator's delay, which is reported. Large reads run in a second process.
A kind with fewer than 100 requests has its maximum as p99. Memory is the peak of the largest
member; resident memory includes the mapped database file. The exit status is 1 after a failed
request, a missed event or an election.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from math import nan
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from tests.bench import kubernetes_traffic as traffic
from tests.bench.bench_cluster import environment
from tests.bench.kubernetes_traffic import ApiServers, Lists, Load, Request, Snapshot, arrivals
from tests.cluster.certificates import Authority
from tests.cluster.harness import Member
from tests.cluster.secure import context_of, secure_cluster

FLAGS = {"quota-backend-bytes": str(8 << 30), "auto-compaction-retention": "0"}
START_SECONDS = 300.0


class Running(NamedTuple):
    """A cluster under test, with the leader first, and what its clients need."""

    members: list[Member]
    authority: Authority
    context: ssl.SSLContext

    @property
    def ports(self) -> list[int]:
        return [member.port for member in self.members]

    def cpu_seconds(self) -> list[float]:
        stats = (_proc(each, "stat").rpartition(")")[2].split() for each in self.members)
        return [(int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK") for stat in stats]

    def megabytes(self, kind: str) -> float:
        """Return the largest value of a line of /proc/PID/status."""
        found = (re.findall(rf"{kind}:\s*(\d+)", _proc(each, "status")) for each in self.members)
        return max(int(each[0]) for each in found) * 1024 / 1e6

    def status(self, name: str) -> int:
        return max(int(member.connect().status()[name]) for member in self.members)


class Result(NamedTuple):
    """`figures` maps (name, unit) to a value, for which lower is better."""

    figures: dict[tuple[str, str], float]
    requests: dict[str, int]
    failures: list[str]


def _proc(member: Member, name: str) -> str:
    assert member.process is not None
    return Path(f"/proc/{member.process.pid}/{name}").read_text()


@contextmanager
def restored(snapshot: Snapshot, etcd: Path | None) -> Iterator[Running]:
    """Run three members of `etcd`, or else of esker, on the snapshot."""
    tool = [sys.executable, "-m", "esker.ctl"]
    if etcd:
        tool = [str(etcd.with_name(etcd.name.replace("etcd", "etcdutl")))]

    def restore(member: Member) -> None:
        flags = {name: member.flags[name] for name in ("initial-cluster", "initial-cluster-token")}
        flags |= {"name": member.name, "data-dir": str(member.data_dir)}
        flags |= {"initial-advertise-peer-urls": member.peer_url}
        command = [*tool, "snapshot", "restore", str(snapshot.path), "--skip-hash-check"]
        command += [f"--{name}={value}" for name, value in flags.items()]
        command += [] if etcd else ["--bump-revision=0"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        member.command = (str(etcd),) if etcd else member.command
        member.flags |= FLAGS

    with tempfile.TemporaryDirectory() as folder:
        authority = Authority(Path(folder, "tls"))
        with secure_cluster(Path(folder), authority, clients=True) as cluster:
            with ThreadPoolExecutor() as threads:
                list(threads.map(restore, cluster))
            for member in cluster:
                member.start()
            cluster.wait_healthy(START_SECONDS)
            members = [cluster.wait_leader(), *cluster.followers()]
            yield Running(members, authority, context_of(authority, "api-server"))


def every(
    interval: float, phase: float, request: Request, seconds: float
) -> list[tuple[float, Request]]:
    """Schedule a request once per interval, and at least once. `phase` is between 0 and 1."""
    interval = min(interval, seconds)
    offsets = ((n + phase) * interval for n in range(int(seconds / interval) + 1))
    return [(offset, request) for offset in offsets if offset < seconds]


def large_reads(
    ports: list[int], files: list[Path], scale: float, seconds: float, start: float
) -> tuple[dict[str, list[float]], list[str], float]:
    """Scan and list. Return the latencies, the failures and the CPU seconds that it took."""
    context = ssl.create_default_context(cafile=files[0])
    context.load_cert_chain(files[1], files[2])
    load, before = Lists(scale, context), time.process_time()
    schedule = every(traffic.COMPACTION_SECONDS, 0.55, load.lister(ports[0]), seconds)
    scans = [load.scanner(each, port) for port in ports for each in traffic.RESOURCES]
    for number, scan in enumerate(scans):
        schedule += every(traffic.SCAN_SECONDS, number / len(scans), scan, seconds)
    uvloop.run(load.play(schedule, start))
    del load.latencies["generator's delay"]
    return load.latencies, load.failures, time.process_time() - before


def small_requests(load: ApiServers, scale: float, seconds: float) -> list[tuple[float, Request]]:
    schedule = arrivals(load.get, traffic.GETS_PER_SECOND * scale, seconds)
    schedule += arrivals(load.progress, traffic.PROGRESS_PER_SECOND, seconds)
    for resource in traffic.RESOURCES:
        schedule += arrivals(load.writer(resource), resource.per_second * scale, seconds)
    lease_seconds = traffic.EVENTS_PER_LEASE / (traffic.EVENTS.per_second * scale)
    schedule += every(lease_seconds, 0.45, load.rotate_lease, seconds)
    return schedule + every(traffic.COMPACTION_SECONDS, 0.1, load.compact, seconds)


def percentiles(load: Load) -> dict[tuple[str, str], float]:
    return {
        (f"{kind}, p{percent}", "ms"): sorted(times)[len(times) * percent // 100] * 1e3
        for kind, times in sorted(load.latencies.items())
        for percent in (50, 99)
        if times and (percent == 50 or len(times) > 1)
    }


async def measure(cluster: Running, snapshot: Snapshot, seconds: float) -> Result:
    """Run the whole mix for `seconds`."""
    load, loop = ApiServers(snapshot), asyncio.get_running_loop()
    files = [cluster.authority.certificate, *cluster.authority.issue("lister")]
    anonymous: list[float] = []

    async def sample_memory(_: float) -> None:
        anonymous.append(cluster.megabytes("RssAnon"))

    schedule = small_requests(load, snapshot.scale, seconds)
    schedule += every(0.2, 0, sample_memory, seconds)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        pool.submit(percentiles, Load()).result()  # The process imports its modules now.
        await load.connect(cluster.ports, cluster.context)
        term = cluster.status("raftTerm")
        before, own, start = cluster.cpu_seconds(), time.process_time(), time.monotonic() + 0.2
        arguments = cluster.ports, files, snapshot.scale, seconds, start
        reads = loop.run_in_executor(pool, large_reads, *arguments)
        await load.play(schedule, start)
        latencies, failures, reads_cpu = await reads
        percent = 100 / (time.monotonic() - start)
        cpu = [
            (new - old) * percent for old, new in zip(before, cluster.cpu_seconds(), strict=True)
        ]
        own = time.process_time() - own + reads_cpu
    await load.finish()
    load.latencies |= latencies
    elections = cluster.status("raftTerm") - term
    figures = percentiles(load) | {
        ("CPU, all members", "% of a core"): sum(cpu),
        ("CPU, busiest member", "% of a core"): max(cpu),
        ("generator's CPU", "% of a core"): own * percent,
        ("memory, resident", "MB"): cluster.megabytes("VmHWM"),
        ("memory, anonymous", "MB"): max(anonymous),
        ("database file", "MB"): cluster.status("dbSize") / 1e6,
        ("failures", ""): len(load.failures + failures),
        ("elections", ""): elections,
    }
    requests = {kind: len(times) for kind, times in load.latencies.items()}
    return Result(figures, requests, load.failures + failures + ["an election"] * elections)


def report(results: dict[str, Result]) -> list[dict[str, Any]]:
    """Print the results side by side, and return the rows."""
    print(f"{'':44}{'samples':>9}" + "".join(f"{side:>10}" for side in results))
    rows = []
    for name, unit in results["esker"].figures:
        values = {side: each.figures.get((name, unit), nan) for side, each in results.items()}
        samples = results["esker"].requests.get(name.partition(",")[0], "")
        label = f"{name} ({unit})" if unit else name
        print(f"{label:44}{samples:>9}" + "".join(f"{each:10.1f}" for each in values.values()))
        rows.append({"name": name, "unit": unit} | {k: round(v, 2) for k, v in values.items()})
    for side, result in results.items():
        for failure, times in Counter(result.failures).most_common(5):
            print(f"{side} FAILED {times} times: {failure}")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--etcd", metavar="PATH")
    parser.add_argument("--scale", type=float, default=0.5)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    sides: dict[str, Path | None] = {"esker": None}
    if options.etcd:
        sides["etcd"] = Path(shutil.which(options.etcd) or parser.error("--etcd: no such program"))
    nodes, pods = traffic.LEASES.count(options.scale), traffic.PODS.count(options.scale)
    title = f"Kubernetes: {nodes:,} nodes and {pods:,} pods for {options.seconds:g} s"
    machine = {name: environment()[name] for name in ("python", "machine", "cores", "load")}
    print(title, machine, flush=True)
    if options.seconds < traffic.COMPACTION_SECONDS:
        print("The compaction and the list of five minutes are scaled into this shorter run.")
    gc.disable()  # A GC pass over the schedule would look like a pause in a member.
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        snapshot = Snapshot(Path(folder, "snapshot.db"), options.scale)
        for side, etcd in sides.items():
            started = time.monotonic()
            with restored(snapshot, etcd) as cluster:
                os.sync()
                print(f"{side}: ready after {time.monotonic() - started:.0f} s", flush=True)
                results[side] = uvloop.run(measure(cluster, snapshot, options.seconds))
    group = {"title": title, "environment": machine, "better": "lower", "rows": report(results)}
    if options.json:
        options.json.write_text(json.dumps(group, indent=1) + "\n")
    sys.exit(any(result.failures for result in results.values()))


if __name__ == "__main__":
    main()
