"""Checks that nothing grows under steady load: `python -m tests.chaos.soak --minutes 30`.

Every few seconds it samples the memory, descriptors, threads and disk usage of each member and of
`backup run`, and the clients' latency.
Meanwhile compactions, defragmentations, snapshots, leader changes and reconnects
keep happening. At the end it checks the history as usual, and compares the last quarter's samples
with the second quarter's.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean, median
from subprocess import Popen

from esker.raft.wal.wal import RESERVE_BYTES, SEGMENT_BYTES
from tests.chaos.arena import Arena
from tests.chaos.faults import MEANWHILE
from tests.chaos.history import History, Operation
from tests.chaos.load import Load
from tests.chaos.run import settle
from tests.chaos.verdict import Findings, judge
from tests.cluster.backups import BackupProcess
from tests.cluster.json_client import NO_RESPONSE, ApiError

SAMPLE_SECONDS = 5.0
CHURN_SECONDS = 7.0
KEPT_REVISIONS = 2_000
"""How many revisions each compaction retains, which keeps the history a constant size."""
EPOCHS = 20
"""Keys repeat after this many epochs, which keeps the data a constant size."""


@dataclass
class Sample:
    """One set of measurements.

    `members` maps each name to: private memory, mapped files (which the kernel can reclaim),
    descriptors, threads, and the disk usage of the WAL and of the rest. Sizes are in KiB.
    """

    at: float
    operations: int
    p50_ms: float
    p99_ms: float
    members: dict[str, dict[str, int]] = field(default_factory=dict)


@dataclass(frozen=True)
class Limit:
    """The allowed growth: the last quarter may reach `factor` times the second, plus `more`."""

    name: str
    unit: str
    factor: float
    more: float


LIMITS = (
    # A thread that copies the database retains a few MiB for the next copy, and some threads start
    # late.
    Limit("memory", "KiB", 1.0, 12 << 10),
    Limit("mapped", "KiB", 1.25, 16 << 10),
    Limit("descriptors", "", 1.0, 12),
    Limit("threads", "", 1.0, 2),
    Limit("disk", "KiB", 1.25, 16 << 10),
)
LATENCY = Limit("p50_ms", "ms", 2.0, 10)
WAL_MAX_KIB = (RESERVE_BYTES + 4 * SEGMENT_BYTES) >> 10
"""The WAL grows and shrinks by whole segments, about once an hour, so it has a ceiling instead.

It keeps the segment of the last snapshot, the one before that, the current one and the next. Only a
run of many hours could exceed that; `test_the_wal_does_not_fill_its_volume` is the quick check.
"""


def sample(
    arena: Arena, backup: BackupProcess, start: float, operations: Sequence[Operation]
) -> Sample:
    """Measure the members now, and summarize the latency of `operations`."""
    spans = sorted((each.returned - each.called) / 1e6 for each in operations if each.returned)
    p99 = spans[int(len(spans) * 0.99)] if spans else 0.0
    found = Sample(time.monotonic() - start, len(spans), median(spans) if spans else 0.0, p99)
    for member in arena.cluster:
        found.members[member.name] = measure(member.process, member.data_dir)
    found.members["backup"] = measure(backup.process, None)
    return found


def measure(process: Popen, data_dir: Path | None) -> dict[str, int]:
    assert process.poll() is None, f"{process} has ended"
    proc = Path(f"/proc/{process.pid}")
    status = dict(row.split(":", 1) for row in (proc / "status").read_text().splitlines())
    blocks = {"disk": 0, "wal": 0}
    for folder, _, names in os.walk(data_dir) if data_dir else ():
        kind = "wal" if os.path.basename(folder) == "wal" else "disk"
        for name in names:
            try:
                blocks[kind] += os.stat(os.path.join(folder, name)).st_blocks
            except FileNotFoundError:
                continue
    return {
        "memory": int(status["RssAnon"].split()[0]),
        "mapped": int(status["RssFile"].split()[0]),
        "threads": int(status["Threads"]),
        "descriptors": len(list((proc / "fd").iterdir())),
        "disk": blocks["disk"] // 2,
        "wal": blocks["wal"] // 2,
    }


def soak(minutes: float, seed: int, rate: float, root: Path) -> tuple[list[Sample], Findings]:
    history = History()
    arena = Arena(root, seed=seed, small_disk=False)
    try:
        arena.start()
        load = Load(arena.addresses(), history, seed=seed, writers=6, rate=rate, epochs=EPOCHS)
        arena.watched_revision = lambda: max(1, load.watched_revision() - KEPT_REVISIONS)
        load.start()
        try:
            at, flag = arena.cluster.endpoints, "--snapshot-interval=5m"
            with BackupProcess(root / "backup", at, root / "backup.log", flag) as backup:
                samples = _watch(arena, backup, load, minutes * 60, random.Random(f"{seed} churn"))
            load.stop_writing()
            settle(load, history)
        finally:
            load.stop()
    finally:
        arena.close()
    return samples, judge(history)


def _watch(
    arena: Arena, backup: BackupProcess, load: Load, seconds: float, chance: random.Random
) -> list[Sample]:
    start = time.monotonic()
    samples: list[Sample] = []
    taken = 0
    churn = start + CHURN_SECONDS
    while time.monotonic() - start < seconds:
        time.sleep(SAMPLE_SECONDS)
        operations = load.history.operations[taken:]
        taken += len(operations)
        samples.append(sample(arena, backup, start, operations))
        # This process also relays the peer traffic. A full collection would scan the whole history
        # and stall every link for seconds, which causes elections.
        gc.freeze()
        if time.monotonic() >= churn:
            churn = time.monotonic() + CHURN_SECONDS
            _churn(arena, load, chance)
    return samples


def _churn(arena: Arena, load: Load, chance: random.Random) -> None:
    """Compact, start another expensive job, and reconnect a client and a watcher."""
    for name in ("compact", chance.choice(sorted(MEANWHILE))):
        if name == "compact" and arena.watched_revision() <= 1:
            continue
        try:
            MEANWHILE[name](arena)
        except (ApiError, *NO_RESPONSE) as error:
            print(f"{name}: {error!r}")
    chance.choice(load.workers).reconnect.set()
    chance.choice(load.watchers).reconnect.set()


def grown(samples: Sequence[Sample]) -> list[str]:
    """The measurements that grew between the second and last quarters. The first is warm-up."""
    quarter = len(samples) // 4
    assert quarter, "too few samples to compare"
    before, after = samples[quarter : 2 * quarter], samples[-quarter:]
    complaints = [_compare(LATENCY, "clients", before, after, lambda each: each.p50_ms)]
    for name in samples[0].members:
        if (wal := max(each.members[name]["wal"] for each in samples)) > WAL_MAX_KIB:
            complaints.append(f"{name}: the WAL grew to {wal} KiB")
        for limit in LIMITS:
            complaints.append(
                _compare(
                    limit,
                    name,
                    before,
                    after,
                    lambda each, name=name, limit=limit: each.members[name][limit.name],
                )
            )
    return [complaint for complaint in complaints if complaint]


def _compare(
    limit: Limit,
    who: str,
    before: Sequence[Sample],
    after: Sequence[Sample],
    read: Callable[[Sample], float],
) -> str:
    one, other = mean(map(read, before)), mean(map(read, after))
    if other <= limit.factor * one + limit.more:
        return ""
    return f"{who}: {limit.name} grew from {one:.0f} to {other:.0f} {limit.unit}"


def plot(samples: Sequence[Sample], path: Path) -> bool:
    """Plot the measurements. Return False without matplotlib (`pip install -e '.[plots]'`)."""
    try:
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure
    except ImportError:
        return False
    figure = Figure(figsize=(10, 12), layout="constrained")
    FigureCanvasAgg(figure)
    panels = figure.subplots(4, 1, sharex=True)
    minutes = [each.at / 60 for each in samples]
    for panel, (name, scale, title) in zip(
        panels,
        (
            ("memory", 1024, "memory, MiB"),
            ("descriptors", 1, "descriptors"),
            ("disk", 1024, "disk without the WAL, MiB"),
        ),
        strict=False,
    ):
        lines = {
            member: [each.members[member][name] / scale for each in samples]
            for member in samples[0].members
        }
        for member, values in lines.items():
            panel.plot(minutes, values, label=member)
        panel.set_ylabel(title)
        panel.set_ylim(0, 1.2 * max(map(max, lines.values())))
        panel.legend(loc="lower right")
    panels[3].plot(minutes, [each.p50_ms for each in samples], label="p50")
    panels[3].plot(minutes, [each.p99_ms for each in samples], label="p99")
    panels[3].set_ylabel("latency, ms")
    panels[3].set_yscale("log")
    panels[3].legend(loc="upper right")
    panels[3].set_xlabel("minutes")
    figure.savefig(path, dpi=100)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rate", type=float, default=120.0, help="operations per second (120)")
    parser.add_argument("--report", type=Path, default=Path("build/soak"), help="folder")
    arguments = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="esker-soak-"))
    samples, findings = soak(arguments.minutes, arguments.seed, arguments.rate, root)
    complaints = [*grown(samples), *(f"{each.check}: {each.text}" for each in findings.anomalies)]
    arguments.report.mkdir(parents=True, exist_ok=True)
    rows = {"complaints": complaints, "samples": [asdict(each) for each in samples]}
    (arguments.report / "soak.json").write_text(json.dumps(rows, indent=1) + "\n")
    if not plot(samples, arguments.report / "soak.png"):
        print("no picture: matplotlib is not installed (pip install -e '.[plots]')")
    print(f"{sum(each.operations for each in samples)} operations in {arguments.minutes:g} minutes")
    print("\n".join(complaints) or "flat, and legal")
    if complaints:
        print(f"members' data and logs: {root}")
        return 1
    shutil.rmtree(root)
    return 0


if __name__ == "__main__":
    sys.exit(main())
