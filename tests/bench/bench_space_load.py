"""Rewrites the same 1,000 keys in a small database, with esker and with etcd. Shows whether clients
notice compactions and defragmentations.

    python -m tests.bench.bench_space_load [minutes] [puts per second] [quota in MiB]

The programs run concurrently, each with one member and one process for its clients:

    esker             with its defaults: it compacts when history takes up much of the quota
    etcd, revision    with --auto-compaction-mode=revision, which compacts every 5 minutes
    etcd              without automatic compaction, until the first put is rejected

Each member is defragmented 20 times, one member at a time. Several clients send puts on a fixed
schedule. Latency is measured from the scheduled time, so a pause shows up in every put it delays.

    refused           puts that returned an error
    file              the peak size of the database file
    quiet             p99 latency of the puts that overlapped neither of the following
    compaction        p99 latency of the puts that overlapped a compaction, according to the logs
    defragmentation   p99 latency of the puts that overlapped a defragmentation
    longest           the maximum put latency

Without arguments, the run takes two minutes, and etcd fills up before its first compaction. With
`60 150 64`, both programs compact about ten times.
"""

from __future__ import annotations

import gc
import re
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from tests.bench.bench_cluster import environment
from tests.cluster.client import ApiError
from tests.cluster.etcd_programs import RELEASES
from tests.cluster.harness import Cluster, Member

KEYS = 1000
VALUE = bytes(range(256)) * 2
CLIENTS = 8
DEFRAGMENTATIONS = 20
SIZE_EVERY_SECONDS = 1.0
LOG_SECONDS_BEFORE = 0.01
"""Log timestamps have millisecond resolution, so a window starts slightly early."""

_ESKER_LINE = re.compile(r'time=(\S+) .*msg="finished compaction" .*took_ms=(\d+)')
_ETCD_LINE = re.compile(
    r'"ts":"([^"]+)".*"finished scheduled compaction".*"took":"([\d.]+)(µs|ms|s)"'
)
_UNITS = {"µs": 1e-6, "ms": 1e-3, "s": 1.0}


class Put(NamedTuple):
    """Times in seconds since the epoch. `started` is when the put was scheduled to be sent."""

    started: float
    ended: float
    refused: bool


class Window(NamedTuple):
    """The time of a compaction or of a defragmentation."""

    started: float
    ended: float


class Contender(NamedTuple):
    """A program with its flags. With `until_full`, the run ends at the first rejected put.

    `phase` shifts its defragmentations by this fraction of their interval.
    """

    name: str
    command: tuple[str, ...]
    flags: Mapping[str, str]
    until_full: bool = False
    phase: float = 0.0


class Load:
    """The puts of all clients, and the peak file size."""

    def __init__(self, member: Member, seconds: float, rate: float, contender: Contender) -> None:
        self._member = member
        self._rate = rate
        self._contender = contender
        self._begun = time.time()
        self._ends = self._begun + seconds
        self._stopped = threading.Event()
        self.puts: list[Put] = []
        self.defragmentations: list[Window] = []
        self.file_bytes = 0

    def run(self) -> None:
        with ThreadPoolExecutor(CLIENTS + 2) as threads:
            work = [threads.submit(self._write, number) for number in range(CLIENTS)]
            work += [threads.submit(self._defragment), threads.submit(self._measure_file)]
            for each in work:
                each.result()

    def _wait_until(self, when: float) -> bool:
        """Wait, and return whether the run should continue."""
        return not self._stopped.wait(max(0.0, when - time.time())) and time.time() < self._ends

    def _write(self, first: int) -> None:
        client = self._member.connect(60)
        number = first
        while self._wait_until(due := self._begun + number / self._rate):
            refused = False
            try:
                client.put(b"load/%04d" % (number % KEYS), VALUE)
            except ApiError:
                refused = True
            self.puts.append(Put(due, time.time(), refused))
            if refused and self._contender.until_full:
                self._stopped.set()
            number += CLIENTS

    def _defragment(self) -> None:
        client = self._member.connect(60)
        for number in range(1, DEFRAGMENTATIONS + 1):
            share = (number + self._contender.phase) / (DEFRAGMENTATIONS + 1)
            if self._wait_until(self._begun + share * (self._ends - self._begun)):
                started = time.time()
                client.defragment()
                self.defragmentations.append(Window(started, time.time()))

    def _measure_file(self) -> None:
        client = self._member.connect(60)
        while self._wait_until(time.time() + SIZE_EVERY_SECONDS):
            self.file_bytes = max(self.file_bytes, int(client.status()["dbSize"]))


def compactions(log: str) -> list[Window]:
    """Return the member's compaction times, from its log."""
    found = [(when, int(took) / 1e3) for when, took in _ESKER_LINE.findall(log)]
    found += [(when, float(took) * _UNITS[unit]) for when, took, unit in _ETCD_LINE.findall(log)]
    windows = []
    for text, seconds in found:
        ended = datetime.fromisoformat(text).timestamp()
        windows.append(Window(ended - seconds - LOG_SECONDS_BEFORE, ended + LOG_SECONDS_BEFORE))
    return windows


def met(put: Put, windows: Sequence[Window]) -> bool:
    return any(put.started <= window.ended and put.ended >= window.started for window in windows)


def p99(puts: Sequence[Put]) -> str:
    if not puts:
        return "-"
    times = sorted(put.ended - put.started for put in puts)
    return f"{times[len(times) * 99 // 100] * 1e3:.1f} ms"


def measure(contender: Contender, seconds: float, rate: float, quota_bytes: int) -> str:
    """Run one program, and return its row of the table."""
    gc.disable()  # A GC pass over all recorded puts would look like a pause in the member.
    flags = {"quota-backend-bytes": str(quota_bytes), **contender.flags}
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), 1, flags) as cluster:
        member = cluster[0]
        member.command = contender.command
        cluster.start()
        load = Load(member, seconds, rate, contender)
        load.run()
        compacted = compactions(member.log())
    answered = [put for put in load.puts if not put.refused]
    in_compaction = [put for put in answered if met(put, compacted)]
    in_defragmentation = [put for put in answered if met(put, load.defragmentations)]
    quiet = [put for put in answered if not met(put, [*compacted, *load.defragmentations])]
    longest = max((put.ended - put.started for put in answered), default=0.0)
    return (
        f"{contender.name:<15}{len(answered):>9}{len(load.puts) - len(answered):>9}"
        f"{load.file_bytes / 2**20:>9.1f} MiB{len(compacted):>13}{p99(quiet):>10}"
        f"{p99(in_compaction):>12}{p99(in_defragmentation):>17}{longest * 1e3:>9.0f} ms"
    )


def contenders() -> list[Contender]:
    found = [Contender("esker", Member.command, {})]
    etcd = next((release.etcd for release in RELEASES if release.etcd), "")
    if etcd:
        by_revision = {"auto-compaction-mode": "revision", "auto-compaction-retention": "1000"}
        found += [
            Contender("etcd, revision", (etcd, "--logger=zap"), by_revision, phase=0.3),
            Contender("etcd", (etcd, "--logger=zap"), {}, until_full=True, phase=0.6),
        ]
    return found


def main() -> None:
    minutes = float(sys.argv[1]) if len(sys.argv) > 1 else 2.0
    rate = float(sys.argv[2]) if len(sys.argv) > 2 else 150.0
    quota_bytes = int(float(sys.argv[3] if len(sys.argv) > 3 else 8) * 2**20)
    sizes = {"keys": KEYS, "value_bytes": len(VALUE), "quota_bytes": quota_bytes}
    print(environment() | {"minutes": minutes, "puts_per_second": rate} | sizes)
    print(
        f"{'':<15}{'puts':>9}{'refused':>9}{'file':>13}{'compactions':>13}{'quiet':>10}"
        f"{'compaction':>12}{'defragmentation':>17}{'longest':>12}"
    )
    programs = contenders()
    with ProcessPoolExecutor(len(programs)) as pool:
        rows = [pool.submit(measure, each, minutes * 60, rate, quota_bytes) for each in programs]
        for row in rows:
            print(row.result(), flush=True)


if __name__ == "__main__":
    main()
