"""The gRPC API, under etcd's own load tool. Its connections are spread over the three members.

CPU time is that of all members.
"""

from __future__ import annotations

import re
from pathlib import Path

from tests.bench.rig import PREFIX, Rig, cpu_seconds, key, row, run
from tests.cluster.etcd_programs import REFERENCE
from tests.cluster.harness import Cluster
from tests.cluster.json_client import prefix_end

PUT = "put --key-size=32 --key-space-size=100000"


def load(rig: Rig, cluster: Cluster, words: str, clients: int, requests: int) -> None:
    """A single client talks to the leader."""
    connections = -(-clients // 8)
    before = cpu_seconds(cluster.members)
    output = run(
        Path(REFERENCE.etcd).with_name("benchmark"),
        "--endpoints=" + (cluster.endpoints if clients > 1 else cluster[0].endpoint),
        *f"--conns={connections} --clients={clients} {words}".split(),
    )
    assert "Error distribution" not in output, output[-1000:]
    rate = float(re.findall(r"Requests/sec:\s+([\d.]+)", output)[-1])
    rig.per_request(requests, requests / rate, cpu_seconds(cluster.members) - before)


@row("gRPC put, {:,} at a time", 1, 100, 1000)
def put(rig: Rig, clients: int) -> None:
    total = 3000 if clients == 1 else 30_000
    load(rig, rig.cluster(), f"{PUT} --val-size=256 --total={total}", clients, total)


@row("gRPC put with --audit-log, {:,} at a time", 1, 100, rival="no log")
def audited_put(rig: Rig, clients: int) -> None:
    cluster = rig.new_cluster(3)
    for member in cluster if rig.side == "esker" else ():
        member.flags["audit-log"] = str(member.directory / "audit.log")
    cluster.start()
    cluster.members = [cluster.wait_leader(), *cluster.followers()]
    total = 3000 if clients == 1 else 30_000
    load(rig, cluster, f"{PUT} --val-size=256 --total={total}", clients, total)


@row("gRPC put of {:,} KiB", 25)
def put_large(rig: Rig, kibibytes: int) -> None:
    total = 100_000 // kibibytes
    load(rig, rig.cluster(), f"{PUT} --val-size={kibibytes << 10} --total={total}", 16, total)


@row("gRPC get, {:,} at a time", 1, 100, 1000, consistency="l")
@row("gRPC serializable get, {:,} at a time", 100, consistency="s")
def get(rig: Rig, clients: int, consistency: str) -> None:
    total = 5000 if clients == 1 else 50_000
    words = f"range {key(7).decode()} --consistency={consistency} --total={total}"
    load(rig, rig.cluster(1000, 256), words, clients, total)


@row("gRPC list of {:,} keys", 10_000)
@row("gRPC list of {:,} keys, without values", 10_000, flag="--keys-only")
@row("gRPC count of {:,} keys", 10_000, flag="--count-only")
@row("gRPC page of 500 among {:,} keys of 2 KiB", 10_000, flag="--limit=500", value_bytes=2048)
def listing(rig: Rig, keys: int, flag: str = "", value_bytes: int = 100) -> None:
    total = max(20, 2_000_000 // keys) * (1 if flag in ("", "--keys-only") else 5)
    span = f"{PREFIX.decode()} {prefix_end(PREFIX).decode()}"
    words = f"range {span} {flag} --consistency=l --total={total}"
    load(rig, rig.cluster(keys, value_bytes), words, 2, total)


@row("gRPC txn of {:,} puts", 1, 16, 128)
def txn(rig: Rig, puts: int) -> None:
    total = 160_000 // (puts + 8)
    words = f"txn-{PUT} --val-size=256 --txn-ops={puts} --total={total}"
    load(rig, rig.cluster(), words, 64, total)


@row("gRPC STM over 4 of {:,} keys", 1000)
def stm(rig: Rig, keys: int) -> None:
    load(rig, rig.cluster(), f"stm --keys={keys} --keys-per-txn=4 --total=3000", 32, 3000)


@row("gRPC event among {:,} watchers", 1000)
def watch(rig: Rig, watchers: int) -> None:
    puts = 2_000_000 // watchers
    words = (
        f"watch --streams={watchers // 10} --watch-per-stream=10 --watched-key-total=10"
        f" --key-space-size=10 --put-total={puts} --put-rate=100000"
    )
    load(rig, rig.cluster(), words, 80, puts * watchers // 10)


@row("gRPC lease renewal, {:,} at a time", 100)
def renew(rig: Rig, clients: int) -> None:
    load(rig, rig.cluster(), "lease-keepalive --total=30000", clients, 30_000)
