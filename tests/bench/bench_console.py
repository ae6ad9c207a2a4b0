"""Measures what the web console costs a member with a million keys.

    python -m tests.bench.bench_console [keys]

Ten readers have the console open. Like the page, each of them asks for the members every 1.5 s, and
opens another folder every 3 s; three of them watch all events. Meanwhile clients write 200 keys a
second. The rows show the latency of these writes and the CPU time of the member, without readers
and with them.

The last line shows how long a browser needs from the address of a folder to its first keys. For it,
`chromedriver` must be on the path.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.bench.bench_beside_etcd import QUOTA_BYTES, VALUE, write_all
from tests.bench.bench_cluster import cpu_seconds, environment
from tests.browser.page import Page
from tests.cluster.client import b64
from tests.cluster.harness import Cluster, Member
from tests.cluster.watching import Watching, create

READERS = 10
WATCHING = 3
ASK_SECONDS = 1.5
ROWS = 50
WRITERS = 4
PUTS_PER_SECOND = 200
SECONDS = 20.0


def read(member: Member, number: int, ended: threading.Event) -> None:
    """Send the requests that an open console page would, until `ended` is set."""
    client, turn = member.connect(30), 0
    while not ended.wait(ASK_SECONDS):
        for each in client.call("cluster/member/list", {})["members"]:
            client.call("maintenance/member/status", {"ID": each["ID"]})
        turn += 1
        if turn % 2:
            start = b"bench/%09d" % (number * 7919 * turn % 1_000_000)
            options = {"limit": ROWS, "keys_only": True, "serializable": True}
            for _ in range(2):
                kvs = client.range(start, b"bench0", **options).kvs
                start = kvs[-1].key + b"\0" if kvs else start
            count = {"key": b64(b"bench/"), "range_end": b64(b"bench0"), "count_only": True}
            client.call("kv/txn", {"success": [{"request_range": count}]})


def write(member: Member, first: int, begun: float) -> list[float]:
    """Write keys on a fixed schedule, and return each latency from its scheduled time."""
    client, waits = member.connect(30), []
    for number in range(first, int(PUTS_PER_SECOND * SECONDS), WRITERS):
        due = begun + number / PUTS_PER_SECOND
        time.sleep(max(0.0, due - time.monotonic()))
        client.put(b"bench/%09d" % number, VALUE)
        waits.append(time.monotonic() - due)
    return waits


def row(cluster: Cluster, readers: int) -> str:
    member, ended = cluster[0], threading.Event()
    with ExitStack() as stack:
        for _ in range(min(readers, WATCHING)):
            stack.enter_context(Watching(member.client_url, [create(b"\0", b"\0")]))
        threads = stack.enter_context(ThreadPoolExecutor(READERS + WRITERS))
        reading = [threads.submit(read, member, number, ended) for number in range(readers)]
        cpu, begun = cpu_seconds(cluster), time.monotonic()
        writing = [threads.submit(write, member, number, begun) for number in range(WRITERS)]
        waits = sorted(wait for each in writing for wait in each.result())
        cpu = cpu_seconds(cluster) - cpu
        ended.set()
        for each in reading:
            each.result()
    middle, late = (waits[len(waits) * share // 100] * 1e3 for share in (50, 99))
    return f"{readers:>7}{middle:>10.1f} ms{late:>7.1f} ms{cpu / SECONDS:>9.1%}"


def seconds_to_show(member: Member, driver: str, profile: Path) -> float:
    """Return how long a browser takes to show a folder containing all keys."""
    page = Page(profile, driver)
    try:
        page.open(member)
        page.shows("n1")
        started = time.monotonic()
        page.go("data/bench/")
        page.shows("000000099")
        return time.monotonic() - started
    finally:
        page.close()


def main() -> None:
    keys = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000
    print(json.dumps({**environment(), "keys": keys}))
    flags = {"quota-backend-bytes": str(QUOTA_BYTES), "auto-compaction-retention": "0"}
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), 1, flags) as cluster:
        write_all(cluster.start()[0], keys)
        print(f"{'readers':>7}{'put p50':>13}{'p99':>10}{'CPU':>9}")
        for readers in (0, READERS, 0, READERS):
            print(row(cluster, readers), flush=True)
        if driver := shutil.which("chromedriver"):
            seconds = seconds_to_show(cluster[0], driver, Path(folder) / "profile")
            print(f"a browser shows the first keys after {seconds:.1f} s")


if __name__ == "__main__":
    main()
