"""Measures `backup run` under load, and a restore of a large database with an hour of changes.

    python -m tests.bench.bench_backup ship [puts per second] [seconds]
    python -m tests.bench.bench_backup restore [rows of 1 kB] [changes per second]

Without arguments both run. The default restore needs about 6 GB of disk space.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import tempfile
import time
from io import BytesIO
from pathlib import Path

import grpc

from esker.backup.destination import Directory
from esker.backup.files import Auth, Change, Changes, new_generation, pack_changes, store_snapshot
from esker.bbolt.writer import BboltWriter
from esker.client import op
from esker.client.codec import encode
from esker.mvcc.record import encode_put, message_of
from esker.mvcc.revision import row_key
from tests.bench.bench_snapshot import ESKERCTL, run, timed
from tests.cluster.backups import BackupProcess
from tests.cluster.harness import Cluster

CLIENTS = 100


async def put_at_rate(address: str, rate: int, seconds: int) -> None:
    async def client(number: int) -> None:
        for sent in range(number, rate * seconds, CLIENTS):
            await asyncio.sleep(start + sent / rate - time.monotonic())
            await put(requests[sent % len(requests)])

    requests = [encode(op.put(f"key/{n}", os.urandom(256))) for n in range(10_000)]
    async with grpc.aio.insecure_channel(address) as channel:
        put, start = channel.unary_unary("/etcdserverpb.KV/Put"), time.monotonic()
        await asyncio.gather(*map(client, range(CLIENTS)))


def ship(rate: int = 5000, seconds: int = 20) -> None:
    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory), 1) as cluster:
        member, root = cluster.start()[0], Path(directory)
        flag = "--snapshot-interval=10s"
        with BackupProcess(root / "backup", member.client_url, root / "log", flag) as backup:
            backup.wait_for(1)
            cpu, start = backup.metric("process_cpu_seconds_total"), time.monotonic()
            asyncio.run(put_at_rate(member.endpoint, rate, seconds))
            written, end = member.client.revision(), time.monotonic()
            backup.wait_for(written)
            status = Path(f"/proc/{backup.process.pid}/status").read_text()
            peak = int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1000
            cpu = backup.metric("process_cpu_seconds_total") - cpu
            print(
                f"{written / (end - start):.0f} puts/s; backed up {time.monotonic() - end:.1f} s"
                f" after the last; {cpu / written * 1e6:.0f} us of CPU per put; {peak:.0f} MB"
            )


def restore(rows: int = 1_000_000, rate: int = 500) -> None:
    """The cluster compacts every five minutes, as under Kubernetes. Values compress to a half."""

    def change(revision: int) -> Change:
        number, version = (revision - 2) % rows, (revision - 2) // rows + 1
        key, value = b"/key/%09d" % number, os.urandom(500).hex().encode()
        row = encode_put(key, value, number + 2, revision, version, 0)
        return Change(revision, key, 0, message_of(row_key(revision, 0), row))

    with tempfile.TemporaryDirectory() as directory:
        backup, now, last = Directory(f"{directory}/backup"), time.time() - 3600, rows + 1
        generation = new_generation(1, now)
        with tempfile.TemporaryFile() as file:
            writer = BboltWriter(file)
            writer.add_bucket(
                b"key", ((row_key(r, 0), change(r).message) for r in range(2, last + 1))
            )
            writer.add_bucket(b"meta", [])
            writer.finish()
            store_snapshot(backup, generation, file, last, now, auth=Auth())
        for second in range(3600):
            changes = Changes(after=last, last=last + rate, compacted=max(0, last - 300 * rate))
            changes.changes = list(map(change, range(last + 1, last + rate + 1)))
            name, data = pack_changes(generation, changes, now + second, late=False)
            backup.write(name, BytesIO(data))
            last += rate
        path = f"{directory}/restored.db"
        with timed(f"backup restore of {rows} rows and {3600 * rate} changes"):
            run(*ESKERCTL, "backup", "restore", backup.url, path)
        with timed(f"snapshot restore of {os.path.getsize(path) / 1e9:.2f} GB"):
            run(*ESKERCTL, "snapshot", "restore", path, f"--data-dir={directory}/data")


if __name__ == "__main__":
    for part in sys.argv[1:2] or ("ship", "restore"):
        {"ship": ship, "restore": restore}[part](*map(int, sys.argv[2:]))
