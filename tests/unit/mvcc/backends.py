"""Test rigs that give both backends the same interface, so that one test covers both.

- `turn` is a loop iteration in which the node requests a commit.
- `settle` waits until all commits and rebuilds have finished and been reported.
- `flush` forces a commit and waits for it.
- `kill` simulates a crash without a flush and restarts from what is on disk.
"""

from __future__ import annotations

import asyncio
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

from esker.mvcc.backend import KEY, META, Backend
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.apply import schema
from tests.memory_backend import MemoryBackend

END = b"\xff" * 24
LEASE = "lease"
TABLES = (KEY, META, LEASE)
WAIT_SECONDS = 20


@contextmanager
def quick_folder() -> Iterator[Path]:
    """A directory on tmpfs, if available, where fsync is free."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as name:
        yield Path(name)


class Killed(Exception):
    """Raised by a failpoint to stop the writer thread."""


class Gate:
    """A failpoint that sets `reached` and blocks the writer until `open`."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        self.open = threading.Event()

    def wait_reached(self) -> None:
        assert self.reached.wait(WAIT_SECONDS), "the writer never came here"


class Rig(Protocol):
    backend: Backend
    now: float

    def turn(self) -> None: ...
    def settle(self) -> None: ...
    def flush(self) -> None: ...
    def kill(self, point: str) -> None: ...
    def reopen(self) -> None: ...
    def close(self) -> None: ...


class MemoryRig:
    """This backend finishes everything synchronously."""

    def __init__(self) -> None:
        self.backend: Backend = MemoryBackend()
        self.now = 0.0

    def turn(self) -> None:
        self.backend.force_commit()

    def settle(self) -> None:
        pass

    def flush(self) -> None:
        self.backend.force_commit()

    def kill(self, point: str) -> None:
        assert isinstance(self.backend, MemoryBackend)
        self.backend = self.backend.crash()

    def reopen(self) -> None:
        self.flush()
        self.kill("")

    def close(self) -> None:
        self.backend.close()


class LmdbRig:
    """A queue stands in for the event loop, so the test decides when the writer's reports run."""

    def __init__(self, path: Path, **options: object) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self.path = path / "backend"
        self.options = options
        self.now = 0.0
        self.posts: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.errors: list[Exception] = []
        self.hits: list[str] = []
        self.gates: dict[str, Gate] = {}
        self.resumed = 0
        self.open()

    def open(self) -> None:
        self.posts = SimpleQueue()
        self.dies_at = ""
        self.backend = LmdbBackend(
            self.path,
            tables=TABLES,
            post=self.posts.put,
            clock=lambda: self.now,
            on_fatal=self.errors.append,
            hit=self.hit,
            **{"map_size": 64 << 20, **self.options},
        )

    def hit(self, name: str) -> None:
        self.hits.append(name)
        if name in self.gates:
            self.gates[name].reached.set()
            assert self.gates[name].open.wait(WAIT_SECONDS), f"{name} was never opened"
        if name == self.dies_at:
            raise Killed(name)

    def poll_at(self, now: float) -> None:
        self.now = now
        self.backend.poll()

    def blocked(self) -> bool:
        return self.backend.blocked(self.resume)

    def resume(self) -> None:
        self.resumed += 1

    def gate(self, name: str) -> Gate:
        gate = self.gates[name] = Gate()
        return gate

    def run_until(self, happened: Callable[[], object]) -> None:
        while not happened():
            self.posts.get(timeout=WAIT_SECONDS)()
            self.backend.check_invariants()

    def turn(self) -> None:
        self.backend.force_commit()
        self.backend.poll()
        self.run_posted()

    def run_posted(self) -> None:
        while not self.posts.empty():
            self.posts.get()()
            self.backend.check_invariants()

    def settle(self) -> None:
        self.run_posted()
        self.run_until(
            lambda: not self.backend.info().waiting_batches and not self.backend.info().rebuilding
        )

    def flush(self) -> None:
        notified: list[bool] = []
        self.backend.force_commit(lambda: notified.append(True))
        self.run_until(lambda: notified)

    def rebuild(self, start: Callable[[Callable[[Exception | None], None]], None]) -> object:
        """Run a defragmentation or install to completion and return its outcome."""
        outcome: list[Exception | None] = []
        start(outcome.append)
        self.run_until(lambda: outcome)
        return outcome[0]

    def kill(self, point: str) -> None:
        """Crash at the next `backend.before_commit` or `backend.after_commit`, then restart."""
        self.dies_at = point
        # An unfinished entry keeps the open batch from closing, so it is lost too.
        self.backend.begin_entries()
        with suppress(Killed):
            self.backend.close()
        self.open()

    def reopen(self) -> None:
        self.close()
        self.open()

    def close(self) -> None:
        for gate in self.gates.values():
            gate.open.set()
        self.gates.clear()
        self.backend.close()


def row(number: int) -> bytes:
    return number.to_bytes(17, "big")


def put_entries(backend: LmdbBackend, first: int, last: int, value: bytes = b"v") -> None:
    """Apply entries first..last, each writing the revision with its own index."""
    for index in range(first, last + 1):
        backend.put(KEY, row(index), value)
        backend.end_entries(index, 1)


def names(path: Path) -> set[str]:
    return {child.name for child in path.iterdir()}


def numbers(backend: LmdbBackend) -> list[int]:
    return [int.from_bytes(key, "big") for key, _ in backend.range(KEY, b"", END, 0)]


def on_loop(path: Path, **options: Any) -> LmdbBackend:
    """A backend with a member's tables that reports to the running event loop."""
    loop = asyncio.get_running_loop()
    options = {"tables": schema.TABLES, "map_size": 256 << 20} | options
    return LmdbBackend(path, post=loop.call_soon_threadsafe, clock=time.monotonic, **options)


def save(copy, path: Path) -> Path:
    """Write a copy of a database to a file, as a peer does, and close it."""
    with closing(copy):
        path.write_bytes(b"".join(iter(lambda: copy.read(5000), b"")))
    return path
