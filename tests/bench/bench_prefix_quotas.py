"""What prefix quotas cost.

    python -m tests.bench.bench_prefix_quotas [keys]

First, the CPU time to apply a put in memory: without quotas, outside all of 100 quotas, and under
one. Then a real member sets a quota on a million keys, while a client keeps writing other keys.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable

from esker.node.api.messages import PutRequest, QuotaAction
from esker.node.api.quota_messages import PrefixQuotaRequest
from esker.node.apply.prefix_quotas import QUOTAS_MAX
from esker.node.apply.requests import encode
from esker.testing import Cluster
from tests.cluster.client import Client, b64
from tests.unit.node.apply_fixture import Machine

PATH = "maintenance/quota/prefix"
VALUE = bytes(100)
TXN_PUTS = 2500
PUTS = 2000
RUNS = 15


def put_microseconds(quotas: int, prefix: bytes) -> float:
    machine = Machine()
    for number in range(quotas):
        machine.apply(PrefixQuotaRequest(QuotaAction.SET, b"/%d/" % number, 1 << 30))
    puts = [PutRequest(b"%s%d" % (prefix, number % 500), VALUE) for number in range(PUTS)]
    entries = [(encode(1, put), put) for put in puts]
    started = time.thread_time()
    for data, put in entries:
        machine.applier.apply_normal(1, 1, data, put)
    return (time.thread_time() - started) / PUTS * 1e6


def report_puts(name: str, client: Client, done: Callable[[], bool]) -> None:
    """Write other keys until `done()`, and print their latency."""
    started, waits = time.monotonic(), []
    while not done():
        for _ in range(10):
            sent = time.monotonic()
            client.put(b"/other", VALUE)
            waits.append((time.monotonic() - sent) * 1e3)
    print(
        f"{name}: {time.monotonic() - started:.1f} s, {len(waits)} other puts,"
        f" median {statistics.median(waits):.1f} ms, slowest {max(waits):.0f} ms"
    )


def count(keys: int) -> None:
    with Cluster(1, max_txn_ops=TXN_PUTS) as cluster:
        client = Client(cluster[0].url, timeout_seconds=60)
        for start in range(0, keys, TXN_PUTS):
            names = (b"/events/%08d" % number for number in range(start, start + TXN_PUTS))
            ops = [{"request_put": {"key": b64(name), "value": b64(VALUE)}} for name in names]
            client.call("kv/txn", {"success": ops})
        until = time.monotonic() + 3
        report_puts("idle", client, lambda: time.monotonic() > until)
        client.call(PATH, {"action": "SET", "prefix": b64(b"/events/"), "max_bytes": 1 << 30})
        report_puts("count", client, lambda: "counting" not in client.call(PATH, {})["prefixes"][0])
        print(client.call(PATH, {})["prefixes"][0])
        client.close()


if __name__ == "__main__":
    cases = {"no quotas": (0, b"/5x/"), "outside": (QUOTAS_MAX, b"/5x/"), "inside": (1, b"/0/")}
    runs = [[put_microseconds(*case) for case in cases.values()] for _ in range(RUNS)]
    for name, times in zip(cases, zip(*runs, strict=True), strict=True):
        print(f"{name}: {min(times):.1f} us per put", flush=True)
    count(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
