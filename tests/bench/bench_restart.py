"""Measures a restart of one member of esker and one of etcd, with the same million keys.

    python -m tests.bench.bench_restart [ETCD] [--keys N] [--shuffled]

ETCD is the etcd program. Each time is from SIGKILL to the first successful read, with the database
in the page cache. The read is serializable, so that the time does not include an election.
Both take longer if the keys were created in random order (`--shuffled`).
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
import time
from pathlib import Path

from tests.bench.bench_beside_etcd import QUOTA_BYTES, memory
from tests.bench.bench_snapshot import restore, write_database
from tests.cluster.client import b64
from tests.cluster.harness import Cluster, Member, wait_until

ROUNDS = 2
VALUE_BYTES = 100
START_SECONDS = 300
COUNT = {"key": b64(b"/key/"), "range_end": b64(b"/key0"), "count_only": True}


def restart(member: Member) -> float:
    """Kill the member and start it again. Return the seconds until it serves a read."""
    started = time.monotonic()
    member.kill()
    member.start()
    wait_until(
        "a key is served",
        lambda: member.client.get(b"/key/%09d" % 0, serializable=True) is not None,
        START_SECONDS,
    )
    return time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("etcd", nargs="?", default="etcd")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--shuffled", action="store_true")
    options = parser.parse_args()
    flags = {"quota-backend-bytes": QUOTA_BYTES}
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "snapshot.db")
        write_database(file, options.keys, VALUE_BYTES, shuffled=options.shuffled)
        for name in ("esker", "etcd"):
            with Cluster(Path(directory, name), 1, flags) as cluster:
                member = cluster[0]
                if name == "esker":
                    restore(member, file)
                else:
                    member.command = (options.etcd,)
                    (member.data_dir / "member/snap").mkdir(parents=True)
                    shutil.move(file, member.data_dir / "member/snap/db")
                member.start()
                member.wait_healthy(START_SECONDS)
                times = ", ".join(f"{restart(member):.2f}" for _ in range(ROUNDS))
                count = member.client.call("kv/range", COUNT)["count"]
                print(f"{name}: {times} s; {count} keys, {memory(member) >> 20} MiB", flush=True)


if __name__ == "__main__":
    main()
