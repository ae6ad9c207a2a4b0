"""The keys of a queue, and how a consumer finds a job that nobody has claimed.

    mail/job:18d6…a0:order-17        the payload; the time of the put makes key order queue order
    mail/lock:18d6…a0:order-17       a consumer's claim, on its lease
    mail/attempts:18d6…a0:order-17   its version counts the claims
    mail/id:order-17                 makes another put with this ID a no-op

What follows the first colon of the first three is the job's *place*. A consumer lists only the head
of the queue, and tries one place after the other. If consumers keep going for the same job, they
spread out over the head, so a busy queue is served in roughly its order.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress

from esker.client.errors import Compacted
from esker.client.keys import KeyClient
from esker.client.runtime import seams
from esker.protocol.kv import EventType
from esker.protocol.messages import RangeRequest, RangeResponse

JOB, LOCK, ATTEMPTS, ID = b"job", b"lock", b"attempts", b"id"

_PAGE_KEYS = 256
_FRESH_SECONDS = 0.05
"""For this long, a listing is used, although older jobs may have been released since."""
_RESCAN_SECONDS = 0.25
"""For this long per page, listings skip the first pages if all their jobs were claimed. That is
common while many jobs wait for a retry.
"""
_POLL_SECONDS = 5.0
"""An idle consumer also lists this often, because a sick member just leaves its watch silent."""
_NARROWING = 0.9
"""Each claim shrinks the spread by this, and each collision doubles it. The two balance when about
one claim in eight collides.
"""


def key_of(name: bytes, kind: bytes, place: bytes = b"") -> bytes:
    return b"%b/%b:%b" % (name, kind, place)


def end_of(name: bytes, kind: bytes) -> bytes:
    return b"%b/%b;" % (name, kind)


class Backlog:
    """The unclaimed jobs of a queue, as far as the consumers on one loop know them.

    - `tried`: the places that have been handed out, until their claims succeed or fail.
    - `_places`: the others, in order, until `_stale_at`.
    - `_spread`: among how many of them the next one is drawn.
    - `_head`: the place at which listings start, until `_rescan_at`.
    - `_turn`: lets one consumer list and watch for all.
    """

    def __init__(self, kv: KeyClient, name: bytes) -> None:
        self.tried: set[bytes] = set()
        self._kv, self._name = kv, name
        self._places: list[bytes] = []
        self._stale_at, self._spread = 0.0, 1.0
        self._head, self._rescan_at = b"", 0.0
        self._turn = asyncio.Lock()

    async def next(self, wait: float | None) -> bytes | None:
        """Return a place to try, or None if there is none after `wait` seconds."""
        if not self._has_places:
            try:
                async with asyncio.timeout(wait), self._turn:
                    await self._until_there_are_places()
            except TimeoutError:
                await self._list(self._kv)
                if self._head and not self._places:
                    self._rescan_at = 0
                    await self._list(self._kv)
                if not self._places:
                    return None
        self._spread = max(1, min(self._spread * _NARROWING, len(self._places)))
        place = self._places.pop(seams.random.randrange(int(self._spread)))
        self.tried.add(place)
        return place

    def note_collision(self) -> None:
        self._spread = 2 * self._spread / _NARROWING
        self.forget()

    def forget(self) -> None:
        self._stale_at = 0

    @property
    def _has_places(self) -> bool:
        return bool(self._places) and seams.clock.monotonic() < self._stale_at

    async def _until_there_are_places(self) -> None:
        patient = self._kv.with_options(retry_timeout=None)
        while not self._has_places:
            revision = await self._list(patient)
            if self._places:
                return
            with suppress(TimeoutError, Compacted):
                async with asyncio.timeout(_POLL_SECONDS):
                    await self._watch(revision)

    async def _list(self, kv: KeyClient) -> int:
        """Read pages until one has an unclaimed job. Return the revision of the first."""
        is_rescan = seams.clock.monotonic() >= self._rescan_at
        start, revision, pages = b"" if is_rescan else self._head, 0, 0
        while True:
            # Every claim has a job, so a page of claims reaches at least as far as one of jobs.
            reads = [self._page(kind, start) for kind in (JOB, LOCK)]
            response = await kv.txn(then=reads)
            jobs, claims = (
                self._places_in(each, kind)
                for each, kind in zip(response.responses, (JOB, LOCK), strict=True)
            )
            revision, pages = revision or response.revision, pages + 1
            self._offer(set(jobs).difference(claims))
            if self._places or len(jobs) < _PAGE_KEYS:
                self._head = start
                if is_rescan:
                    self._rescan_at = seams.clock.monotonic() + (pages - 1) * _RESCAN_SECONDS
                return revision
            start = jobs[-1] + b"\0"

    def _page(self, kind: bytes, start: bytes) -> RangeRequest:
        first, end = key_of(self._name, kind, start), end_of(self._name, kind)
        return RangeRequest(first, end, _PAGE_KEYS, keys_only=True)

    def _places_in(self, page: object, kind: bytes) -> list[bytes]:
        assert isinstance(page, RangeResponse)
        skipped = len(key_of(self._name, kind))
        return [pair.key[skipped:] for pair in page.kvs]

    async def _watch(self, revision: int) -> None:
        """Wait until a job is put or released.

        A finished job looks released until the event that deletes it, which follows its claim's.
        """
        freeing = {
            key_of(self._name, JOB): EventType.PUT,
            key_of(self._name, LOCK): EventType.DELETE,
        }
        keys = key_of(self._name, JOB), end_of(self._name, LOCK)
        async with aclosing(self._kv.watch(*keys, start_revision=revision + 1)) as watch:
            while not self._has_places:
                await watch.wait()
                free: set[bytes] = set()
                for kind, pair, _ in iter(watch.poll, None):
                    for prefix, frees in freeing.items():
                        if pair.key.startswith(prefix):
                            (free.add if kind is frees else free.discard)(pair.key[len(prefix) :])
                self._offer(free)

    def _offer(self, places: set[bytes]) -> None:
        self._places = sorted(places - self.tried)
        self._stale_at = seams.clock.monotonic() + _FRESH_SECONDS
