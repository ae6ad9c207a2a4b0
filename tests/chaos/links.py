"""An unprivileged peer network: one relay in front of each member's peer port.

Members advertise the relays' URLs, so all peer traffic passes through here. A relay identifies its
caller by finding the process that owns the socket's inode. Each direction between two members is
therefore a separate link, whichever side opened the connection.

A cut link buffers its bytes, as TCP would retransmit them. After healing, they arrive late or the
connection is reset. New connections are accepted but stay silent. Packet loss looks as it does
through TCP: retransmission delays and an occasional reset.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import socket
import struct
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from tests.cluster.harness import free_port

CHUNK_BYTES = 16 * 1024
RETRANSMISSION_SECONDS = 0.2
CALL_SECONDS = 10.0
ACCEPT_ITERATIONS = 10
"""More loop iterations than asyncio takes from accepting a connection to starting its relay."""
STRANGER = ""
"""The caller is not a current member: it is still joining, or its process has exited."""

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, REQUEST, ANY_COOKIE = 4, 20, 1, -1
NETLINK_HEADER = struct.Struct("=IHH8x")
"""The message's length, type and flags."""
INODE_OFFSET = 68
"""In `struct inet_diag_msg`."""

Address = tuple[str, int]
Pair = tuple[str, str]
Connecting = Coroutine[Any, Any, tuple[asyncio.StreamReader, asyncio.StreamWriter]]
Connect = Callable[[], Connecting]


@dataclass
class Link:
    """One direction between two members. `open` is cleared while the link is cut."""

    open: asyncio.Event = field(default_factory=asyncio.Event)
    delay_seconds: float = 0.0
    loss: float = 0.0
    reset: float = 0.0

    def __post_init__(self) -> None:
        self.open.set()


class Links:
    """All relays, served by a dedicated thread. The methods are safe to call from other threads.

    `processes()` returns the members' current PIDs by name.
    """

    def __init__(self, processes: Callable[[], Mapping[str, int]], seed: int = 0) -> None:
        self._processes = processes
        self._chance = random.Random(seed)
        self._links: dict[Pair, Link] = {}
        self._writers: dict[asyncio.StreamWriter, Pair] = {}
        self._loop = asyncio.new_event_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._servers: list[asyncio.Server] = []
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.relayed_bytes = 0

    def _call(self, work: Callable[[], Any]) -> Any:
        result: Future[Any] = Future()

        def run() -> None:
            try:
                result.set_result(work())
            except Exception as error:
                result.set_exception(error)

        self._loop.call_soon_threadsafe(run)
        return result.result(CALL_SECONDS)

    def add(self, name: str, url: str) -> str:
        """Start a relay to member `name`, which listens at `url`. Return the URL for its peers."""
        target = urlsplit(url)
        assert target.hostname and target.port, url
        host, port = target.hostname, target.port
        outside = free_port()

        def connect() -> Connecting:
            return asyncio.open_connection(host, port)

        def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = self._loop.create_task(self._relay(name, connect, reader, writer))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        async def serve() -> None:
            self._servers.append(await asyncio.start_server(accepted, "127.0.0.1", outside))

        asyncio.run_coroutine_threadsafe(serve(), self._loop).result(CALL_SECONDS)
        return f"http://127.0.0.1:{outside}"

    # -- faults

    def cut(self, pairs: Iterable[Pair]) -> None:
        """Block all traffic in these directions until `heal`."""
        chosen = list(pairs)
        self._call(lambda: [self._link(pair).open.clear() for pair in chosen])

    def slow(self, pairs: Iterable[Pair], seconds: float) -> None:
        """Delay each chunk by between half of `seconds` and `seconds`."""
        chosen = list(pairs)
        self._call(lambda: [setattr(self._link(pair), "delay_seconds", seconds) for pair in chosen])

    def lose(self, pairs: Iterable[Pair], loss: float, reset: float) -> None:
        """Drop each chunk once with probability `loss`; reset its connection with probability
        `reset`.
        """
        chosen = list(pairs)

        def work() -> None:
            for pair in chosen:
                link = self._link(pair)
                link.loss, link.reset = loss, reset

        self._call(work)

    def reset(self) -> int:
        """Close all connections and return how many there were."""
        return int(self._call(lambda: self._abort(lambda _: True)))

    def heal(self, *, late: bool = True) -> None:
        """Heal all links. Unless `late` is set, buffered data is dropped with its connection."""

        def work() -> None:
            held = {pair for pair, link in self._links.items() if not link.open.is_set()}
            if not late:
                self._abort(lambda pair: pair in held or pair[::-1] in held)
            for link in self._links.values():
                link.delay_seconds = link.loss = link.reset = 0.0
                link.open.set()

        self._call(work)

    def close(self) -> None:
        async def end() -> None:
            # A connection that has been accepted, but has no relay yet, would be left open.
            for server in self._servers:
                for listener in server.sockets:
                    self._loop.remove_reader(listener.fileno())
            for _ in range(ACCEPT_ITERATIONS):
                await asyncio.sleep(0)
            for server in self._servers:
                server.close()
            self._abort(lambda _: True)
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(end(), self._loop).result(CALL_SECONDS)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CALL_SECONDS)
        self._loop.close()

    # -- the relays

    def _link(self, pair: Pair) -> Link:
        return self._links.setdefault(pair, Link())

    def _abort(self, chosen: Callable[[Pair], bool]) -> int:
        writers = [writer for writer, pair in self._writers.items() if chosen(pair)]
        for writer in writers:
            writer.transport.abort()
        return len(writers)

    async def _relay(
        self,
        name: str,
        connect: Connect,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        caller = self._caller(writer)
        there: asyncio.StreamWriter | None = None
        self._writers[writer] = (name, caller)
        try:
            await self._link((caller, name)).open.wait()
            back, there = await connect()
            self._writers[there] = (caller, name)
            async with asyncio.TaskGroup() as pumps:
                pumps.create_task(self._pump(reader, there))
                pumps.create_task(self._pump(back, writer))
        except* (OSError, EOFError):
            # When one end closes, the relay closes the other.
            pass
        finally:
            for each in (writer, there):
                if each is not None:
                    del self._writers[each]
                    each.transport.abort()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy data in one direction until either end closes, then close both."""
        link = self._link(self._writers[writer])
        while data := await reader.read(CHUNK_BYTES):
            if link.delay_seconds:
                await asyncio.sleep(link.delay_seconds * self._chance.uniform(0.5, 1.0))
            if link.loss and self._chance.random() < link.loss:
                await asyncio.sleep(RETRANSMISSION_SECONDS)
            if link.reset and self._chance.random() < link.reset:
                break
            await link.open.wait()
            writer.write(data)
            self.relayed_bytes += len(data)
            await writer.drain()
        raise EOFError

    def _caller(self, writer: asyncio.StreamWriter) -> str:
        """The member whose process owns the other end of this loopback connection."""
        inode = _inode(writer.get_extra_info("peername"), writer.get_extra_info("sockname"))
        wanted = f"socket:[{inode}]"
        for name, pid in self._processes().items():
            # A process or one of its files may disappear during the listing.
            with suppress(OSError):
                for number in os.listdir(f"/proc/{pid}/fd"):
                    with suppress(OSError):
                        if os.readlink(f"/proc/{pid}/fd/{number}") == wanted:
                            return name
        return STRANGER


def _inode(local: Address, remote: Address) -> int:
    """The inode of the TCP socket with these ends, or 0 if it is closed. See sock_diag(7).

    /proc/net/tcp lists every socket on the machine. On a busy one, reading that for each connection
    takes longer than the members wait before they open the next, and the relays never catch up.
    """
    hosts = (socket.inet_aton(host) for host, _ in (local, remote))
    request = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, 0)
    request += struct.pack("!HH16s16sIq", local[1], remote[1], *hosts, 0, ANY_COOKIE)
    header = NETLINK_HEADER.pack(NETLINK_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        reply = kernel.recv(CHUNK_BYTES)
    _, kind, _ = NETLINK_HEADER.unpack_from(reply)
    if kind == SOCK_DIAG_BY_FAMILY:
        return int(struct.unpack_from("=I", reply, NETLINK_HEADER.size + INODE_OFFSET)[0])
    code = -struct.unpack_from("=i", reply, NETLINK_HEADER.size)[0]
    if code != errno.ENOENT:
        raise OSError(code, os.strerror(code))
    return 0
