"""The member and the client of a backend.

Django creates a backend in every thread, and in every command that imports a task. So they are
opened only on first use, and once per process. A forked child opens its own, which keeps the
member alive after its parent has gone.
"""

from __future__ import annotations

import atexit
import os
import threading
from contextlib import ExitStack
from typing import Any

import esker
from esker.client import BlockingClient, Client
from esker.django.options import Options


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


class _Opened:
    """The clients of one process, which stay open until it ends."""

    def __init__(self) -> None:
        self.lock, self.stack = threading.Lock(), ExitStack()
        self.clients: list[tuple[Options, BlockingClient]] = []


_opened: dict[int, _Opened] = {}
"""By process ID."""


def client_of(options: Options) -> BlockingClient:
    opened = _opened.get(os.getpid()) or _opened.setdefault(os.getpid(), _Opened())
    with opened.lock:
        for known, client in opened.clients:
            if known == options:
                return client
        client = opened.stack.enter_context(BlockingClient(connect(options, opened.stack)))
        opened.clients.append((options, client))
        atexit.register(_close)
        return client


def _close() -> None:
    if opened := _opened.get(os.getpid()):
        opened.stack.close()
