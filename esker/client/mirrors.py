"""A local copy of some keys: a range read, and then a watch, and again if that falls behind."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any, Self, TypeVar
from weakref import WeakValueDictionary

from msgspec.structs import replace

from esker.client import op
from esker.client.background import Runner
from esker.client.channel import Channel
from esker.client.errors import Compacted, Error, Unavailable
from esker.client.ranges import Range
from esker.client.retry import PAUSE_SECONDS_MAX
from esker.client.settings import log
from esker.client.watch import Watch
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue
from esker.protocol.messages import RangeRequest, RangeResponse, WatchCreateRequest

Value = TypeVar("Value")

_CONFIRM_SECONDS = 1.0
_REACH_SECONDS = 0.05
"""How long `reach` first waits for events, before it asks whether any are to come."""
_DELETED = object()


class Snapshot(dict[str, Value]):
    """A copy of a mirror's content, with the `revision` at which the cluster had it."""

    revision: int


class Copy(Mapping[str, Value]):
    """What the mirrors of both clients are: a read-only mapping that does no I/O, for any thread.

    Its keys are text, and lack the mirror's prefix.

    - `_lock`: guards `_values`, `_errors` and `_revision`, which change together.
    - `_seen`: the revision that the watch has reported last. Unlike `_revision`, it includes
      responses to progress requests, which old versions of etcd send early.
    - `_epoch`: that of the history from which the content is, or None during a load.
    - `_question`: the cluster's revision, and when it was asked for.
    - `_observers`: called after each change, on the follower's thread.
    """

    def __init__(
        self,
        channel: Channel,
        key: op.Data,
        prefix: bool,
        decode: Callable[[bytes], Value],
    ) -> None:
        self._channel, self._keys, self._decode = channel, op.get(key, prefix=prefix), decode
        self._prefix = op.to_bytes(key) if prefix else b""
        self._values: dict[str, Value] = {}
        self._errors: dict[str, BaseException] = {}
        self._revision = self._seen = 0
        self._epoch: int | None = None
        self._confirmed_at, self._question = 0.0, (0, 0.0)
        self._observers: set[Callable[[], object]] = set()
        self._lock = threading.RLock()
        self._follower: asyncio.Task[None] | None = None
        self._is_forked = self._is_closed = False
        self._runner = Runner()

    def __getitem__(self, name: str) -> Value:
        with self._reading():
            return self._values[name]

    def __len__(self) -> int:
        with self._reading():
            return len(self._values)

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def items(self) -> ItemsView[str, Value]:
        return self.snapshot().items()

    def values(self) -> ValuesView[Value]:
        return self.snapshot().values()

    def __repr__(self) -> str:
        return f"<mirror of {self._keys.key!r}: {len(self._values)} at revision {self._revision}>"

    def snapshot(self) -> Snapshot[Value]:
        """Return a `dict` with the content, and with its `revision`. Use it to read several keys at
        one revision, if other threads run or an `await` comes between the reads.
        """
        with self._reading():
            copy = Snapshot(self._values)
            copy.revision = self._revision
            return copy

    @property
    def revision(self) -> int:
        """A revision at which the cluster had this content. Only a restore can lower it."""
        with self._reading():
            return self._revision

    @property
    def errors(self) -> dict[str, BaseException]:
        """Why `decode` has rejected the current values of some keys, which keep their last ones."""
        with self._reading():
            return dict(self._errors)

    @property
    def age(self) -> float:
        """The seconds since the content was known to be current. It is confirmed every second."""
        with self._reading():
            return time.monotonic() - self._confirmed_at

    def _reading(self) -> threading.RLock:
        if self._is_forked:
            with self._resuming:
                if self._is_forked:
                    self._runner.run(self._resume)
                    self._is_forked = False
        if not self._revision:
            raise RuntimeError("a mirror is loaded when its `async with` block is entered")
        return self._lock

    async def _start(self) -> None:
        if self._follower is not None:
            raise RuntimeError("a mirror can be entered only once")
        watch = await self._load(self._channel)
        self._follower = asyncio.create_task(self._follow(watch), context=Context())
        _following[id(self)] = self

    async def _resume(self) -> None:
        """In the child of a fork, follow on the background loop, since there may be no other."""
        watch = None
        with suppress(Error):  # The last state is better than none, and `age` tells.
            watch = await self._load(self._channel.with_options(retry_timeout=0))
        self._follower = asyncio.create_task(self._follow(watch), context=Context())

    async def _stop(self) -> None:
        self._is_closed, self._is_forked = True, False
        _following.pop(id(self), None)
        self._notify()
        if (follower := self._follower) and not follower.done():
            follower.get_loop().call_soon_threadsafe(follower.cancel)
            if follower.get_loop() is asyncio.get_running_loop():
                await asyncio.wait([follower])

    def _on_fork(self) -> None:
        self._lock, self._resuming = threading.RLock(), threading.Lock()
        self._observers, self._is_forked = set(), True
        _orphans.append(self._follower)
        self._follower = None

    async def _follow(self, watch: Watch | None) -> None:
        patient = self._channel.with_options(retry_timeout=None)
        while not self._channel._pool.is_closed:
            try:
                watch = watch or await self._load(patient)
                confirming = asyncio.create_task(self._confirm(watch))
                try:
                    await self._apply_events(watch)
                finally:
                    confirming.cancel()
                    await watch.aclose()
                    watch = None
            except Compacted:
                pass
            except Error as error:
                if not self._channel._pool.is_closed:
                    log.warning("the mirror of %r is not up to date: %s", self._keys.key, error)
                    await asyncio.sleep(PAUSE_SECONDS_MAX)
        await self._stop()

    async def _load(self, channel: Channel) -> Watch:
        """Replace the content, and return the watch that continues it."""
        self._epoch = None
        while True:
            asked_at, pairs = time.monotonic(), Range(channel, self._keys)
            with suppress(Compacted):
                found = {self._name_of(pair): self._decoded(pair) async for pair in pairs}
                break
        gone = dict.fromkeys((*self._values, *self._errors), _DELETED)
        self._confirmed_at, self._question, self._seen = asked_at, (0, 0.0), pairs.revision
        self._apply(gone | found, pairs.revision)
        keys, self._epoch = self._keys, channel._history.epoch
        return Watch(channel, WatchCreateRequest(keys.key, keys.range_end, pairs.revision + 1))

    async def _apply_events(self, watch: Watch) -> None:
        async for response in watch.responses():
            # `reach` may have moved past events that cancel each other out.
            pairs = [each.kv for each in response.events if each.kv.mod_revision > self._revision]
            if pairs:
                changes = {self._name_of(pair): self._decoded(pair) for pair in pairs}
                self._apply(changes, pairs[-1].mod_revision)
            self._seen = max(self._seen, self._revision if response.events else response.revision)
            self._check_answer()

    async def _confirm(self, watch: Watch) -> None:
        """Ask for the cluster's revision, and then whether the watch has got that far.

        If the read has to move to another member, it takes the watch along.
        """
        channel = self._channel._hurried(2 * _CONFIRM_SECONDS)
        probe = RangeRequest(self._keys.key, count_only=True)
        while True:
            await asyncio.sleep(_CONFIRM_SECONDS)
            with suppress(Error):
                asked_at = time.monotonic()
                revision = (await channel.call(rpcs.RANGE, probe)).revision
                if self._check_answer():  # Otherwise a slow watch would never get to answer.
                    self._question = revision, asked_at
                if not self._check_answer():
                    watch.request_progress()

    def _check_answer(self) -> bool:
        revision, asked_at = self._question
        if revision <= self._seen:
            self._confirmed_at = max(self._confirmed_at, asked_at)
        return revision <= self._seen

    def _name_of(self, pair: KeyValue) -> str:
        return pair.key[len(self._prefix) :].decode("utf-8", "surrogateescape")

    def _decoded(self, pair: KeyValue) -> object:
        """Return the value, `_DELETED`, or a `_Failure`."""
        if not pair.create_revision:
            return _DELETED
        try:
            return self._decode(pair.value)
        except (Exception, SystemExit) as error:
            log.warning("the mirror cannot decode the value of %r: %r", pair.key, error)
            return _Failure(error)

    def _apply(self, changes: dict[str, object], revision: int) -> None:
        with self._lock:
            for name, change in changes.items():
                self._errors.pop(name, None)
                if change is _DELETED:
                    self._values.pop(name, None)
                elif isinstance(change, _Failure):
                    self._errors[name] = change.error
                else:
                    self._values[name] = change  # type: ignore[assignment]
            self._revision = revision
        self._notify()

    def _notify(self) -> None:
        for observer in list(self._observers):
            observer()

    @contextmanager
    def _observing(self) -> Iterator[asyncio.Event]:
        changed = asyncio.Event()
        observer = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
        self._observers.add(observer)
        try:
            yield changed
        finally:
            self._observers.discard(observer)

    async def _reach(self, revision: int) -> None:
        pause = _REACH_SECONDS
        with self._observing() as changed:
            while self._revision < revision:
                if self._is_closed:
                    raise Error("the mirror is closed")
                changed.clear()
                try:
                    async with asyncio.timeout(pause):
                        await changed.wait()
                except TimeoutError:
                    pause = min(2 * pause, PAUSE_SECONDS_MAX)
                    with suppress(Unavailable):
                        await self._skip_ahead()

    async def _skip_ahead(self) -> None:
        """Move to the cluster's revision if the keys are as they were, which takes a scan."""
        keys, history = self._keys, self._channel._history
        with self._lock:
            revision, epoch = self._revision, self._epoch
            count = len(self._values.keys() | self._errors.keys())
        is_old = op.mod_revision(keys.key) < revision + 1
        check = op.txn(
            when=[replace(is_old, range_end=keys.range_end)], then=[replace(keys, count_only=True)]
        )
        response = await self._channel.call(rpcs.TXN, check)
        for counted in response.responses:
            assert isinstance(counted, RangeResponse)
            with self._lock:
                # An event that was applied during the call has made `count` stale.
                is_same = revision == self._revision and epoch == self._epoch == history.epoch
                if is_same and counted.count == count:
                    self._revision = response.revision

    async def _changes(self) -> AsyncIterator[Snapshot[Value]]:
        with self._observing() as changed:
            while not self._is_closed:
                changed.clear()
                yield self.snapshot()
                await changed.wait()


class _Failure:
    def __init__(self, error: BaseException) -> None:
        self.error = error


class Mirror(Copy[Value]):
    """A local copy of some keys, from `Client.mirror`. An `async with` block keeps it current."""

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stop()

    async def reach(self, revision: int) -> None:
        """Wait until the mirror has all changes up to `revision`, such as that of a write."""
        self._reading()
        await self._reach(revision)

    def changes(self) -> AsyncIterator[Snapshot[Value]]:
        """Return an iterator with a `snapshot` now, and the latest one after each change."""
        self._reading()
        return self._changes()


_following: WeakValueDictionary[int, Copy[Any]] = WeakValueDictionary()
_orphans: list[object] = []
"""The parent's tasks. asyncio would complain if they were collected."""


def _on_fork() -> None:
    for mirror in list(_following.values()):
        mirror._on_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_fork)
