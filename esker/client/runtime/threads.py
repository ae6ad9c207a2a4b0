"""Starts and wakes threads, with or without gevent.

gevent turns threads into greenlets. The background loop still needs a native thread: as a greenlet,
it would look like a running loop to all the others, and Django would refuse their queries. The
callers stay greenlets, so they must wait in gevent's hub, and be woken through it.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from importlib import import_module
from queue import Empty, SimpleQueue
from typing import Any

Target = Callable[[], object]


def _gevent() -> Any:
    """Return gevent if it has patched this process. gunicorn does that after our import."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_anything_patched() else None


def start_native_thread(target: Target, name: str) -> None:
    """Run `target` in a daemon thread of the operating system."""
    if not (gevent := _gevent()):
        threading.Thread(target=target, name=name, daemon=True).start()
        return

    def run() -> None:
        try:
            target()
        finally:
            gevent.get_hub().destroy()

    gevent.monkey.get_original("_thread", "start_new_thread")(run, ())


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Call this in the thread that will run the loop, since gevent ties sockets to their thread."""
    loop = asyncio.new_event_loop()
    if _gevent():
        loop.set_default_executor(_GreenletExecutor())
    return loop


class _GreenletExecutor(ThreadPoolExecutor):
    """Resolves host names for the loop. The standard executor's idle workers would be greenlets of
    the loop's thread, and the main thread would wait for them forever when the program exits.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except Exception as error:
                    future.set_exception(error)
                # Python 3.14 does not wake a loop for a future that is completed on its thread.
                loop.call_soon_threadsafe(lambda: None)

        future: Future[Any] = Future()
        loop = asyncio.get_running_loop()
        _gevent().spawn(run)
        return future


def thread_starter(name: str) -> Callable[[Target], object]:
    """Return a function with which any thread can start one of the caller's kind."""
    if gevent := _gevent():
        return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)
    return partial(start_native_thread, name=name)


def mask_signals(*, blocked: bool) -> None:
    """Threads and subprocesses inherit the mask from the thread that starts them."""
    if hasattr(signal, "pthread_sigmask"):
        how = signal.SIG_BLOCK if blocked else signal.SIG_UNBLOCK
        signal.pthread_sigmask(how, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))


class Doorbell:
    """Wakes the thread that created it. Any thread may call `ring`.

    It is a queue, because Ctrl-C can leave the lock inside a `threading.Event` held.
    """

    ring: Callable[[], object]

    def __init__(self) -> None:
        if gevent := _gevent():
            self._rings = import_module("gevent.queue").Queue()
            self.ring = partial(gevent.get_hub().loop.run_callback_threadsafe, self._rings.put, 1)
        else:
            self._rings = SimpleQueue()
            self.ring = partial(self._rings.put, 1)

    def wait(self, timeout: float) -> bool:
        """Return False if nobody has rung within `timeout` seconds."""
        try:
            self._rings.get(timeout=timeout)
        except Empty:
            return False
        return True
