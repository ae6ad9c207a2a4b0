"""The blocking twins of mirrors and locks, and a leader's thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Self, TypeVar

from esker.client.blocking.keys import (
    BlockingClaim,
    BlockingLease,
)
from esker.client.blocking.twins import Twin, calling, passing, wrapping
from esker.client.keys import Claim, KeyClient
from esker.client.op import Data
from esker.client.recipes.locks import Lock
from esker.client.recipes.mirror_content import View
from esker.client.recipes.mirrors import Copy
from esker.client.recipes.ticks import Tick
from esker.client.runtime.background import Runner, interrupt
from esker.client.runtime.forks import Home
from esker.client.runtime.threads import Target, mask_signals

Value = TypeVar("Value")


class BlockingMirror(Copy[Value]):
    """A `Mirror` that is loaded when it is created. `with` or `close` ends it."""

    def __init__(
        self, kv: KeyClient, key: Data, prefix: bool, decode: Callable[[bytes], Value]
    ) -> None:
        super().__init__(kv, key, prefix, decode)
        try:
            self._runner.run(self._start)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the cluster. The last content stays readable."""
        self._stop()  # This ends it even if Ctrl-C interrupts the wait below.
        self._runner.clean_up(self._close)

    def reach(self, revision: int) -> None:
        if self.revision < revision or not self._has_reached(revision):
            self._runner.run(lambda: self._reach(revision))

    def changes(self) -> Iterator[View[Value]]:
        self._current()
        return self._runner.iterate(self._changes())


class BlockingTick(Twin[Tick]):
    """A `Tick` of a `BlockingLock`."""

    def __init__(self, runner: Runner, inner: Tick) -> None:
        super().__init__(runner, inner)
        self.id, self.time = inner.id, inner.time

    commit = calling(Tick.commit)


class BlockingLock(Twin[Lock]):
    """A `Lock` in a `with` block. If it is lost, the block's next write raises LockLost, as do
    `check` and the end of the block.
    """

    def __init__(self, runner: Runner, inner: Lock) -> None:
        super().__init__(runner, inner)
        self.key, self.revision, self.held = inner.key, inner.revision, inner.held
        self.acquired_revision = inner.acquired_revision
        self.claim = BlockingClaim(runner, inner.claim)

    @property
    def lease(self) -> BlockingLease:
        return self.claim.lease

    check = passing(Lock.check)
    wait = calling(Lock.wait)
    proclaim = calling(Lock.proclaim)
    ticks = wrapping(
        Lock.ticks,
        lambda runner, ticks: (BlockingTick(runner, each) for each in runner.iterate(ticks)),
    )


async def lead_in_thread(
    start_thread: Callable[[Target], object], work: Target, claim: Claim
) -> None:
    """A thread cannot be canceled. Instead, its calls to the client raise LockLost."""
    home = Home()
    ended: asyncio.Future[BaseException | None] = home.loop.create_future()

    def run() -> None:
        mask_signals(blocked=False)
        interrupt.set(claim.check)
        failure = None
        try:
            work()
        except BaseException as error:
            failure = error
        home.call_soon(partial(ended.set_result, failure))

    start_thread(partial(copy_context().run, run))
    while not ended.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([ended])
            break
        claim.lose("this process is stepping down")
    if (failure := ended.result()) is not None:
        raise failure if isinstance(failure, Exception) else RuntimeError(repr(failure))
