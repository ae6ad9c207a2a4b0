"""Measures the memory of idle gRPC connections, each with one watch, as Kubernetes keeps them.

    python -m tests.bench.bench_connections [connections]

The table shows by how many KiB the resident memory of one member grows for each connection. With
TLS, both sides show a certificate. If `etcd` is on the path, it is measured, too.
"""

from __future__ import annotations

import shutil
import socket
import ssl
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from esker.node.api.messages import WatchCreateRequest, WatchRequest
from esker.node.server.grpc.http2.frames import PREFACE, Kind, frame
from tests.bench.bench_beside_etcd import memory
from tests.bench.bench_cluster import environment
from tests.cluster.certificates import Authority
from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.test_tls import context_of
from tests.unit.node.server.grpc_wire import END_HEADERS, WATCH_PATH, block, data, head, settings

WARM_UP = 50
"""Warm-up connections, which load code and fill caches, and are not measured."""
WATCH = WatchRequest(create_request=WatchCreateRequest(b"/registry/", b"/registry0"))
CREATED = b"\x18\x01"
"""The end of the response that confirms a watch: the field `created` is true."""


def watching(port: int, context: ssl.SSLContext | None) -> socket.socket:
    """Return a new connection on which the member has confirmed a watch."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=10)
    if context is not None:
        connection = context.wrap_socket(connection, server_hostname="localhost")
    headers = frame(Kind.HEADERS, END_HEADERS, 1, block({":authority": "a", **head(WATCH_PATH)}))
    connection.sendall(PREFACE + settings() + headers + data(1, WATCH))
    received = b""
    while CREATED not in received:
        more = connection.recv(4096)
        assert more, f"the member closed the connection after {received!r}"
        received += more
    return connection


def kibibytes(command: tuple[str, ...], count: int, *, tls: bool) -> float:
    """Return the memory per connection, for `count` connections to a member run by `command`."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(Cluster(folder, 1))
        member, port, authority = cluster[0], free_port(), Authority(folder / "certificates")
        certificate, key = authority.issue("server")
        url = f"{'https' if tls else 'http'}://127.0.0.1:{port}"
        member.command = command
        member.flags |= {
            "listen-client-urls": f"{member.client_url},{url}",
            "cert-file": str(certificate),
            "key-file": str(key),
            "trusted-ca-file": str(authority.certificate),
        }
        cluster.start()
        context = context_of(authority, "apiserver")
        context.set_alpn_protocols(["h2"])
        sizes = []
        for connections in (WARM_UP, count):
            for _ in range(connections):
                stack.enter_context(watching(port, context if tls else None))
            sizes.append(memory(member))
        return (sizes[1] - sizes[0]) / count / 1024


def main() -> None:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 500
    commands = {"esker": Member.command}
    if etcd := shutil.which("etcd"):
        commands["etcd"] = (etcd,)
    print(environment())
    print(f"{'':<10}{'plain':>8}{'TLS':>8}")
    for name, command in commands.items():
        sizes = [kibibytes(command, count, tls=tls) for tls in (False, True)]
        print(f"{name:<10}" + "".join(f"{each:>8.1f}" for each in sizes), flush=True)


if __name__ == "__main__":
    main()
