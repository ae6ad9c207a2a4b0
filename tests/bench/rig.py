"""What the benchmark's rows share: their registry, clusters with keys, and ways to measure."""

from __future__ import annotations

import random
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from threading import Event
from typing import NamedTuple

from tests.cluster.eskerctl import environment
from tests.cluster.etcd_programs import REFERENCE
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import b64

FLAGS = {"quota-backend-bytes": str(8 << 30), "auto-compaction-retention": "0"}
LIMIT_SECONDS = 600.0
PREFIX = b"/key/"
ESKERCTL = (sys.executable, "-m", "esker.ctl")


class Row(NamedTuple):
    """`run(rig, size)` measures one side. `name` has `{}` for the size, and `rival` is what esker
    is compared with, if anything.
    """

    name: str
    sizes: tuple[int, ...]
    rival: str
    run: Callable[[Rig, int], None]


ROWS: list[Row] = []


def row(name: str, *sizes: int, rival: str = "etcd", **arguments: object) -> Callable:
    """Register a row. Its sizes are the usual one and ten times that, unless several are given."""

    def register(run: Callable) -> Callable:
        every = tuple(dict.fromkeys(sizes)) if len(sizes) > 1 else (sizes[0], 10 * sizes[0])
        ROWS.append(Row(name, every, rival, partial(run, **arguments)))
        return run

    return register


def key(number: int) -> bytes:
    return PREFIX + b"%03d/%09d" % (number % 400, number)


def cpu_seconds(members: list[Member]) -> float:
    """The CPU time of all threads of these members, and of their finished children."""
    stats = (Path(f"/proc/{each.process.pid}/stat").read_text() for each in members)
    return sum(sum(map(int, stat.rpartition(")")[2].split()[11:15])) for stat in stats) / 100


def megabytes(pid: int, kind: str = "RssAnon") -> float:
    """A line of /proc/PID/status. RssAnon leaves out the mapped database file."""
    return int(re.findall(rf"{kind}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1e3


def run(*command: object) -> str:
    words = [each if isinstance(each, bytes) else str(each) for each in command]
    done = subprocess.run(
        words, env=environment(), capture_output=True, timeout=LIMIT_SECONDS, check=False
    )
    assert done.returncode == 0, done.stderr.decode(errors="replace")[-2000:]
    return done.stdout.decode(errors="replace")


def fill(member: Member, keys: int, value_bytes: int = 100, lease: int = 0) -> None:
    """Write each key once, in random order. Values compress to about a half."""
    numbers = random.Random(1).sample(range(keys), keys)
    step = max(1, min(128, 2**19 // value_bytes))

    def write(first: int) -> None:
        client = member.connect(LIMIT_SECONDS)
        for start in range(first * step, keys, 4 * step):
            value = b64(random.randbytes(value_bytes // 2).hex().encode())
            puts = [
                {"request_put": {"key": b64(key(number)), "value": value, "lease": lease}}
                for number in numbers[start : start + step]
            ]
            client.call("kv/txn", {"success": puts})

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(4)))


class Rig(ExitStack):
    """One run of one side of a row. `figures` maps "name, unit" to a value; lower is better."""

    def __init__(self, directory: Path, side: str) -> None:
        super().__init__()
        self.directory, self.side = directory, side
        self.figures: dict[str, float] = {}

    def new_cluster(self, size: int) -> Cluster:
        """A cluster that has not started: of etcd on its side, and otherwise of esker."""
        return self.adopt(Cluster(self.directory, size))

    def adopt(self, cluster: Cluster) -> Cluster:
        for member in self.enter_context(cluster):
            member.flags |= FLAGS
            member.command = (REFERENCE.etcd,) if self.side == "etcd" else member.command
        return cluster

    def restore(self, member: Member, file: Path, *words: str) -> None:
        flags = {name: member.flags[name] for name in ("initial-cluster", "initial-cluster-token")}
        flags |= {"name": member.name, "data-dir": str(member.data_dir)}
        flags |= {"initial-advertise-peer-urls": member.peer_url}
        program = (REFERENCE.etcdutl,) if self.side == "etcd" else ESKERCTL
        words += tuple(f"--{name}={value}" for name, value in flags.items())
        run(*program, "snapshot", "restore", file, "--bump-revision=0", *words)

    def cluster(self, keys: int = 0, value_bytes: int = 100, *, size: int = 3) -> Cluster:
        """Start a cluster. The first member leads."""
        cluster = self.new_cluster(size)
        cluster.start()
        cluster.members = [cluster.wait_leader(), *cluster.followers()]
        if keys:
            fill(cluster[0], keys, value_bytes)
            self.settle(cluster)
        return cluster

    def settle(self, cluster: Cluster) -> None:
        """Wait until every member has applied and stored what was written."""
        for member in cluster:
            member.connect(LIMIT_SECONDS).get(b"probe")
        time.sleep(1.5)

    def per_request(self, requests: float, seconds: float, cpu: float) -> None:
        """`seconds` is the time of the whole run, so the first figure is the inverse rate."""
        self.figures["time, µs"] = seconds / requests * 1e6
        self.figures["CPU, µs"] = cpu / requests * 1e6

    @contextmanager
    def timed(self, name: str = "time") -> Iterator[None]:
        started = time.perf_counter()
        yield
        self.figures[f"{name}, ms"] = (time.perf_counter() - started) * 1e3

    def command(self, *words: object, times: int = 1) -> str:
        """Time a program, and count its own CPU time. Return its output."""
        started, before = time.perf_counter(), sum(getrusage(RUSAGE_CHILDREN)[:2])
        *_, output = (run(*words) for _ in range(times))
        self.figures["time, ms"] = (time.perf_counter() - started) / times * 1e3
        self.figures["CPU, ms"] = (sum(getrusage(RUSAGE_CHILDREN)[:2]) - before) / times * 1e3
        return output

    @contextmanager
    def beside_a_writer(self, member: Member) -> Iterator[None]:
        """Time the block, and the slowest put of a client that keeps writing meanwhile."""
        client, ended, longest = member.connect(LIMIT_SECONDS), Event(), 0.0

        def write() -> None:
            nonlocal longest
            while not ended.wait(0.005):
                started = time.perf_counter()
                client.put(b"probe", b"value")
                longest = max(longest, time.perf_counter() - started)

        with ThreadPoolExecutor(1) as thread:
            writing = thread.submit(write)
            try:
                with self.timed():
                    yield
                time.sleep(0.5)  # The commit that follows a large write can stall others too.
            finally:
                ended.set()
            writing.result()
        self.figures["slowest put, ms"] = longest * 1e3
