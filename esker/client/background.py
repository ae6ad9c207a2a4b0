"""The event loop in a background thread, on which the blocking clients of a process run.

It starts with their first call, and ends once all of them have been garbage collected.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import Context, ContextVar
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary, finalize

from esker.client.errors import Error

Result = TypeVar("Result")

_THREAD_NAME = "esker.client"
_WAKE_SECONDS = 0.5
"""Python would not notice a Ctrl-C that arrives just before an endless wait."""

interrupt: ContextVar[Callable[[], None]] = ContextVar("esker.interrupt", default=lambda: None)
"""Called before and during each of a thread's calls. What it raises ends one, as Ctrl-C would."""


class _Thread:
    """Runs `loop` for as long as this object is referenced."""

    def __init__(self) -> None:
        self.loop = loop = asyncio.new_event_loop()
        threading.Thread(target=_run, args=[loop], name=_THREAD_NAME, daemon=True).start()
        finalize(self, loop.call_soon_threadsafe, loop.stop).atexit = False


def _run(loop: asyncio.AbstractEventLoop) -> None:
    mask_signals(blocked=True)  # One that this thread got would not wake the waiting main thread.
    with asyncio.Runner(loop_factory=lambda: loop):  # Leaving it closes the connections.
        loop.run_forever()


def _is_loops_thread() -> bool:
    return threading.current_thread().name == _THREAD_NAME


def mask_signals(*, blocked: bool) -> None:
    """Threads and subprocesses inherit this from the thread that starts them."""
    if hasattr(signal, "pthread_sigmask"):
        how = signal.SIG_BLOCK if blocked else signal.SIG_UNBLOCK
        signal.pthread_sigmask(how, (signal.SIGINT, signal.SIGTERM))


_threads: WeakValueDictionary[int, _Thread] = WeakValueDictionary()
"""By process ID, because the child of a fork has no threads."""


class Job(Generic[Result]):
    """A task on the background loop, for another thread to wait for.

    Ctrl-C can interrupt that thread anywhere. It therefore creates no coroutine, which might never
    be awaited, and takes no lock, which might never be released. An item in `wakeups` makes `wait`
    check its condition.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop, self._pid = loop, os.getpid()
        self._task: asyncio.Task[Result] | None = None
        self._is_dropped = False
        self.wakeups: SimpleQueue[None] = SimpleQueue()

    def start(self, work: Callable[[], Awaitable[Result]]) -> None:
        """Call this inside the `try` block that cancels the job."""
        if _is_loops_thread():
            raise Error("a function that the client calls, such as `change`, must not call it")
        interrupt.get()()
        self._loop.call_soon_threadsafe(self._start, work)

    @property
    def is_done(self) -> bool:
        return self._is_dropped or (self._task is not None and self._task.done())

    @property
    def is_alive(self) -> bool:
        """The loop's thread survives neither a fork nor the start of the interpreter's exit."""
        return os.getpid() == self._pid and not sys.is_finalizing()

    def wait(self, until: Callable[[], object] = lambda: False) -> None:
        while not (self.is_done or until()):
            with suppress(Empty):
                self.wakeups.get(timeout=_WAKE_SECONDS)
                continue
            interrupt.get()()

    def join(self) -> None:
        """Wait for cleanup, which `interrupt` does not end. The garbage collector may start that on
        the loop's own thread, which cannot wait.
        """
        if not _is_loops_thread():
            Context().run(self.wait)

    def result(self) -> Result:
        self.wait()
        assert self._task is not None
        return self._task.result()

    def cancel(self) -> None:
        if not self.is_done:
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._task is None:
            self._is_dropped = True
            self.wakeups.put(None)
        else:
            self._task.cancel()

    def _start(self, work: Callable[[], Awaitable[Result]]) -> None:
        async def run() -> Result:
            return await work()

        self._task = self._loop.create_task(run())
        self._task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # If the caller was interrupted, asyncio need not complain about it.
        self.wakeups.put(None)


class Runner:
    """Runs coroutine functions on the background loop, in the caller's context."""

    def __init__(self) -> None:
        self._threads: dict[int, _Thread] = {}

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        # There is no lock, which a fork could leave held. The loser of a race drops its thread.
        if (pid := os.getpid()) not in self._threads:
            self._threads.setdefault(pid, _threads.get(pid) or _threads.setdefault(pid, _Thread()))
        return self._threads[pid].loop

    def job(self) -> Job[Any]:
        if sys.is_finalizing():
            raise Error("a client cannot be used while the interpreter exits")
        return Job(self.loop)

    def run(self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Wait for the result. An exception in this thread, such as Ctrl-C, cancels the work."""
        job: Job[Result] = self.job()
        try:
            job.start(work)
            return job.result()
        finally:
            job.cancel()

    def clean_up(self, work: Callable[[], Awaitable[None]]) -> None:
        """Like `run`, for work that must neither be refused nor canceled."""
        job = self.job()
        self.loop.call_soon_threadsafe(job._start, work)
        job.join()

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        while (item := self.run(lambda: anext(items, None))) is not None:
            yield item
