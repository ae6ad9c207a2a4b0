"""Compares members' peak memory and disk with the formulas of docs/limits.md, on real processes.

    python -m tests.chaos.footprint --minutes 30

Three members serve the benchmark's Kubernetes traffic, with default settings. A fourth, a learner,
has a disk that is too small for the data, so it refuses every snapshot. A client downloads a
snapshot from each of the three as slowly as it may, and starts again whenever the member gives up.
It must run as root, to mount that disk.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from ssl import SSLContext

import uvloop

from esker.process.launcher import initial_cluster
from tests.bench.kubernetes import small_requests
from tests.bench.kubernetes_traffic import NODES, ApiServers, Snapshot
from tests.bench.rig import LIMIT_SECONDS, Rig, megabytes, run
from tests.cluster.certificates import Authority
from tests.cluster.harness import Member
from tests.cluster.secure import context_of, secure_cluster
from tests.waiting import wait_until

MIB, GIB = 1 << 20, 1 << 30
SMALL_DISK_BYTES = 16 * MIB
DOWNLOAD_BYTES_PER_SECOND = 100_000
_DOWNLOAD = b"POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}"
_EVENTS = {
    "snapshots offered": "sending a snapshot",
    "downloads ended": "gave up reading",
    "defragmentations": "defragmented",
}


def memory_limit(keys: int, revisions: int) -> int:
    """This load has no large response, and at most one key in each revision."""
    return GIB + 2 * 512 * MIB + 1024 * keys + 400 * revisions


def disk_limit(data_bytes: int) -> int:
    return GIB + 4 * data_bytes


def disk_bytes(directory: Path) -> int:
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += 512 * os.stat(os.path.join(folder, name)).st_blocks
    return total


def measure(member: Member) -> dict[str, int]:
    """A member that waits for its first copy has no database, and so no figures for one."""
    assert member.running, f"{member.name} has exited:\n{member.log_tail(20)}"
    metrics = member.client.metrics()

    def of(name: str) -> int:
        return int(metrics.get(name, 0))

    revision = of("etcd_debugging_mvcc_current_revision")
    return {
        "memory": int(megabytes(member.process.pid) * 1024e3),
        "disk": disk_bytes(member.data_dir),
        "data": of("etcd_mvcc_db_total_size_in_use_in_bytes"),
        "keys": of("etcd_debugging_mvcc_keys_total"),
        "revisions": revision - max(0, of("etcd_debugging_mvcc_compact_revision")),
    }


async def download_slowly(member: Member, context: SSLContext) -> None:
    while True:
        reader, writer = await asyncio.open_connection("127.0.0.1", member.port, ssl=context)
        writer.write(_DOWNLOAD)
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                if data.endswith(b"0\r\n\r\n"):
                    break
                await asyncio.sleep(len(data) / DOWNLOAD_BYTES_PER_SECOND)
        writer.transport.abort()


async def watch(members: list[Member], peaks: dict[str, Counter[str]]) -> None:
    while True:
        for member in members:
            peaks[member.name] |= Counter(await asyncio.to_thread(measure, member))
        await asyncio.sleep(1)


async def serve(
    members: list[Member], snapshot: Snapshot, authority: Authority, seconds: float
) -> dict[str, Counter[str]]:
    """Run the load, and return each member's peaks."""
    load, voters = ApiServers(snapshot), members[:3]
    peaks: dict[str, Counter[str]] = defaultdict(Counter)
    await load.connect([each.port for each in voters], context_of(authority, "api-server"))
    async with asyncio.TaskGroup() as tasks:
        context = context_of(authority, "downloader")
        others = [tasks.create_task(download_slowly(each, context)) for each in voters]
        others.append(tasks.create_task(watch(members, peaks)))
        await load.play(small_requests(load, snapshot.scale, seconds), time.monotonic())
        for task in others:
            task.cancel()
    await load.finish()
    requests = sum(len(each) for kind, each in load.latencies.items() if kind != "watch lag")
    print(f"{requests} requests succeeded, and {len(load.failures)} failed {load.failures[:3]}")
    return peaks


def start(rig: Rig, snapshot: Snapshot, authority: Authority) -> list[Member]:
    """Return the three voters and the learner."""
    small = rig.directory / "small"
    small.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES}", "tmpfs", small)
    rig.callback(run, "umount", "--lazy", small)
    *voters, learner = members = list(
        rig.enter_context(secure_cluster(rig.directory, authority, 4))
    )
    for member in voters:
        member.flags["initial-cluster"] = initial_cluster(voters)
        rig.restore(member, snapshot.path, "--skip-hash-check")
    for member in voters:
        member.start()
    for member in voters:
        member.wait_healthy(LIMIT_SECONDS)
    request = {"peerURLs": [learner.peer_url], "isLearner": True}
    wait_until("it is added", lambda: bool(voters[0].client.call("cluster/member/add", request)))
    learner.data_dir = small / "data"
    learner.flags["initial-cluster-state"] = "existing"
    learner.start()
    wait_until(
        "it refuses a snapshot", lambda: "the snapshot needs" in learner.log(), LIMIT_SECONDS
    )
    return members


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.footprint", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--nodes", type=int, default=1000, help="the size of the cluster (1000)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as root, Rig(Path(root), "esker") as rig:
        snapshot = Snapshot(rig.directory / "snapshot.db", arguments.nodes / NODES)
        authority = Authority(rig.directory / "tls")
        members = start(rig, snapshot, authority)
        peaks = uvloop.run(serve(members, snapshot, authority, 60 * arguments.minutes))
        logs = {member.name: member.log() for member in members}
    is_within = True
    for name, peak in peaks.items():
        memory, disk = memory_limit(peak["keys"], peak["revisions"]), disk_limit(peak["data"])
        is_within &= peak["memory"] <= memory and peak["disk"] <= disk
        print(
            f"{name}: memory {peak['memory'] // MIB} of {memory // MIB} MiB,"
            f" disk {peak['disk'] // MIB} of {disk // MIB} MiB, for {peak['data'] // MIB} MiB,"
            f" {peak['keys']} keys and {peak['revisions']} revisions;",
            ", ".join(f"{logs[name].count(words)} {what}" for what, words in _EVENTS.items()),
        )
    return 0 if is_within else 1


if __name__ == "__main__":
    sys.exit(main())
