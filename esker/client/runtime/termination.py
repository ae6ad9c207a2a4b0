"""Lets work wind down before SIGTERM ends a program that does not handle that signal itself."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_stoppers: dict[Callable[[], object], None] = {}
_received: list[int] = []


def _on_signal(number: int, _frame: object) -> None:
    _received.append(number)
    for stop in list(_stoppers):
        stop()


@contextmanager
def delaying_sigterm(stop: Callable[[], object]) -> Iterator[None]:
    """SIGTERM calls `stop`, and ends the program once all such blocks have been left.

    This does nothing if the program has a handler, or outside of the main thread.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, _on_signal):
        yield
        return
    _stoppers[stop] = None
    signal.signal(signal.SIGTERM, _on_signal)
    try:
        yield
    finally:
        del _stoppers[stop]
        if not _stoppers and signal.getsignal(signal.SIGTERM) is _on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if _received:
                signal.raise_signal(signal.SIGTERM)
