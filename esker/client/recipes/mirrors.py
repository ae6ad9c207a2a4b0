"""A local copy of some keys, which is read without I/O."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import contextmanager, suppress
from functools import partial
from typing import Self, TypeVar

from esker.client import op
from esker.client.errors import Error
from esker.client.keys import KeyClient
from esker.client.recipes.mirror_content import Content, Snapshot, View
from esker.client.recipes.mirror_follower import Follower, Source
from esker.client.runtime import seams
from esker.client.runtime.background import Runner
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.client.runtime.forks import Home, PerLoop

Value = TypeVar("Value")

_REACH_SECONDS = 0.05
"""How long `reach` first waits for events, before it asks whether any are to come."""


class Copy(Mapping[str, Value]):
    """The base of both clients' mirrors: a read-only mapping that any thread can use.

    Its keys are text, and lack the mirror's prefix.

    - `_followers`: the last one is this process's, unless it has been forked since the last read.
    - `_runner`: a forked child follows on the background loop, since it may have no other.
    """

    def __init__(
        self, kv: KeyClient, key: op.Data, prefix: bool, decode: Callable[[bytes], Value]
    ) -> None:
        self._content: Content[Value] = Content()
        self._followers: list[Follower[Value]] = []
        stripped = op.to_bytes(key) if prefix else b""
        self._source = Source(kv, op.get(key, prefix=prefix), stripped, decode)
        self._runner = Runner()
        self._resuming = PerLoop(asyncio.Lock)

    def __del__(self) -> None:
        self._stop()

    def __getitem__(self, name: str) -> Value:
        with self._current().lock:
            return self._content.values[name]

    def __len__(self) -> int:
        with self._current().lock:
            return len(self._content.values)

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def items(self) -> ItemsView[str, Value]:
        return self.snapshot().items()

    def values(self) -> ValuesView[Value]:
        return self.snapshot().values()

    def __repr__(self) -> str:
        key, content = self._source.keys.key, self._content
        return f"<mirror of {key!r}: {len(content.values)} at revision {content.revision}>"

    def snapshot(self) -> Snapshot[Value]:
        """Return a `dict` with the content, and with its `revision`. Use it to read several keys at
        one revision, if other threads run or an `await` comes between the reads.
        """
        return self._current().snapshot()

    @property
    def revision(self) -> int:
        """A revision at which the cluster had this content. Only a restore can lower it."""
        with self._current().lock:
            return self._content.revision

    @property
    def errors(self) -> dict[str, BaseException]:
        """Why `decode` has rejected the current values of some keys, which keep their last ones."""
        with self._current().lock:
            return dict(self._content.errors)

    @property
    def age(self) -> float:
        """The seconds since the content was known to be current. It is confirmed every second."""
        confirmed_at = self._current().confirmed_at
        return seams.clock.monotonic() - confirmed_at

    def _current(self) -> Content[Value]:
        """Return the content. In a forked child, the first call reloads it."""
        if not self._followers:
            raise RuntimeError("a mirror is loaded when its `async with` block is entered")
        if self._followers[-1].home.is_inherited:
            if self._content.is_closed:
                self._content.replace_lock()
            else:
                self._runner.run(self._resume)
        return self._content

    async def _start(self) -> None:
        if self._followers:
            raise RuntimeError("a mirror can be entered only once")
        follower = Follower(self._source, self._content)
        follower.start(await follower.load(self._source.kv))
        self._followers.append(follower)

    async def _resume(self) -> None:
        async with self._resuming.get():
            if self._followers[-1].home.is_inherited:  # Otherwise another thread was faster.
                self._content.replace_lock()
                follower, watch = Follower(self._source, self._content), None
                with suppress(Error):  # The last state is better than none, and `age` shows it.
                    watch = await follower.load(self._source.kv.with_options(retry_timeout=0))
                follower.start(watch)
                self._followers.append(follower)

    def _stop(self) -> None:
        self._content.close()
        for follower in self._followers:
            follower.stop()

    async def _close(self) -> None:
        self._stop()
        for follower in self._followers:
            await follower.join()

    @contextmanager
    def _observing(self) -> Iterator[asyncio.Event]:
        changed = asyncio.Event()
        observer = partial(Home().call_soon, changed.set)
        self._content.observers[observer] = None
        try:
            yield changed
        finally:
            del self._content.observers[observer]

    def _has_reached(self, revision: int) -> bool:
        return self._followers[-1].has_reached(revision)

    async def _reach(self, revision: int) -> None:
        pause = _REACH_SECONDS
        with self._observing() as changed:
            while not self._has_reached(revision):
                if self._content.is_closed:
                    raise Error("the mirror is closed")
                changed.clear()
                try:
                    async with asyncio.timeout(pause):
                        await changed.wait()
                except TimeoutError:
                    pause = min(2 * pause, PAUSE_SECONDS_MAX)
                    self._followers[-1].confirm_now()

    async def _changes(self) -> AsyncIterator[View[Value]]:
        content, yielded = self._content, None
        with self._observing() as changed:
            while not content.is_closed:
                changed.clear()
                with content.lock:
                    view = None if yielded == content.edits else content.view()
                    yielded = content.edits
                if view is not None:
                    yield view
                await changed.wait()


class Mirror(Copy[Value]):
    """A local copy of some keys, from `Client.mirror`. An `async with` block keeps it current."""

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._close()

    async def reach(self, revision: int) -> None:
        """Wait until the mirror has all changes up to `revision`, such as that of a write."""
        if self.revision < revision or not self._has_reached(revision):
            await self._reach(revision)

    def changes(self) -> AsyncIterator[View[Value]]:
        """Return an iterator with the content now, and the latest content after each change."""
        self._current()
        return self._changes()
