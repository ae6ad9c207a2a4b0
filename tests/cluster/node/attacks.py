"""What every attack on a member must leave intact: service to others, memory and descriptors."""

from __future__ import annotations

import os
import resource
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from tests.cluster.harness import Member
from tests.cluster.json_client import NO_RESPONSE, ApiError
from tests.waiting import wait_until

LATENCY_SECONDS_MAX = 20.0
GROWTH_BYTES = 200 << 20
RESPONSES_BYTES = 1 << 30
"""The most memory that a member with a database of 100 MB may ever have used, its database file
included.
"""
FILES_LEFT = 20
"""The additional open files allowed after the attack: reopened peer connections, and the log."""


def memory(member: Member) -> int:
    """The private memory of the process, without the pages of the database, which the system
    loads and drops as needed.
    """
    assert member.process is not None
    _, resident, mapped, *_ = Path(f"/proc/{member.process.pid}/statm").read_text().split()
    return (int(resident) - int(mapped)) * resource.getpagesize()


def peak(member: Member) -> int:
    """The most memory that the process has ever used."""
    assert member.process is not None
    status = Path(f"/proc/{member.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) << 10


def files(member: Member) -> int:
    assert member.process is not None
    return len(os.listdir(f"/proc/{member.process.pid}/fd"))


class Bystander(threading.Thread):
    """Puts and gets its own key over one connection; `failures` lists every failed or slow
    request.
    """

    def __init__(self, member: Member) -> None:
        super().__init__(daemon=True)
        self.rounds = 0
        self.failures: list[str] = []
        self._client = member.connect(LATENCY_SECONDS_MAX)
        self._enough = threading.Event()

    def run(self) -> None:
        while not self._enough.wait(0.02):
            value = b"%d" % self.rounds
            try:
                self._client.put(b"bystander", value)
                found = self._client.get(b"bystander")
                assert found is not None and found.value == value, found
            except (*NO_RESPONSE, ApiError, AssertionError) as error:
                self.failures.append(repr(error))
            self.rounds += 1

    def stop(self) -> None:
        self._enough.set()
        self.join(2 * LATENCY_SECONDS_MAX)
        assert not self.is_alive()
        self._client.close()


@contextmanager
def attacked(member: Member, growth_bytes: int = GROWTH_BYTES) -> Iterator[ExitStack]:
    """Check that another client is served during the block. After the stack has closed the
    attackers' connections, memory, files and logs must be as before.
    """
    member.wait_healthy()
    held, open_before, printed = memory(member), files(member), len(member.log())
    bystander = Bystander(member)
    bystander.start()
    try:
        with ExitStack() as stack:
            yield stack
            before = bystander.rounds
            wait_until("another client is served", lambda: bystander.rounds > before + 3)
    finally:
        bystander.stop()
    assert member.running, member.log()[-3000:]
    assert bystander.failures == [] and bystander.rounds > 3
    wait_until("the descriptors are back", lambda: files(member) <= open_before + FILES_LEFT, 60)
    wait_until("the memory is back", lambda: memory(member) - held < growth_bytes)
    print(f"{(memory(member) - held) >> 20} MiB more, {bystander.rounds} rounds")
    said = member.log()[printed:]
    assert "Traceback" not in said and "level=error" not in said, said[-4000:]


def dial(member: Member, stack: ExitStack, *, buffer: int = 0) -> socket.socket:
    """Open a connection that ends with the stack. A small receive buffer suits a client that
    does not read.
    """
    url = urlsplit(member.client_url)
    assert url.port is not None
    connection = socket.socket()
    stack.callback(connection.close)
    if buffer:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)
    connection.settimeout(LATENCY_SECONDS_MAX)
    connection.connect((url.hostname, url.port))
    return connection


def read_until(connection: socket.socket, mark: bytes, count: int) -> None:
    """Read until `mark` has come `count` times, also when a packet ends inside it."""
    seen, tail = 0, b""
    while seen < count:
        data = connection.recv(1 << 20)
        assert data, f"the connection ended after {seen} responses"
        data = tail + data
        seen += data.count(mark)
        tail = data[1 - len(mark) :]
    assert seen == count
