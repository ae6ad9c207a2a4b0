"""Three ZooKeeper servers on loopback, with their default settings, and kazoo's recipes."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from threading import Event
from typing import Any

from esker.testing import free_port
from tests.bench.rig import Rig

JAR = os.environ.get("ZOOKEEPER_JAR", "/usr/share/java/zookeeper.jar")


def start(rig: Rig) -> str:
    """Return the address of the leader."""
    ports = [[free_port() for _ in range(3)] for _ in range(3)]
    peers = [f"server.{n}=127.0.0.1:{a}:{b};127.0.0.1:{c}" for n, (a, b, c) in enumerate(ports, 1)]
    for number in range(1, 4):
        (folder := rig.directory / f"zookeeper{number}").mkdir()
        (folder / "myid").write_text(str(number))
        settings = [f"dataDir={folder}", "initLimit=10", "syncLimit=5", "admin.enableServer=false"]
        (folder / "zoo.cfg").write_text("\n".join([*settings, *peers, ""]))
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        command = ["java", "-cp", JAR, main, folder / "zoo.cfg"]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        rig.callback(rig.enter_context(subprocess.Popen(command, **quiet)).kill)
    addresses = [f"127.0.0.1:{port}" for *_, port in ports]
    for _ in range(3):  # As on esker's side, the clients use the leader.
        client = connect(addresses[0])
        is_leader = "Mode: leader" in client.command(b"srvr")
        client.stop()
        if is_leader:
            break
        addresses.append(addresses.pop(0))
    return addresses[0]


def connect(address: str, rig: Rig | None = None) -> Any:
    from kazoo.client import KazooClient

    retry = {"max_tries": -1, "delay": 0.01, "max_delay": 1}
    client = KazooClient(address, connection_retry=retry, command_retry=retry)
    client.start(60)
    if rig:
        rig.callback(client.stop)
    return client


def step(client: Any, kind: str) -> Callable[[], object]:
    """Return one worker's repeated step."""
    if kind == "add":
        counter = client.Counter("/counter")
        return lambda: counter + 1
    if kind in ("put", "take"):
        queue = client.LockingQueue("/queue")
        if kind == "put":
            return lambda: queue.put(bytes(100))
        return lambda: (queue.get(), queue.consume(), queue.put(bytes(100)))
    lock = client.Lock("/lock") if kind == "lock" else client.Semaphore("/lock", max_leases=5)
    return lambda: (lock.acquire(), lock.release())


def mirror(client: Any, path: str, on_event: Callable[[], object]) -> Any:
    """Return a loaded copy of the children of `path`."""
    from kazoo.recipe.cache import TreeCache, TreeEvent

    cache, loaded = TreeCache(client, path), Event()
    cache.listen(lambda event: loaded.set() if event.event_type == TreeEvent.INITIALIZED else None)
    cache.listen(lambda _: on_event())
    cache.start()
    loaded.wait()
    return cache
