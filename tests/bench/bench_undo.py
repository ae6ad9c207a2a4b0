"""How long `eskerctl undo` takes to restore deleted keys on three members, beside a writer.

    python -m tests.bench.bench_undo [keys]

On a terminal, it shows the command's progress bars.
"""

from __future__ import annotations

import resource
import statistics
import subprocess
import sys
import time

from esker.testing import Cluster
from tests.cluster.client import Client, b64, prefix_end

VALUE = bytes(200)
TXN_PUTS = 125


def main(count: int = 100_000) -> None:
    with Cluster(size=3) as cluster:
        client = Client(cluster[0].client_url, timeout_seconds=60)
        for first in range(0, count, TXN_PUTS):
            keys = (b"/app/%08d" % number for number in range(first, min(count, first + TXN_PUTS)))
            client.txn(
                success=[{"request_put": {"key": b64(k), "value": b64(VALUE)}} for k in keys]
            )
        revision = client.revision()
        client.delete(b"/app/", prefix_end(b"/app/"))

        command = [sys.executable, "-m", "esker.ctl", f"--endpoints={cluster[0].client_url}"]
        started, waits = time.monotonic(), []
        with subprocess.Popen([*command, "undo", "/app/", f"--to={revision}", "--yes"]) as undo:
            while undo.poll() is None:
                sent = time.monotonic()
                client.put(b"/other", VALUE)
                waits.append((time.monotonic() - sent) * 1e3)
        seconds = time.monotonic() - started
        assert (undo.returncode, client.prefix(b"/app/", count_only=True).count) == (0, count)
        megabytes = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1e3
        print(f"{count:,} keys in {seconds:.1f} s and {megabytes:.0f} MB")
        print(
            f"the writer made {len(waits):,} puts: median {statistics.median(waits):.1f} ms,"
            f" maximum {max(waits):.0f} ms"
        )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
