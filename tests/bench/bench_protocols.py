"""Compares the CPU time of the same call over gRPC and over JSON, on a cluster of three members.

    python -m tests.bench.bench_protocols [rounds]

The client of both protocols is h2load (Debian's package nghttp2-client). The protocols take turns,
and the table shows the medians of all rounds: microseconds per call, for all members together.

    JSON 64      64 connections, each with one call at a time
    gRPC 8x8     8 connections, each with 8 calls at a time
    gRPC 64x1    64 connections, each with one call at a time
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from esker.node.api.messages import PutRequest, RangeRequest
from esker.node.codec.protobuf import writer
from esker.node.codec.protobuf_codec import prefix
from tests.bench.bench_cluster import cpu_seconds, environment
from tests.cluster.client import b64
from tests.cluster.harness import Cluster

KEY, VALUE = b"bench/000123", bytes(range(256))
CALLS = 32_000
REQUESTS = {
    "Put": (PutRequest, {"key": KEY, "value": VALUE}),
    "Range": (RangeRequest, {"key": KEY}),
}
GRPC = ("-H", "content-type: application/grpc", "-H", "te: trailers")
CLIENTS = {
    "JSON 64": ("--h1", "-c64"),
    "gRPC 8x8": (*GRPC, "-c8", "-m8"),
    "gRPC 64x1": (*GRPC, "-c64", "-m1"),
}


def request(method: str, client: str) -> tuple[str, bytes]:
    """Return the path and the body of a call."""
    message, fields = REQUESTS[method]
    if client.startswith("JSON"):
        text = json.dumps({name: b64(value) for name, value in fields.items()})
        return f"/v3/kv/{method.lower()}", text.encode()
    body = writer(message)(message(**fields))
    return f"/etcdserverpb.KV/{method}", prefix(len(body)) + body


def microseconds(cluster: Cluster, file: Path, method: str, client: str) -> float:
    """Send CALLS calls to the leader, and return the CPU time per call."""
    path, body = request(method, client)
    file.write_bytes(body)
    url = cluster.wait_leader().client_url + path
    before = cpu_seconds(cluster)
    command = ["h2load", f"-n{CALLS}", f"--data={file}", *CLIENTS[client], url]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    # A failed gRPC call also has HTTP status 200, but no data.
    assert f"{CALLS} 2xx" in printed, printed
    assert "(0) data" not in printed, printed
    return (cpu_seconds(cluster) - before) * 1e6 / CALLS


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    if not shutil.which("h2load"):
        print("h2load is not installed, so this benchmark is skipped")
        return
    print(environment())
    print(f"{'':<8}" + "".join(f"{client:>12}" for client in CLIENTS))
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), 3) as cluster:
        cluster.start()
        file = Path(folder) / "body"
        for method in REQUESTS:
            times = [
                [microseconds(cluster, file, method, client) for client in CLIENTS]
                for _ in range(rounds)
            ]
            columns = zip(*times, strict=True)
            print(f"{method:<8}" + "".join(f"{median(each):>12.1f}" for each in columns))


if __name__ == "__main__":
    main()
