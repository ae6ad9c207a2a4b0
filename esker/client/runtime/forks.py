"""Keeps the child of a fork away from its parent's connections, tasks and leases.

A fork is always detected by comparing process IDs, because uWSGI forks in C, without running
Python's hooks. The child keeps its references to the parent's objects: finalizing them would
unregister sockets from an epoll instance that the two processes share.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from os import getpid
from typing import Generic, TypeVar

Value = TypeVar("Value")


class Home:
    """The process and the event loop that an object belongs to. The default is the running loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.loop = loop or asyncio.get_running_loop()
        self._pid = getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the caller is in a forked child, where the loop does not run."""
        return self._pid != getpid()

    @property
    def is_current(self) -> bool:
        """Whether the caller is running on the loop."""
        try:
            return asyncio.get_running_loop() is self.loop and not self.is_inherited
        except RuntimeError:
            return False

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a call from any thread. It is dropped if the loop is closed or inherited."""
        if self.is_current:
            self.loop.call_soon(callback)
        elif not self.is_inherited:
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(callback)


class PerProcess(Generic[Value]):
    """One value for each process, created on first use.

    There is no lock, which a fork could leave held. If threads race, one value is discarded.
    """

    def __init__(self, create: Callable[[], Value]) -> None:
        self._create = create
        self._values: dict[int, Value] = {}

    def get(self) -> Value:
        if (pid := getpid()) not in self._values:
            self._values.setdefault(pid, self._create())
        return self._values[pid]


class PerLoop(Generic[Value]):
    """One value for each event loop in each process, created on first use."""

    def __init__(self, create: Callable[[], Value]) -> None:
        self._create = create
        self._values: dict[tuple[int, asyncio.AbstractEventLoop], Value] = {}

    def get(self) -> Value:
        key = getpid(), asyncio.get_running_loop()
        if key not in self._values:
            for pid, loop in list(self._values):
                if loop.is_closed():
                    self._values.pop((pid, loop), None)
            self._values[key] = self._create()
        return self._values[key]

    def all(self) -> list[Value]:
        """Return the values of this process."""
        return [value for (pid, _), value in self._values.copy().items() if pid == getpid()]
