"""Whole operations on a store, which the member does in steps."""

from __future__ import annotations

from esker.mvcc.backend import Backend
from esker.mvcc.revision import first_row_key
from esker.mvcc.steps import finish
from esker.mvcc.store import Store
from esker.protocol.kv import Event


def events_between(store: Store, start_rev: int, end_rev: int) -> list[Event]:
    """All changes with start_rev <= revision < end_rev, in order."""
    events, _ = store.read_events(first_row_key(start_rev), 0)
    return [event.decoded() for event in events if event.revision < end_rev]


def put(store: Store, *keys: bytes, value: bytes = b"v", lease: int = 0) -> int:
    """Write the keys in one transaction, and return its revision."""
    txn = store.write()
    for key in keys:
        txn.put(key, value, lease)
    return txn.end()


def delete(store: Store, key: bytes, range_end: bytes = b"") -> int:
    txn = store.write()
    finish(txn.delete_steps(key, range_end))
    return txn.end()


def compact(store: Store, revision: int) -> None:
    job = store.compact(revision)
    while not job.step(100):
        pass


def restored(backend: Backend) -> Store:
    store = Store(backend)
    list(store.restore())
    return store
