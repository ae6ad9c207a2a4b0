"""Writes that have nothing to share: one at a time, with a pause in which every member goes idle.

The three members have mutual TLS. They take turns to receive a write, and each has a watcher of it.
The figures per write cover all members, and leave out what they use while idle. A wake-up is a
voluntary context switch of any thread.
"""

from __future__ import annotations

import asyncio
import re
import time
from pathlib import Path
from ssl import SSLContext
from statistics import median

import uvloop

from tests.bench.lean_grpc import Connection
from tests.bench.rig import Rig, row
from tests.cluster.certificates import Authority
from tests.cluster.harness import Member
from tests.cluster.secure import context_of, secure_cluster
from tests.protobuf_messages import field

WRITES = 240
PAUSE_SECONDS = 0.025
IDLE_SECONDS = 3


def usage(members: list[Member]) -> tuple[float, float, int]:
    """The time, and the members' CPU seconds and wake-ups so far."""
    cpu = wakeups = 0
    for member in members:
        for thread in Path(f"/proc/{member.process.pid}/task").iterdir():
            cpu += int((thread / "schedstat").read_text().split()[0])
            wakeups += int(
                re.findall(r"\nvoluntary\S+\s+(\d+)", (thread / "status").read_text())[0]
            )
    return time.monotonic(), cpu / 1e9, wakeups


async def write_alone(rig: Rig, members: list[Member], context: SSLContext, size: int) -> None:
    connections = [await Connection.open(member.port, context) for member in members]
    events, latencies, lags = asyncio.Queue[float](), [], []
    for each in connections:
        stream = each.begin("Watch/Watch", lambda _: events.put_nowait(time.perf_counter()), print)
        each.send(stream, field(1, field(1, b"key")))
        await events.get()
    await asyncio.sleep(1)
    start = usage(members)
    await asyncio.sleep(IDLE_SECONDS)
    idle = usage(members)
    for turn in range(WRITES):
        sent = time.perf_counter()
        await connections[turn % 3].call("KV/Put", field(1, b"key") + field(2, bytes(size)))
        latencies.append(time.perf_counter() - sent)
        lags += [await events.get() - sent for _ in members]
        await asyncio.sleep(PAUSE_SECONDS)
    end = usage(members)
    for each in connections:
        each.close()

    rates = [(idle[at] - start[at]) / (idle[0] - start[0]) for at in (1, 2)]
    cpu, wakeups = (end[at] - idle[at] - rates[at - 1] * (end[0] - idle[0]) for at in (1, 2))
    rig.figures |= {
        "put p50, µs": median(latencies) * 1e6,
        "watch lag p50, µs": median(lags) * 1e6,
        "CPU, µs": cpu / WRITES * 1e6,
        "wake-ups": wakeups / WRITES,
        "CPU while idle, % of a core": rates[0] * 100,
    }


@row("lone write of {:,} bytes, with TLS and three watchers", 500)
def lone_write(rig: Rig, size: int) -> None:
    authority = Authority(rig.directory / "tls")
    cluster = rig.adopt(secure_cluster(rig.directory, authority, clients=True)).start()
    uvloop.run(write_alone(rig, cluster.members, context_of(authority, "client"), size))
