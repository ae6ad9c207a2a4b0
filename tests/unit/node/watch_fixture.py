"""A real store and real watches, on an event loop that the test drives by hand."""

from __future__ import annotations

import json
from functools import partial
from types import SimpleNamespace
from typing import Any

from esker.mvcc.kv import Notice, WatchMessage
from esker.mvcc.store import Store
from esker.mvcc.watch.watcher import Limits
from esker.node.apply.requests import Identity
from esker.node.codec.json_codec import JsonCodec
from esker.node.kv.watches import Watches
from esker.node.runtime.scheduler import Scheduler
from esker.node.runtime.sessions import Sink
from esker.node.services.methods import Credentials
from esker.node.services.watch import WatchSession
from esker.protocol.errors import PermissionDenied, UserEmpty
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import delete, put, restored
from tests.unit.node.server.connection_fixture import FakeLoop


class FakeAuth:
    """Access control where the token of a user is its name. `may` holds the keys that each user may
    read. At the auth revision `logins_from` all users got new passwords.
    """

    def __init__(self) -> None:
        self.enabled = False
        self.logins_from = 0
        self.revision = 1
        self.store = SimpleNamespace(
            is_login_valid=lambda user, revision: revision >= self.logins_from
        )
        self.may: dict[str, set[bytes]] = {}

    def identify(self, token: str, _common_name: str) -> Identity:
        if not token:
            raise UserEmpty
        return Identity(token, self.revision)

    def check_range(self, identity: Identity, key: bytes, _range_end: bytes) -> None:
        assert identity.revision == self.revision
        if key not in self.may.get(identity.user, ()):
            raise PermissionDenied


class FakeSink(Sink):
    """Keeps the responses, and returns them in the JSON that a client would get."""

    def __init__(self) -> None:
        self.full = False
        self.messages: list[WatchMessage] = []
        self.slices = 0

    def send(self, messages: Any, now: bool = False) -> None:
        self.messages += messages

    def encode_ahead(self, notice: Notice) -> bool:
        self.slices += 1
        return JsonCodec(17, 5, lambda: 3).encode_ahead(notice)

    def encoded(self) -> list[bytes]:
        encode = JsonCodec(17, 2**63 + 5, lambda: 3).encoder(WatchMessage)
        return [encode(message) for message in self.messages]

    def results(self) -> list[dict[str, Any]]:
        """Return all responses so far. Of each header only the revision is kept, as "at"."""
        found = []
        for message in self.encoded():
            result = json.loads(message)
            header = result.pop("header")
            found.append({"at": int(header.get("revision", 0)), **result})
        self.messages.clear()
        return found


def replica_of(store: Store) -> Any:
    """The part of a replica that watches use."""
    return SimpleNamespace(
        store=store, installing=False, is_applying=False, store_observers=[], index_observers=[]
    )


class WatchBench:
    """`put` and `delete` write to the store; `run_loop` lets the loop run."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.loop = FakeLoop()
        self.time = self.step_seconds = 0.0
        self.store = restored(MemoryBackend())
        self.put, self.delete = partial(put, self.store), partial(delete, self.store)
        replica = replica_of(self.store)
        self.auth = FakeAuth()
        replica.applier = SimpleNamespace(auth=self.auth)
        self.watches = Watches(
            replica, scheduler=Scheduler(self.loop.call_soon, self._now), limits=limits
        )
        self.watches.sweep()

    def _now(self) -> float:
        """Each look at the clock takes `step_seconds`."""
        self.time += self.step_seconds
        return self.time

    def session(self, token: str = "", sink: FakeSink | None = None) -> tuple[Any, FakeSink]:
        sink = sink or FakeSink()
        return WatchSession(self.auth, self.watches, sink, Credentials(token)), sink

    def run_loop(self) -> None:
        while self.watches.store.behind:
            self.watches.store.catch_up()
        self.loop.run()
