"""Measures the repair of a wiped member with many keys, and the latency of puts meanwhile.

    python -m tests.bench.bench_repair [keys]

One client puts keys sequentially through the leader. The time runs from the start of the wiped
follower until it votes again.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from esker.mvcc.backend import KEY
from esker.mvcc.lmdb.files import write_file
from esker.mvcc.overlay import Row
from esker.mvcc.record import encode_put
from esker.mvcc.revision import row_key
from esker.node.apply.schema import TABLES
from esker.node.files.restore import restore_snapshot
from tests.bench.bench_cluster import environment
from tests.cluster.harness import Cluster, Member, wait_until
from tests.cluster.storage_faults import all_vote

KEYS = 1_000_000
VALUE = b"v" * 100
BEFORE_SECONDS = 5.0
LIMIT_SECONDS = 600.0


def fill(cluster: Cluster, snapshot: Path, keys: int) -> None:
    def rows(table: str) -> Iterator[Row]:
        for revision in range(2, keys + 2) if table == KEY else ():
            key = b"/registry/pods/default/%08d" % revision
            yield row_key(revision, 0), encode_put(key, VALUE, revision, revision, 1, 0)

    write_file(str(snapshot), keys * len(VALUE), TABLES, rows)
    for member in cluster:
        restore_snapshot(
            str(snapshot),
            name=member.name,
            data_dir=str(member.data_dir),
            wal_dir="",
            initial_cluster=member.flags["initial-cluster"],
            initial_cluster_token=member.flags["initial-cluster-token"],
            initial_advertise_peer_urls=member.peer_url,
        )
        member.start()
    cluster.wait_healthy(LIMIT_SECONDS)


def show_puts(name: str, member: Member, meanwhile: Callable[[], None]) -> None:
    """Put keys until `meanwhile` returns. A put that fails ends the benchmark."""
    client, seconds = member.connect(), []
    with ThreadPoolExecutor() as pool:
        work = pool.submit(meanwhile)
        while not work.done():
            started = time.perf_counter()
            client.put(b"bench", VALUE)
            seconds.append(time.perf_counter() - started)
        work.result()
    seconds.sort()
    shown = (seconds[int(share * (len(seconds) - 1))] * 1e3 for share in (0.5, 0.99, 1))
    print(f"{name:<8}{sum(seconds):>9.1f}{len(seconds):>9}", *(f"{ms:>8.1f}" for ms in shown))


def main() -> None:
    keys = int(sys.argv[1]) if len(sys.argv) > 1 else KEYS
    with tempfile.TemporaryDirectory() as root, Cluster(Path(root)) as cluster:
        snapshot = Path(root, "snapshot.db")
        fill(cluster, snapshot, keys)
        sizes = {"keys": keys, "value_bytes": len(VALUE), "bytes": snapshot.stat().st_size}
        print(json.dumps(environment() | sizes))
        leader, victim = cluster.wait_leader(), cluster.followers()[0]

        def repair() -> None:
            victim.start()
            wait_until("it votes again", lambda: all_vote(cluster), LIMIT_SECONDS)

        print(f"{'':<8}{'seconds':>9}{'puts':>9}{'p50 ms':>9}{'p99 ms':>9}{'max ms':>9}")
        show_puts("before", leader, lambda: time.sleep(BEFORE_SECONDS))
        victim.kill()
        victim.wipe()
        show_puts("repair", leader, repair)
        assert victim.client.prefix(b"/registry/", count_only=True).count == keys


if __name__ == "__main__":
    main()
