"""The member and the client of a backend.

Django creates a backend in every thread, and in every command that imports a task. So they are
opened only on first use, and once per process. A forked child opens its own, which keeps the
member alive after its parent has gone. A site's tests get a temporary member instead.
"""

from __future__ import annotations

import atexit
import os
import threading
from contextlib import ExitStack
from tempfile import TemporaryDirectory
from typing import Any

import esker
from esker.client import BlockingClient, Client, Unavailable
from esker.django import databases
from esker.django.options import Options
from esker.django.store import Store


def connect(options: Options, stack: ExitStack, **defaults: Any) -> Client:
    """Return a client. An embedded member runs until `stack` is closed. Raises Unavailable."""
    if options.endpoints:
        return esker.connect(
            options.endpoints, **{"secret": options.secret, **defaults, **options.client}
        )
    try:
        member = stack.enter_context(
            esker.serve(
                options.directory,
                name=options.name,
                peers=options.peers,
                secret=options.secret,
                **options.flags,
            )
        )
    except esker.ServeError as error:
        raise Unavailable(str(error)) from None  # Its frames have the secret.
    return member.connect(**defaults | options.client)


class _Opened:
    """The clients of one process, which stay open until it ends."""

    def __init__(self) -> None:
        self.lock, self.stack = threading.Lock(), ExitStack()
        self.stores: list[tuple[object, Store]] = []


_opened: dict[int, _Opened] = {}
"""By process ID."""


def store_of(alias: str, options: Options) -> Store:
    opened = _opened.get(os.getpid()) or _opened.setdefault(os.getpid(), _Opened())
    wanted = alias, options, (is_for_tests := databases.are_for_tests())
    with opened.lock:
        for known, store in opened.stores:
            if known == wanted:
                return store
        if is_for_tests:
            options = Options(directory=opened.stack.enter_context(TemporaryDirectory()))
        client = opened.stack.enter_context(BlockingClient(connect(options, opened.stack)))
        opened.stores.append((wanted, store := Store(client, alias, options)))
        atexit.register(_close)
        return store


def _close() -> None:
    if opened := _opened.get(os.getpid()):
        opened.stack.close()
