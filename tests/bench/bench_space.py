"""Measures how fast `eskerctl space` analyses a large database, and how much memory it takes.

    python -m tests.bench.bench_space [revisions] [bytes per value] [directory]

First it writes a database in etcd's format, and converts it to esker's. Both stay in the directory,
if one is given, and are used again by the next run. 10,000,000 revisions with 200 bytes each are
2.9 GB.

A member analyses its database with one process, and `eskerctl` a large file with two. The speed
counts the whole command. It depends on the processor, so the first line has the time of a simple
loop, which is about 0.3 s on an idle processor of 2023.

The last rows show the effect on clients: the latency of puts to a member that has this database,
without an analysis and during one. The two take turns, and each figure is the median of its turns.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from esker.bbolt.writer import BboltWriter
from esker.mvcc.revision import row_key, tombstone_key
from esker.node.files.etcd_files.convert import to_esker
from tests.bench.bench_cluster import environment, measure
from tests.cluster.harness import ROOT, Cluster

REVISIONS = 1_000_000
VALUE_BYTES = 200
KEYS = 200_000
HOT_KEYS = 1000
PUT_SECONDS = 1.0
TURNS = 9
CONNECTIONS = (16, 1)
LOCK = b"/locks/694d7a2b3c4d5e6f"

Row = tuple[bytes, bytes]


def varint(number: int) -> bytes:
    text = bytearray()
    while number > 127:
        text.append(number & 127 | 128)
        number >>= 7
    text.append(number)
    return bytes(text)


def rows(revisions: int, value_bytes: int) -> Iterator[Row]:
    """Yield the rows of etcd's `key` bucket.

    Half of the writes go to a few hot keys, a lock is polled in a loop, and all values differ.
    """
    choose = random.Random(1)
    pool = choose.randbytes(1 << 20)
    number = choose.random
    end = b"\x2a" + varint(value_bytes)
    created: dict[bytes, tuple[int, int]] = {}
    for main in range(2, revisions + 2):
        draw = number()
        if draw < 0.04:
            if created.pop(LOCK, None):
                yield tombstone_key(main, 0), b"\x0a" + varint(len(LOCK)) + LOCK
                continue
            key, value = LOCK, b""
        else:
            of = HOT_KEYS if draw < 0.5 else KEYS
            key = b"/registry/pods/shop-%d/pod-%06d" % (of, int(number() * of))
            at = int(number() * (len(pool) - value_bytes))
            value = end + pool[at : at + value_bytes]
        first, version = created.get(key, (main, 0))
        created[key] = first, version + 1
        numbers = b"\x10%b\x18%b\x20%b" % (varint(first), varint(main), varint(version + 1))
        yield row_key(main, 0), b"\x0a" + varint(len(key)) + key + numbers + value


def write_databases(directory: Path, revisions: int, value_bytes: int) -> tuple[Path, Path]:
    name = f"{revisions}-{value_bytes}"
    directory.mkdir(parents=True, exist_ok=True)
    etcd, esker = directory / f"{name}.etcd", directory / f"{name}.esker"
    if not esker.exists():
        with etcd.open("wb") as file:
            writer = BboltWriter(file)
            writer.add_bucket(b"key", rows(revisions, value_bytes))
            writer.add_bucket(b"meta", [])
            writer.finish()
        to_esker(str(etcd), str(esker), lambda *_: None)
    return etcd, esker


class Cost(NamedTuple):
    """The cost of one command: total `cpu` time of its processes, and the peak RSS of the largest
    (`memory`, in bytes).
    """

    seconds: float
    cpu: float
    memory: int


def loop_seconds() -> float:
    """The CPU time of ten million loop iterations."""
    started = time.process_time()
    for _ in range(10_000_000):
        pass
    return time.process_time() - started


def run(*arguments: str) -> Cost:
    """Run an esker command to completion."""
    started = time.monotonic()
    command = [sys.executable, "-m", *arguments]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    assert process.returncode == 0, f"the analysis failed: {process.returncode}"
    seconds = time.monotonic() - started
    return Cost(seconds, usage.ru_utime + usage.ru_stime, usage.ru_maxrss << 10)


def effect_on_puts(esker: Path, directory: Path) -> None:
    """Print the put latency with and without a concurrent analysis."""
    flags = {"quota-backend-bytes": str(64 << 30), "auto-compaction-retention": "0"}
    with Cluster(directory / "cluster", 1, flags) as cluster:
        member = cluster[0]
        arguments = (
            *("snapshot", "restore", str(esker), "--skip-hash-check", "--name", member.name),
            *("--data-dir", str(member.data_dir), "--initial-cluster-token", "test"),
            *("--initial-cluster", member.flags["initial-cluster"]),
            *("--initial-advertise-peer-urls", member.peer_url, "--bump-revision=0"),
        )
        command = [sys.executable, "-m", "esker.ctl", *arguments]
        subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
        member.start()
        member.wait_healthy(seconds=600)
        command = [sys.executable, "-m", "esker.analyzer", str(member.data_dir), ""]
        for connections in CONNECTIONS:
            with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as analysis:
                try:
                    take_turns(cluster, analysis, connections)
                finally:
                    analysis.kill()


def take_turns(cluster: Cluster, analysis: subprocess.Popen[bytes], connections: int) -> None:
    without, during = [], []
    for _ in range(TURNS):
        for found, number in ((without, signal.SIGSTOP), (during, signal.SIGCONT)):
            analysis.send_signal(number)
            found.append(asyncio.run(measure(cluster, "put", connections, PUT_SECONDS)))
    if analysis.poll() is not None:
        print("the analysis ended before the last turn: use more revisions")
    for name, found in (("without", without), ("during", during)):
        print(
            f"puts of {connections} clients {name} an analysis:"
            f" {median(row.requests / row.seconds for row in found):,.0f} per second,"
            f" p50 {median(row.p50 for row in found) * 1e3:.2f} ms,"
            f" p99 {median(row.p99 for row in found) * 1e3:.2f} ms"
        )


def main() -> None:
    revisions, value_bytes = map(int, (*sys.argv[1:3], REVISIONS, VALUE_BYTES)[:2])
    print(json.dumps({**environment(), "loop_seconds": round(loop_seconds(), 2)}))
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(sys.argv[3] if len(sys.argv) > 3 else temporary)
        files = write_databases(directory, revisions, value_bytes)
        for path in files:
            cost = run("esker.ctl", "space", "--from", str(path))
            print(
                f"{path.suffix[1:]}: {path.stat().st_size / 1e9:.2f} GB, {cost.seconds:.1f} s,"
                f" {cost.cpu:.1f} s of CPU, {revisions / cost.seconds:,.0f} revisions/s,"
                f" {cost.memory / 1e6:.0f} MB of memory"
            )
        effect_on_puts(files[1], Path(temporary))


if __name__ == "__main__":
    main()
