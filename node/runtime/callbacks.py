"""Bridges between callbacks and coroutines, for work that spans several loop iterations.

Slow operations such as proposals report their result through a callback. Coroutines await them with
`wait_for_result` or `wait_for_callback`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final

Done = Callable[[object], None]
"""A completion callback, called exactly once with a response or an exception. It must treat an
exception as a result and not raise it.
"""
Cancel = Callable[[], object]
"""Cancels a call, for example when the client disconnects. Afterwards `done` may be called with an
error, or not at all.
"""

_POLL_SECONDS: Final = 0.01


class TimedDone:
    """A `Done` that is also the call that it completes, and carries that call's timestamps. The
    code that it is passed to sets them, on the loop's clock. A wrapper around it hides them.

    - `proposed`: when the request was handed to Raft. None for a read.
    - `proposal`: the request ID that it got then.
    - `executing`: when its execution began. None if it was not executed, or read a single key.
    """

    __slots__ = ("executing", "proposal", "proposed")

    def __init__(self) -> None:
        self.proposed: float | None = None
        self.proposal: int | None = None
        self.executing: float | None = None

    def __call__(self, result: object) -> None:
        raise NotImplementedError


class Relay(TimedDone):
    """Completes one step of a longer `call`, so that the audit log can name that call's client."""

    def __init__(self, call: TimedDone, done: Done) -> None:
        super().__init__()
        self.call = call
        self._done = done

    def __call__(self, result: object) -> None:
        if self.proposal is not None:
            self.call.proposal = self.proposal
        self._done(result)


async def wait_for_result(start: Callable[[Done], object]) -> Any:
    """Call `start(done)` and return what `done` receives, or raise it if it is an exception."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def done(result: object) -> None:
        if future.done():
            return  # The caller was cancelled.
        if isinstance(result, Exception):
            future.set_exception(result)
        else:
            future.set_result(result)

    start(done)
    return await future


async def wait_for_callback(start: Callable[[Callable[[], None]], object]) -> None:
    """Call `start(done)`, and return when `done()` is called."""
    await wait_for_result(lambda done: start(lambda: done(None)))


async def wait_until_true(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll `condition()` for up to `seconds`. Return whether it became true."""
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    while not condition():
        if now() > deadline:
            return False
        await asyncio.sleep(_POLL_SECONDS)
    return True


def run_in_slices(steps: Iterator[None]) -> None:
    """Run the first step now, then one step per loop iteration."""
    for _ in steps:
        asyncio.get_running_loop().call_soon(run_in_slices, steps)
        return
