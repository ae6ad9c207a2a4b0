"""Keeps the background thread from running while uWSGI may fork.

uWSGI's master imports the application, releases the GIL, and forks. If our thread takes the GIL in
between, the worker waits for it forever. So in the master, the thread runs only during a call or a
`with` block. The master serves no requests, and its mirrors are reloaded in each worker.
"""

from __future__ import annotations

import os
import sys
from _queue import Empty, SimpleQueue  # gevent replaces the one in `queue`.
from contextlib import suppress

_POLL_SECONDS = 0.2


class Gate:
    """Stops the background thread between errands, in a process that uWSGI forks."""

    def __init__(self) -> None:
        self._errands: set[object] = set()
        self._openings: SimpleQueue[None] = SimpleQueue()
        self._uwsgi = sys.modules.get("uwsgi")

    def enter(self, errand: object) -> None:
        """Call this before the errand is handed to the thread."""
        if self._will_fork():
            self._errands.add(errand)
            self._openings.put(None)

    def leave(self, errand: object) -> None:
        """Call this on the thread. After the last errand, it blocks until there is another."""
        self._errands.discard(errand)
        while not self._errands and self._will_fork():
            with suppress(Empty):
                self._openings.get(timeout=None if self._master() else _POLL_SECONDS)

    def _master(self) -> int:
        return int(self._uwsgi.masterpid()) if self._uwsgi else 0

    def _will_fork(self) -> bool:
        if self._uwsgi is None or not hasattr(self._uwsgi, "masterpid"):
            return False
        if master := self._master():
            return master == os.getpid()
        return not self._uwsgi.worker_id()  # This process forks, and then becomes the first worker.
