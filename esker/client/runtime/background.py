"""The event loop in a background thread, on which the blocking clients of a process run.

It starts with their first call, and ends once all of them have been garbage collected.
"""

from __future__ import annotations

import asyncio
import sys
from _queue import SimpleQueue  # gevent replaces the one in `queue`.
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary, finalize

from esker.client.errors import Error
from esker.client.runtime.forks import Home, PerProcess
from esker.client.runtime.threads import Doorbell, mask_signals, new_event_loop, start_native_thread
from esker.client.runtime.uwsgi_master import Gate

Result = TypeVar("Result")

_WAKE_SECONDS = 0.5
"""Python would not notice a Ctrl-C that arrives just before an endless wait."""

interrupt: ContextVar[Callable[[], None]] = ContextVar("esker.interrupt", default=lambda: None)
"""Called before and during each of a thread's calls. If it raises, the call is canceled."""


class BlockFailed(Exception):
    """Raised in an `async with` block when its `with` block has raised `__cause__`."""


class _Thread:
    """Runs a loop for as long as this object is referenced."""

    def __init__(self) -> None:
        started: SimpleQueue[Home | Exception] = SimpleQueue()
        start_native_thread(partial(_run, started), "esker.client")
        if isinstance(home := started.get(), Exception):
            raise home
        self.home: Home = home
        self.gate = Gate()
        finalize(self, home.call_soon, home.loop.stop).atexit = False


def _run(started: SimpleQueue[Home | Exception]) -> None:
    mask_signals(blocked=True)  # A signal that this thread got would not wake the main thread.
    try:
        loop = new_event_loop()
    except Exception as error:
        started.put(error)
        return
    started.put(Home(loop))
    with asyncio.Runner(loop_factory=lambda: loop):  # Leaving it closes the connections.
        loop.run_forever()


_running: PerProcess[WeakValueDictionary[None, _Thread]] = PerProcess(WeakValueDictionary)


def _shared_thread() -> _Thread:
    running = _running.get()
    return running.get(None) or running.setdefault(None, _Thread())


class Errand(Generic[Result]):
    """A task on the background loop, for another thread to wait for.

    Ctrl-C can interrupt that thread anywhere. It therefore creates no coroutine, which might never
    be awaited, and takes no lock, which might never be released.
    """

    def __init__(self, thread: _Thread) -> None:
        self.home, self._gate = thread.home, thread.gate
        self.doorbell = Doorbell()
        self._task: asyncio.Task[Result] | None = None
        self._is_dropped = False

    def start(self, work: Callable[[], Awaitable[Result]]) -> None:
        """Call this inside the `try` block that cancels the errand."""
        if self.home.is_current:
            raise Error("a function that the client calls, such as `change`, must not call it")
        interrupt.get()()
        self.start_cleanup(work)

    def start_cleanup(self, work: Callable[[], Awaitable[Result]]) -> None:
        """Like `start`, but never refused."""
        self._gate.enter(self)
        self.home.loop.call_soon_threadsafe(self._create_task, work)

    @property
    def is_done(self) -> bool:
        return self._is_dropped or (self._task is not None and self._task.done())

    @property
    def is_alive(self) -> bool:
        """The loop's thread survives neither a fork nor the start of the interpreter's exit."""
        return not (self.home.is_inherited or sys.is_finalizing())

    def wait(self, until: Callable[[], object] = lambda: False) -> None:
        """Wait until it is done, or `until` holds. That is checked whenever `doorbell` rings."""
        while not (self.is_done or until()):
            if not self.doorbell.wait(_WAKE_SECONDS):
                interrupt.get()()

    def join(self) -> None:
        """Wait for cleanup, which `interrupt` does not end. The garbage collector may call this on
        the loop's own thread, which cannot wait.
        """
        if not self.home.is_current:
            Context().run(self.wait)

    def result(self) -> Result:
        self.wait()
        assert self._task is not None
        return self._task.result()

    def cancel(self) -> None:
        if not self.is_done:
            self.home.call_soon(self._cancel)

    def _cancel(self) -> None:
        if self._task is None:
            self._is_dropped = True
            self._end()
        else:
            self._task.cancel()

    def _create_task(self, work: Callable[[], Awaitable[Result]]) -> None:
        async def run() -> Result:
            return await work()

        self._task = self.home.loop.create_task(run())
        self._task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # If the caller was interrupted, asyncio need not complain about it.
        self._end()

    def _end(self) -> None:
        self.doorbell.ring()
        self._gate.leave(self)


class Runner:
    """Runs coroutine functions on the background loop, in the caller's context."""

    def __init__(self) -> None:
        self._thread = PerProcess(_shared_thread)

    @property
    def home(self) -> Home:
        return self._thread.get().home

    def errand(self) -> Errand[Any]:
        if sys.is_finalizing():
            raise Error("a client cannot be used while the interpreter exits")
        return Errand(self._thread.get())

    def run(self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Wait for the result. An exception in this thread, such as Ctrl-C, cancels the work."""
        errand: Errand[Result] = self.errand()
        try:
            errand.start(work)
            return errand.result()
        finally:
            errand.cancel()

    def clean_up(self, work: Callable[[], Awaitable[None]]) -> None:
        """Like `run`, for work that must neither be refused nor canceled."""
        errand = self.errand()
        errand.start_cleanup(work)
        errand.join()

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        while (item := self.run(lambda: anext(items, None))) is not None:
            yield item
