"""Measures the time from killing the leader to the first acknowledged write, over JSON and gRPC.

    python -m tests.bench.bench_failover [kills]

The three members use default settings. Both clients put keys sequentially through the same
follower. Only puts issued after the leader has exited count, so the time includes waiting for the
response to the put that the leader left unfinished.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import median

from tests.bench.bench_cluster import environment
from tests.cluster.client import ApiError, Client
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import START_SECONDS, Cluster, Member, Overdue

WARM_UP_SECONDS = 2.5
"""A member backs off before redialing if a connection breaks soon after it was opened."""

RETRY_SECONDS = 0.002


def write_until_replaced(client: Client, leader: Member) -> float:
    """Return when a put issued after the leader's death was first acknowledged."""
    deadline = time.perf_counter() + START_SECONDS
    with closing(client):
        while time.perf_counter() < deadline:
            counts = not leader.running
            try:
                client.put(b"bench", b"x")
            except ApiError:
                time.sleep(RETRY_SECONDS)
            else:
                if counts:
                    return time.perf_counter()
    raise Overdue("no write was acknowledged after the kill")


def measure(cluster: Cluster) -> list[float]:
    """Kill the leader once. Return the seconds for JSON and for gRPC."""
    leader, url = cluster.wait_leader(), cluster.followers()[0].client_url
    assert leader.process is not None
    with ThreadPoolExecutor() as pool:
        ends = [
            pool.submit(write_until_replaced, kind(url), leader) for kind in (Client, GrpcClient)
        ]
        time.sleep(WARM_UP_SECONDS)
        killed = time.perf_counter()
        leader.process.kill()
    leader.wait_exit()
    return [end.result() - killed for end in ends]


def show(name: object, over_json: float, over_grpc: float) -> None:
    print(f"{name:<8}{over_json * 1e3:>9.1f}{over_grpc * 1e3:>9.1f}", flush=True)


def main() -> None:
    kills = int(sys.argv[1]) if len(sys.argv) > 1 else 10
    print(json.dumps(environment() | {"value_bytes": 1, "keys": 1}))
    print(f"{'kill':<8}{'JSON ms':>9}{'gRPC ms':>9}")
    rows = []
    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory)) as cluster:
        for number in range(1, kills + 1):
            rows.append(measure(cluster.start()))
            show(number, *rows[-1])
    for summary in (median, max):
        show(summary.__name__, *map(summary, zip(*rows, strict=True)))


if __name__ == "__main__":
    main()
