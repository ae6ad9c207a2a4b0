"""The member and the client of a backend.

Django creates a backend in every thread, and in every command that imports a task. So they are
opened only on first use, and once per process. A forked child opens its own, which keeps the
member alive after its parent has gone.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from typing import Any, TypeVar

import esker
from esker.client import BlockingClient, Client
from esker.client.runtime.background import Runner
from esker.client.runtime.forks import PerProcess
from esker.django.options import Options
from esker.django.store import Store

Result = TypeVar("Result")


def connect(options: Options, stack: ExitStack, **defaults: Any) -> Client:
    """Return a client. An embedded member runs until `stack` is closed."""
    settings = defaults | options.client
    if options.endpoints:
        return esker.connect(options.endpoints, **{"secret": options.secret, **settings})
    member = esker.serve(
        options.directory,
        name=options.name,
        peers=options.peers,
        secret=options.secret,
        **options.flags,
    )
    return stack.enter_context(member).connect(**settings)


class BlockingStore:
    """A `Store` for any thread. It stays open until the process ends."""

    def __init__(self, alias: str, options: Options) -> None:
        self._runner, self._stack, self._owner = Runner(), ExitStack(), os.getpid()
        kv = connect(options, self._stack)
        self._stack.enter_context(BlockingClient(kv, self._runner))
        self._store = Store(kv, alias, options.result_ttl)
        atexit.register(self._close)

    def run(self, call: Callable[[Store], Coroutine[Any, Any, Result]]) -> Result:
        return self._runner.run(lambda: call(self._store))

    def _close(self) -> None:
        if self._owner == os.getpid():
            self._stack.close()


class _Opened:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.stores: list[tuple[str, Options, BlockingStore]] = []


_opened = PerProcess(_Opened)


def store_of(alias: str, options: Options) -> BlockingStore:
    opened = _opened.get()
    with opened.lock:
        for known_alias, known_options, store in opened.stores:
            if (known_alias, known_options) == (alias, options):
                return store
        store = BlockingStore(alias, options)
        opened.stores.append((alias, options, store))
        return store
