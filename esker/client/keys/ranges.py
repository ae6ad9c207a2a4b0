"""Reads a range of any size in pages, all at one revision."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable

from msgspec.structs import replace

from esker.client.transport.history import History
from esker.protocol.kv import KeyValue, SortOrder, SortTarget
from esker.protocol.messages import RangeRequest, RangeResponse

PAGE_KEYS = 10_000
PAGE_BYTES = 8 << 20
"""The limits of a page, which bound the memory of the client and the member."""
_FIRST_PAGE_KEYS = 64
"""Nothing is known about the size of the values yet, and each can have 1.5 MiB."""
_GROWTH = 8


class Range:
    """The pairs of a range as they were at one revision. Iterate with `async for`.

    Iterating raises Compacted if the cluster compacts that revision before the last page is read,
    or is restored.
    """

    def __init__(
        self,
        read: Callable[[RangeRequest], Awaitable[RangeResponse]],
        history: History,
        request: RangeRequest,
    ) -> None:
        self._revision = max(0, request.revision)
        self._read, self._history, self._request = read, history, request

    @property
    def revision(self) -> int:
        """The revision that is read. To follow the range afterwards, watch from `revision + 1`.

        Unless one was requested, this raises RuntimeError until the iteration has begun.
        """
        if not self._revision:
            raise RuntimeError("a range has no revision until it is read: iterate over it first")
        return self._revision

    async def __aiter__(self) -> AsyncIterator[KeyValue]:
        async for page in self.pages():
            for pair in page.kvs:
                yield pair

    async def pages(self) -> AsyncIterator[RangeResponse]:
        """Yield the responses. The `count` of each is that of the keys not yielded before."""
        wanted = self._request.limit or sys.maxsize
        request = replace(self._request, limit=min(_FIRST_PAGE_KEYS, PAGE_KEYS, wanted))
        if request.sort_target != SortTarget.KEY:
            request = self._request  # A page can only start at a key.
        history, epoch = self._history, None
        while True:
            try:
                page = await self._read(replace(request, revision=self._revision))
            finally:
                # After a restore, the revision is in the future, or has other contents.
                epoch = history.epoch if epoch is None else epoch
                history.check(epoch)
            self._revision = self._revision or page.revision
            yield page
            wanted -= len(page.kvs)
            if not (page.more and wanted):
                return
            size = sum(len(pair.key) + len(pair.value) for pair in page.kvs)
            fitting = max(1, len(page.kvs) * PAGE_BYTES // size)
            request = replace(
                request, limit=min(_GROWTH * request.limit, fitting, PAGE_KEYS, wanted)
            )
            if request.sort_order == SortOrder.DESCEND:
                request.range_end = page.kvs[-1].key
            else:
                request.key = page.kvs[-1].key + b"\0"
