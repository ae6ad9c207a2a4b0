"""A store, its watches and one stream, for tests."""

from __future__ import annotations

from collections.abc import Callable

from esker.mvcc.kv import Event, WatchMessage, WatchOptions
from esker.mvcc.store import Store
from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import Limits
from tests.memory_backend import MemoryBackend

A = WatchOptions(b"a")
EVERYTHING = WatchOptions(b"", b"\x00")
TIGHT = Limits(queue_responses=2)


class Rig:
    """A store, its watches and one stream.

    `ready` records each `on_ready` call and `behind` each `on_behind` call.
    """

    def __init__(self, limits: Limits | None = None) -> None:
        self.backend = MemoryBackend()
        self.store = Store(self.backend)
        self.ready: list[None] = []
        self.behind: list[bool] = []
        self.watches = WatchableStore(
            self.store, limits, on_behind=lambda: self.behind.append(self.watches.behind)
        )
        self.stream = self.open(lambda: self.ready.append(None))

    def open(self, on_ready: Callable[[], None] = lambda: None) -> WatchStream:
        return WatchStream(self.watches, on_ready)

    def put(self, *keys: bytes, value: bytes = b"v") -> int:
        """Execute the operations in one transaction."""
        txn = self.store.write()
        for key in keys:
            txn.put(key, value)
        return txn.end()

    def puts(self, count: int, key: bytes = b"a") -> None:
        for _ in range(count):
            self.put(key)

    def delete(self, key: bytes, range_end: bytes = b"") -> int:
        txn = self.store.write()
        txn.delete_range(key, range_end)
        return txn.end()

    def compact(self, revision: int) -> None:
        job = self.store.compact(revision)
        while not job.step(100):
            pass

    def watch(self, key: bytes, range_end: bytes = b"", **options: object) -> int:
        """Begin a watcher, and take its `created` response."""
        watch_id = self.stream.watch(WatchOptions(key, range_end, **options))
        created = self.stream.take()[-1]
        assert created.created and not created.canceled and created.watch_id == watch_id
        return watch_id

    def settle(self) -> list[WatchMessage]:
        """Catch up, and take responses until there are no more."""
        taken = self.stream.take()
        while self.watches.behind or self.stream.pending:
            self.watches.catch_up()
            self.watches.check_invariants()
            taken += self.stream.take()
        return taken

    def restart(self, store: Store | None = None) -> None:
        """Replace the store by `store`, or by another one with the same rows."""
        if store is None:
            store = Store(self.backend)
            for _ in store.restore():
                pass
        self.store = store
        self.watches.attach(store)
        self.watches.check_invariants()


def events(responses: list[WatchMessage]) -> list[Event]:
    return [event for r in responses if r.notice is not None for event in r.notice.events]


def revisions(responses: list[WatchMessage]) -> list[int]:
    return [event.kv.mod_revision for event in events(responses)]


def brief(responses: list[WatchMessage]) -> list[tuple[str, bytes, int]]:
    return [(e.type.name, e.kv.key, e.kv.mod_revision) for e in events(responses)]
