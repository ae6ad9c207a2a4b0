"""Measures one member of esker and one of etcd on the same machine, with the same million keys.

    python -m tests.bench.bench_beside_etcd [keys]

Both programs get the same requests over JSON, one after the other. The steps are: write each key
twice, in transactions of 100 puts; compact, which deletes the first value of each key; and
defragment, while another client writes a key every 5 ms. `etcd` must be on the path.
"""

from __future__ import annotations

import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tests.bench.bench_cluster import environment
from tests.cluster.client import Client, b64
from tests.cluster.etcd_programs import ANY_ETCD
from tests.cluster.harness import Cluster, Member

CONNECTIONS = 8
TXN_PUTS = 100
VALUE = bytes(range(100))
PUT_EVERY_SECONDS = 0.005
QUOTA_BYTES = 8 << 30


class Result(NamedTuple):
    """`longest_wait` is the maximum put latency during defragmentation."""

    load_seconds: float
    compaction_seconds: float
    longest_wait_seconds: float
    memory_bytes: int


def write_all(member: Member, keys: int) -> None:
    """Write each key once, over several concurrent connections."""

    def write(first: int) -> None:
        client = member.connect(60)
        for start in range(first * TXN_PUTS, keys, CONNECTIONS * TXN_PUTS):
            numbers = range(start, min(start + TXN_PUTS, keys))
            value = b64(VALUE)
            puts = [{"key": b64(b"bench/%09d" % number), "value": value} for number in numbers]
            client.call("kv/txn", {"success": [{"request_put": put} for put in puts]})

    with ThreadPoolExecutor(CONNECTIONS) as threads:
        list(threads.map(write, range(CONNECTIONS)))


def longest_wait_during_defragmentation(member: Member) -> float:
    """Keep writing a key until defragmentation finishes. Return the maximum write latency."""
    ended = threading.Event()

    def defragment() -> None:
        try:
            member.connect(600).call("maintenance/defragment", {})
        finally:
            ended.set()

    writer, longest = member.connect(600), 0.0
    with ThreadPoolExecutor(1) as thread:
        defragmentation = thread.submit(defragment)
        while not ended.is_set():
            started = time.perf_counter()
            writer.call("kv/put", {"key": b64(b"probe"), "value": b64(b"v")})
            longest = max(longest, time.perf_counter() - started)
            time.sleep(PUT_EVERY_SECONDS)
        defragmentation.result()
    return longest


def memory(member: Member) -> int:
    """Return the resident memory of the process, in bytes."""
    assert member.process is not None
    status = Path(f"/proc/{member.process.pid}/status").read_text()
    line = next(each for each in status.splitlines() if each.startswith("VmRSS:"))
    return int(line.split()[1]) * 1024


def measure(command: tuple[str, ...], keys: int) -> Result:
    """Run all steps against a fresh member started with `command`."""
    flags = {"quota-backend-bytes": str(QUOTA_BYTES), "auto-compaction-retention": "0"}
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), 1, flags) as cluster:
        member = cluster[0]
        member.command = command
        cluster.start()
        started = time.perf_counter()
        write_all(member, keys)
        write_all(member, keys)
        loaded = time.perf_counter()
        client: Client = member.connect(600)
        client.call("kv/compaction", {"revision": client.revision(), "physical": True})
        compacted = time.perf_counter()
        longest = longest_wait_during_defragmentation(member)
        return Result(loaded - started, compacted - loaded, longest, memory(member))


def main() -> None:
    keys = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000
    etcd = ANY_ETCD.etcd
    if not etcd:
        sys.exit("etcd is not on the path; Debian's package is etcd-server")
    print(environment() | {"keys": keys, "value_bytes": len(VALUE)})
    print(f"{'':<7}{'write each twice':>17}{'compact':>10}{'longest wait':>14}{'memory':>10}")
    for name, command in (("esker", Member.command), ("etcd", (etcd,))):
        result = measure(command, keys)
        print(
            f"{name:<7}{result.load_seconds:>15.1f} s{result.compaction_seconds:>8.1f} s"
            f"{result.longest_wait_seconds * 1e3:>11.0f} ms{result.memory_bytes >> 20:>6} MiB",
            flush=True,
        )


if __name__ == "__main__":
    main()
