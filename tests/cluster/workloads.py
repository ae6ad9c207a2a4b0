"""Programs and data that give eskerctl and the console something to show."""

from __future__ import annotations

import json
import os
import socket
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import esker
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import Member
from tests.cluster.json_client import b64, prefix_end

PROCESS = f"{socket.gethostname()}:{os.getpid()}"
ERROR = "<b>down</b> \x1b[2J"


@contextmanager
def shop(endpoint: str) -> Iterator[None]:
    """A program with a namespace, and one of everything."""
    with esker.connect_blocking(endpoint, namespace="shop/") as kv, ExitStack() as held:
        mail = kv.queue("mail")
        for name in ("first", "second"):
            mail.put("secret payload", id=name)
            with suppress(ConnectionError), mail.take(max_attempts=1):
                raise ConnectionError(ERROR)
        mail.put("", id="running")
        mail.put("", id="later", delay=3600)
        with kv.lock("cron") as lock:
            next(lock.ticks("digest", every=3600)).commit()
        held.enter_context(mail.take())
        mail.put("", id="ready", priority=-1)
        held.enter_context(kv.lock("migrate"))
        held.enter_context(kv.campaign("leader", "10.0.0.1:80"))
        held.enter_context(kv.lock("slots", limit=2))
        held.enter_context(kv.lock("slots", limit=2))
        held.enter_context(kv.claim("slots/", "semaphore of 2", unique=True))
        yield


NOISY = "/registry/events/shop/"


@contextmanager
def twenty_clients(members: Sequence[Member]) -> Iterator[None]:
    """Write Kubernetes objects over gRPC and JSON. One client, on the last member, never pauses."""
    stop = threading.Event()

    def write(number: int) -> None:
        member = members[-1 - number % len(members)]
        prefix = f"/registry/leases/team-{number}/" if number else NOISY
        managers = [{"manager": f"operator-{number}" if number else "event-flood"}]
        value = json.dumps({"kind": "Widget", "metadata": {"managedFields": managers}}).encode()
        with closing(member.connect() if number % 3 else GrpcClient(member.client_url)) as client:
            while not stop.wait(0.5 if number else 0):
                client.put(f"{prefix}a".encode(), value)

    with ThreadPoolExecutor(20) as pool:
        writers = [pool.submit(write, number) for number in range(20)]
        try:
            yield
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def contents(member: Member) -> dict[bytes, bytes]:
    return {pair.key: pair.value for pair in member.client.everything()}


def fill_and_delete(
    member: Member, count: int, value: bytes = b"v", batch: int = 100, *, digits: int = 6
) -> int:
    """Return the revision at which /app/ had `count` keys."""
    keys = (b"/app/%0*d" % (digits, number) for number in range(count))
    puts = [{"key": b64(key), "value": b64(value)} for key in keys]
    for first in range(0, count, batch):
        member.client.txn(success=[{"request_put": put} for put in puts[first : first + batch]])
    revision = member.client.revision()
    member.client.delete(b"/app/", prefix_end(b"/app/"))
    return revision
