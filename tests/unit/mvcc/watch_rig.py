"""A store, its watches and one stream, for tests."""

from __future__ import annotations

from esker.mvcc.kv import WatchMessage, WatchOptions
from esker.mvcc.store import Store
from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import Limits
from esker.protocol.kv import Event
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import delete, put

A = WatchOptions(b"a")
EVERYTHING = WatchOptions(b"", b"\x00")
TIGHT = Limits(queue_responses=2)


class Rig:
    """A store, its watches and one stream. `behind` records each `on_behind` call."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.store = Store(MemoryBackend())
        self.behind: list[bool] = []
        self.watches = WatchableStore(
            self.store, limits, on_behind=lambda: self.behind.append(self.watches.behind)
        )
        self.stream = self.open()

    def open(self) -> WatchStream:
        return WatchStream(self.watches, lambda: None)

    def put(self, *keys: bytes, value: bytes = b"v") -> int:
        return put(self.store, *keys, value=value)

    def puts(self, count: int, key: bytes = b"a") -> None:
        for _ in range(count):
            self.put(key)

    def delete(self, key: bytes, range_end: bytes = b"") -> int:
        return delete(self.store, key, range_end)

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


def events(responses: list[WatchMessage]) -> list[Event]:
    return [event.decoded() for r in responses if r.notice is not None for event in r.notice.events]


def revisions(responses: list[WatchMessage]) -> list[int]:
    return [event.kv.mod_revision for event in events(responses)]
