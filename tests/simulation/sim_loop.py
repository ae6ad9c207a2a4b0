"""An event loop with a simulated clock.

The clock jumps to the next timer, so a run takes only as long as its CPU work, and the same calls
in the same order produce the same run.

Every task and callback of a member's process belongs to a `Life`, inherited through a context
variable. Ending a life acts like kill -9: none of its code runs again, not even its cleanup.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import os
from asyncio import base_events
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any

from tests.faulty_disk import PowerCut

_LIFE: contextvars.ContextVar[Life | None] = contextvars.ContextVar("life", default=None)


class Life:
    """One process of a member, from start to crash.

    Until `frozen_until` it is paused as if by SIGSTOP, and callbacks that fall due run afterwards.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.frozen_until = 0.0
        self.handler: Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None = None
        self._late = 0
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = 100

    @property
    def is_current(self) -> bool:
        """Whether the calling code belongs to this life."""
        return _LIFE.get() is self

    def own(self, task: asyncio.Task[Any]) -> None:
        """Track a task created in this life."""
        self._tasks.append(task)
        if len(self._tasks) > self._tasks_max:
            self._tasks = self.unfinished()
            self._tasks_max = 2 * len(self._tasks) + 100

    def unfinished(self) -> list[asyncio.Task[Any]]:
        """The unfinished tasks, in creation order."""
        return [task for task in self._tasks if not task.done()]

    def bury(self) -> None:
        """Close a dead life's unfinished tasks now.

        Left to the garbage collector, their `finally` clauses would run at unpredictable times and
        make the run nondeterministic.
        """
        assert not self.alive, f"{self.name} lives"
        left, self._tasks = self.unfinished(), []
        for task in left:
            self.context().run(_close, task)

    def freeze(self, until: float) -> None:
        """Defer all of this life's callbacks until `until`."""
        self.frozen_until, self._late = until, 0

    def resumes_at(self) -> float:
        """The time for the next deferred callback, which preserves their original order."""
        self._late += 1
        return self.frozen_until + self._late * 1e-9

    def context(self) -> contextvars.Context:
        """The context to start the member in. Everything that runs in it belongs to this life."""
        context = contextvars.copy_context()
        context.run(_LIFE.set, self)
        return context


def life_of(context: contextvars.Context) -> Life | None:
    """The life that code in `context` belongs to."""
    return context.get(_LIFE)


class Killed(BaseException):
    """Raised at the point where the process was killed."""


def _close(task: asyncio.Task[Any]) -> None:
    """Close a task's coroutines, innermost first.

    A coroutine may await again while it is being closed, and its caller must not notice.
    """
    outermost: Any = task.get_coro()
    for _ in range(1000):
        innermost = outermost
        # A compiled coroutine has neither attribute.
        while getattr(getattr(innermost, "cr_await", None), "cr_frame", None) is not None:
            innermost = innermost.cr_await
        with suppress(BaseException):
            innermost.close()
            if innermost is outermost:
                return
    raise AssertionError(f"{outermost} does not end")


class Deadlock(Exception):
    """No timers remain, so the simulation can never make progress."""


class SimLoop(base_events.BaseEventLoop):
    """An asyncio loop without sockets, threads or a real clock.

    `executor_seconds()` returns the duration of the next executor job, which runs atomically at the
    end of that time.
    """

    def __init__(self, executor_seconds: Callable[[], float] = lambda: 0.001) -> None:
        super().__init__()
        self._now = 0.0
        self._selector = self
        self._clock_resolution = 1e-9
        self._executor_seconds = executor_seconds
        self.set_task_factory(_task)
        self.task_numbers = count()
        self.errors: list[BaseException] = []

    def time(self) -> float:
        return self._now

    # -- the selector interface, for BaseEventLoop

    def select(self, timeout: float | None) -> list[Any]:
        if timeout is None:
            raise Deadlock
        if timeout > 0:
            self._now += timeout
        return []

    def _process_events(self, event_list: list[Any]) -> None:
        assert not event_list

    def _write_to_self(self) -> None:
        pass

    # -- lives

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        life = _LIFE.get() if context is None else context.get(_LIFE)
        if life is None:
            return super().call_soon(callback, *args, context=context)
        call = _Call(self, life, callback, args)
        call.handle = handle = super().call_soon(call.run, context=context)
        return handle

    def call_soon_threadsafe(
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        return self.call_soon(callback, *args, context=context)

    def call_at(
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        life = _LIFE.get() if context is None else context.get(_LIFE)
        if life is None:
            return super().call_at(when, callback, *args, context=context)
        call = _Call(self, life, callback, args)
        call.handle = handle = super().call_at(when, call.run, context=context)
        return handle

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        future = self.create_future()

        def run() -> None:
            if future.cancelled():
                return
            try:
                result = func(*args)
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        self.call_later(self._executor_seconds(), run)
        return future

    async def subprocess_exec(self, *_arguments: Any, **_options: Any) -> Any:
        """Fail to spawn a process, as if the machine were out of memory."""
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    def set_exception_handler(self, handler: Any) -> None:
        """Set the handler for the calling life."""
        life = _LIFE.get()
        assert life is not None, "only members bring handlers"
        life.handler = handler

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """An unhandled error fails the run."""
        error = context.get("exception")
        if not isinstance(error, Killed | PowerCut):
            self.errors.append(error or AssertionError(context.get("message")))

    call_exception_handler = default_exception_handler

    def _asyncgen_finalizer_hook(self, agen: Any) -> None:
        """Do nothing: garbage collection timing must not affect the run."""


class _Task(asyncio.Task[Any]):
    """A task that is hashed by its number instead of its address.

    A `TaskGroup` keeps its tasks in a set, and cancels them in that set's order.
    """

    def __init__(self, coroutine: Any, *, loop: SimLoop, **kwargs: Any) -> None:
        self._number = next(loop.task_numbers)
        super().__init__(coroutine, loop=loop, **kwargs)

    def __hash__(self) -> int:
        return self._number


def _task(loop: Any, coroutine: Any, **kwargs: Any) -> asyncio.Task[Any]:
    task = _Task(coroutine, loop=loop, **kwargs)
    context = kwargs.get("context")
    life = context.get(_LIFE) if context is not None else _LIFE.get()
    if life is not None:
        life.own(task)
    # A task whose life has ended stays pending forever, which is expected here.
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    return task


class _Call:
    """A callback that is dropped once its life has ended, and deferred while it is frozen."""

    __slots__ = ("_args", "_callback", "_life", "_loop", "handle")

    def __init__(
        self, loop: SimLoop, life: Life, callback: Callable[..., Any], args: tuple[Any, ...]
    ) -> None:
        self._loop = loop
        self._life = life
        self._callback = callback
        self._args = args
        self.handle: asyncio.Handle | None = None

    def run(self) -> None:
        """Called by the loop when the callback is due."""
        life, loop = self._life, self._loop
        if not life.alive:
            return
        if life.frozen_until > loop.time():
            base_events.BaseEventLoop.call_at(loop, life.resumes_at(), self._run_late)
            return
        try:
            self._callback(*self._args)
        except (Killed, PowerCut):
            assert not life.alive, "the end of another life"
        except Exception as error:
            context = {"message": f"in {self._callback}", "exception": error}
            (life.handler or SimLoop.default_exception_handler)(loop, context)

    def _run_late(self) -> None:
        """Check the original handle: deferring creates a new one, but callers cancel the old."""
        if self.handle is None or not self.handle.cancelled():
            self.run()
