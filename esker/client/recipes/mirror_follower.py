"""Keeps a mirror's content current: a range read, then a watch, and both again if that fails.

A silent watch proves nothing, since its member may be cut off. So every second, and whenever
`reach` is kept waiting, the follower reads the cluster's revision and has the content catch up:

1. Events move the content to their revisions.
2. If the last writes were to other keys, the watch's member confirms that no event is due.
3. etcd's gRPC proxy and old versions of etcd cannot do that, so the cluster compares all the keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Generic, NamedTuple, TypeVar

from msgspec.structs import replace

from esker.client import op
from esker.client.errors import Compacted, Error, Restored
from esker.client.keys import KeyClient, Watch
from esker.client.recipes.mirror_content import Content, Gone, Undecodable
from esker.client.runtime import seams
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.client.runtime.forks import Home
from esker.client.settings import log
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue
from esker.protocol.messages import RangeRequest, RangeResponse

Value = TypeVar("Value")

_CONFIRM_SECONDS = 1.0
_REST_PER_COMPARISON = 20
"""Unless someone waits, a comparison of all keys is followed by this many times its duration."""


class Source(NamedTuple, Generic[Value]):
    """What a mirror copies: `keys`, without their `prefix`."""

    kv: KeyClient
    keys: RangeRequest
    prefix: bytes
    decode: Callable[[bytes], Value]


class Follower(Generic[Value]):
    """Owns the tasks and the watch of a mirror in one process. It does not refer to the mirror.

    `_goal` is a revision of the cluster and the time at which it was asked for. Once the content
    has reached that revision, it was current at that time.
    """

    def __init__(self, source: Source[Value], content: Content[Value]) -> None:
        self.home = Home()
        self._kv, self._keys, self._prefix, self._decode = source
        self._content = content
        self._goal = 0, 0.0
        self._compare_at = 0.0
        self._is_awaited = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._watch: Watch | None = None

    def has_reached(self, revision: int) -> bool:
        """After a restore, the content's revision says nothing until it has been reloaded."""
        try:
            if self._watch is not None:
                self._watch.check()
        except Restored:
            return False
        return self._content.revision >= revision

    def start(self, watch: Watch | None) -> None:
        """Follow from the watch that `load` has returned, or else load first."""
        self._task = asyncio.create_task(self._follow(watch), context=Context())

    def stop(self) -> None:
        """Any thread may call this."""
        if self._task is not None:
            self.home.call_soon(self._task.cancel)

    async def join(self) -> None:
        if self._task is not None and self.home.is_current:
            await asyncio.wait([self._task])

    def confirm_now(self) -> None:
        """Any thread may call this. Calls that come together share one confirmation."""
        self.home.call_soon(self._is_awaited.set)

    async def load(self, kv: KeyClient) -> Watch:
        """Replace the content, and return the watch that continues it."""
        content = self._content
        while True:
            asked_at, pairs = seams.clock.monotonic(), kv.scan(self._keys)
            with suppress(Compacted):
                found = {self._name_of(pair): self._decoded(pair) async for pair in pairs}
                break
        gone = dict.fromkeys((*content.values, *content.errors), Gone.DELETED)
        content.confirmed_at, self._goal = asked_at, (0, 0.0)
        content.apply(gone | found, pairs.revision)
        keys = self._keys
        self._watch = kv.watch(keys.key, keys.range_end, start_revision=pairs.revision + 1)
        return self._watch

    async def _follow(self, watch: Watch | None) -> None:
        patient = self._kv.with_options(retry_timeout=None)
        while not self._kv.is_closed:
            try:
                watch = watch or await self.load(patient)
                confirming = asyncio.create_task(self._keep_confirming(watch))
                try:
                    await self._apply_events(watch)
                finally:
                    confirming.cancel()
                    await watch.aclose()
                    watch = None
            except Compacted:
                pass
            except Error as error:
                if not self._kv.is_closed:
                    log.warning("the mirror of %r is not up to date: %s", self._keys.key, error)
                    await asyncio.sleep(PAUSE_SECONDS_MAX)
        self._content.close()

    async def _apply_events(self, watch: Watch) -> None:
        content = self._content
        async for response in watch.responses():
            # A comparison may have moved the content past events that cancel each other out.
            pairs = [each.kv for each in response.events if each.kv.mod_revision > content.revision]
            changes = {self._name_of(pair): self._decoded(pair) for pair in pairs}
            content.apply(changes, max(content.revision, watch.revision))
            self._check_goal()

    def _name_of(self, pair: KeyValue) -> str:
        return pair.key[len(self._prefix) :].decode("utf-8", "surrogateescape")

    def _decoded(self, pair: KeyValue) -> Value | Gone | Undecodable:
        if not pair.create_revision:
            return Gone.DELETED
        try:
            return self._decode(pair.value)
        except (Exception, SystemExit) as error:
            log.warning("the mirror cannot decode the value of %r: %r", pair.key, error)
            return Undecodable(error)

    # -- confirming that the content is current

    async def _keep_confirming(self, watch: Watch) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CONFIRM_SECONDS):
                    await self._is_awaited.wait()
                self._is_awaited.clear()
                self._compare_at = 0
            try:
                await self._confirm(watch)
            except Compacted:
                await watch.aclose()  # The cluster was restored, and this causes a reload.
            except Error as error:
                log.debug("the mirror of %r is unconfirmed: %s", self._keys.key, error)

    async def _confirm(self, watch: Watch) -> None:
        # If this read has to move to another member, the client takes the watch along.
        kv, asked_at = self._kv.hurried(2 * _CONFIRM_SECONDS), seams.clock.monotonic()
        revision = (
            await kv.call(rpcs.RANGE, RangeRequest(self._keys.key, count_only=True))
        ).revision
        watch.check()
        if self._check_goal():  # If the goal kept moving, a slow watch would never reach it.
            self._goal = revision, asked_at
            self._check_goal()
        if revision <= self._content.revision or await watch.catch_up(revision):
            return
        if (started := seams.clock.monotonic()) >= self._compare_at:
            await self._compare(watch)
            ended = seams.clock.monotonic()
            self._compare_at = ended + _REST_PER_COMPARISON * (ended - started)

    async def _compare(self, watch: Watch) -> None:
        """Move to the cluster's revision if it has as many keys as the content, and none newer."""
        content, keys = self._content, self._keys
        revision, count = content.revision, len(content.values.keys() | content.errors.keys())
        none_newer = replace(op.mod_revision(keys.key) < revision + 1, range_end=keys.range_end)
        result = await self._kv.txn(when=[none_newer], then=[replace(keys, count_only=True)])
        watch.check()
        # An event that was applied during the call would have made `count` stale.
        if result and content.revision == revision:
            counted = result.responses[0]
            assert isinstance(counted, RangeResponse)
            if counted.count == count:
                content.apply({}, result.revision)
                self._check_goal()

    def _check_goal(self) -> bool:
        revision, asked_at = self._goal
        is_reached = revision <= self._content.revision
        if is_reached:
            self._content.confirmed_at = max(self._content.confirmed_at, asked_at)
        return is_reached
