"""Measures `snapshot save` from a member with a large database, and its effect on puts.

    python -m tests.bench.bench_snapshot [rows] [bytes per value]

The default is 1 GB, which needs about 7 GB of disk space. One client alternates puts and
serializable reads, first alone and then during each download. A read touches no disk, so its
maximum shows how long the member's event loop stalled.

eskerctl saves to the member's own disk. etcdctl saves to /dev/shm, because it syncs the whole file
at once, which would stall any server on that disk.
"""

from __future__ import annotations

import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from esker.bbolt.writer import BboltWriter
from esker.mvcc.record import encode_put, message_of
from esker.mvcc.revision import row_key
from tests.cluster.client import Client
from tests.cluster.eskerctl import environment
from tests.cluster.etcd_programs import ANY_ETCD
from tests.cluster.harness import Cluster, Member

IDLE_SECONDS = 3.0
ESKERCTL = (sys.executable, "-m", "esker.ctl")
PREPARING = "etcd_disk_backend_snapshot_duration_seconds_sum"


def write_database(path: Path, rows: int, value_bytes: int, *, shuffled: bool = False) -> None:
    """Write an etcd database with one revision of each key, created in order unless `shuffled`."""
    numbers = random.Random(1).sample(range(rows), rows) if shuffled else range(rows)

    def revisions() -> Iterator[tuple[bytes, bytes]]:
        for main, number in enumerate(numbers, 2):
            key = row_key(main, 0)
            put = encode_put(b"/key/%09d" % number, bytes(value_bytes), main, main, 1, 0)
            yield key, message_of(key, put)

    with path.open("wb") as file:
        writer = BboltWriter(file)
        writer.add_bucket(b"key", revisions())
        writer.finish()


def run(*command: str) -> None:
    subprocess.run(command, env=environment(), check=True, capture_output=True)


def restore(member: Member, file: Path) -> None:
    run(
        *ESKERCTL,
        *("snapshot", "restore", str(file), "--skip-hash-check", "--name", member.name),
        *("--data-dir", str(member.data_dir)),
        *("--initial-cluster", member.flags["initial-cluster"]),
        *("--initial-advertise-peer-urls", member.peer_url, "--bump-revision=0"),
    )


@contextmanager
def timed(what: str) -> Iterator[None]:
    start = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - start:.1f} s", flush=True)


def latencies(client: Client, done: Callable[[], bool]) -> str:
    puts, reads = [], []
    while not done():
        start = time.monotonic()
        client.put(b"probe", b"value")
        middle = time.monotonic()
        client.get(b"probe", serializable=True)
        puts.append(middle - start)
        reads.append(time.monotonic() - middle)
        time.sleep(0.005)
    return f"put {summary(puts)}; read {summary(reads)}"


def summary(seconds: list[float]) -> str:
    ms = sorted(1000 * each for each in seconds)
    return f"median {ms[len(ms) // 2]:.1f}, p99 {ms[len(ms) * 99 // 100]:.1f}, max {ms[-1]:.0f} ms"


def main(rows: int = 1_000_000, value_bytes: int = 1000) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
        Cluster(Path(directory), 1) as cluster,
    ):
        member, file = cluster[0], Path(directory, "snapshot.db")
        write_database(file, rows, value_bytes)
        with timed("snapshot restore"):
            restore(member, file)
        file.unlink()
        member.flags["quota-backend-bytes"] = str(8 << 30)
        member.start()
        member.wait_healthy(300)
        end = time.monotonic() + IDLE_SECONDS
        print("idle:", latencies(member.client, lambda: time.monotonic() > end), flush=True)
        for name, program, folder in (
            ("etcdctl", (ANY_ETCD.etcdctl,), memory),
            ("eskerctl", ESKERCTL, directory),
        ):
            file = Path(folder, "snapshot.db")
            before = member.client.metrics()[PREPARING]
            save = (*program, "--endpoints", member.client_url, "snapshot", "save", str(file))
            with timed(f"{name} snapshot save"), ThreadPoolExecutor() as pool:
                saving = pool.submit(run, *save)
                print("saving:", latencies(member.client, saving.done))
                saving.result()
            waited = member.client.metrics()[PREPARING] - before
            print(f"{file.stat().st_size / 1e9:.2f} GB, first byte after {waited:.1f} s")
            file.unlink()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
