"""Campaigns in a task of its own, so that losing the leadership cancels only the leader's work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from inspect import signature

from esker.client.errors import LockLost, Unavailable
from esker.client.keys import KeyClient
from esker.client.recipes.locks import Lock, hold_lock
from esker.client.runtime import seams
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX, pauses
from esker.client.settings import log

Work = Callable[[Lock], Awaitable[object]]


class Candidate:
    """This process's part in an election, from `leading`."""

    def __init__(self, latest_lock: Callable[[], Lock | None]) -> None:
        self._latest_lock = latest_lock

    @property
    def is_leader(self) -> bool:
        """Whether it leads now, as far as it can tell. Use it for display, not as a fence."""
        with suppress(LockLost):
            if lock := self._latest_lock():
                lock.check()
                return True
        return False


def check_work(work: Callable[..., object]) -> None:
    """Otherwise the mistake would show only in the log, and only once this process is elected."""
    try:
        signature(work).bind(None)
    except TypeError:
        raise TypeError(f"`work` must be a function that takes the lock, not {work!r}") from None


@asynccontextmanager
async def lead(
    kv: KeyClient, name: bytes, value: bytes, work: Work, ttl: int
) -> AsyncIterator[Candidate]:
    if not isinstance(ttl, int):
        raise TypeError(f"`ttl` must be a whole number of seconds, not {ttl!r}")
    latest: Lock | None = None
    is_over = False

    async def campaign() -> None:
        nonlocal latest
        async with hold_lock(kv, name, value, ttl, None) as lock:
            latest = lock
            log.info("leading %r", name)
            await work(lock)
            if not is_over:  # `work` may have swallowed its cancellation.
                await lock.wait()

    async def persist() -> None:
        pause = pauses()
        while not kv.is_closed:
            started, term = seams.clock.monotonic(), asyncio.create_task(campaign())
            try:
                await asyncio.wait([term])
            finally:
                term.cancel()
                await asyncio.wait([term])
                _report(name, term, is_over)
            if seams.clock.monotonic() - started > 10 * PAUSE_SECONDS_MAX:
                pause = pauses()
            await asyncio.sleep(next(pause))

    task = asyncio.create_task(persist())
    try:
        yield Candidate(lambda: latest)
    finally:
        is_over = True
        task.cancel()
        await asyncio.wait([task])


def _report(name: bytes, term: asyncio.Task[None], is_over: bool) -> None:
    error = None if term.cancelled() else term.exception()
    if error is not None and not isinstance(error, LockLost | Unavailable):
        log.error("the campaign or the leader's work for %r has failed", name, exc_info=error)
    elif not is_over:
        log.warning("not leading %r: %s", name, error or "the leader's work was canceled")
