"""`KV/RangeStream`: a range in many messages, so that the member never holds all of it.

    count the keys ──► read a slice ──► send it ──► wait until the client has read it ──┐
                            ▲───────────────────────────────────────────────────────────┘

The count is an ordinary read, which confirms the leader, checks permissions and fixes the revision.
It also tells which message is the last: that one has the header, and must not be empty, or
Kubernetes would fail the list.

No database view is held between slices, so a slow client delays neither writes nor compaction.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator

from msgspec.structs import replace

from esker.mvcc.errors import Compacted
from esker.mvcc.pairs import StoredPairs, kv_slices
from esker.mvcc.steps import SLICE_BYTES
from esker.mvcc.store import Store
from esker.mvcc.tree_index import Span
from esker.mvcc.txn import has_filters
from esker.node.apply.requests import Caller
from esker.node.apply.txn import options_of
from esker.node.kv.reader import Reader
from esker.node.replication.validate import check_range
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.request_tasks import RequestTasks
from esker.protocol.errors import LeaderChanged
from esker.protocol.kv import SortOrder, SortTarget
from esker.protocol.messages import RangeRequest, RangeResponse, RangeStreamResponse
from esker.protocol.status import UNIMPLEMENTED, RequestFailed


def check_range_stream(request: RangeRequest) -> None:
    """Raise if the request is invalid, or has a filter or an explicit order that etcd rejects."""
    check_range(request)
    is_by_key = (request.sort_target, request.sort_order) == (SortTarget.KEY, SortOrder.ASCEND)
    if request.sort_order != SortOrder.NONE and not is_by_key:
        raise RequestFailed(UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if has_filters(options_of(request)):
        raise RequestFailed(UNIMPLEMENTED, "RangeStream does not support revision filters")


class RangeStreamService:
    def __init__(self, reader: Reader, tasks: RequestTasks) -> None:
        self._reader = reader
        self._tasks = tasks

    async def range_stream(
        self, request: RangeRequest, caller: Caller
    ) -> AsyncGenerator[RangeStreamResponse, None]:
        """Yield messages of about SLICE_BYTES, or one pair more, that add up to Range's response.

        Raises what Range does, and Compacted if a compaction overtakes the stream.
        """
        if request.sort_target != SortTarget.KEY:
            async for response in self._sorted(request, caller):
                yield response
            return
        counting = replace(request, count_only=True)
        total = await wait_for_result(lambda done: self._reader.read(counting, done, caller))
        wanted = min(total.count, request.limit) if request.limit > 0 else total.count
        if request.count_only or not wanted:
            yield RangeStreamResponse(total)
            return
        more = wanted < total.count
        revision = request.revision if request.revision > 0 else total.revision
        store, span = self._reader.replica.store, Span(request.key, request.range_end)
        parts = store.view().parts(span, revision, wanted, keys_only=request.keys_only)
        while wanted:
            await self._tasks.checkpoint(SLICE_BYTES)
            for kvs in kv_slices(self._next_part(store, revision, parts)):
                wanted -= len(kvs)
                last = RangeResponse(total.revision, kvs, more, total.count)
                yield RangeStreamResponse(RangeResponse(0, kvs) if wanted else last)

    async def _sorted(
        self, request: RangeRequest, caller: Caller
    ) -> AsyncGenerator[RangeStreamResponse, None]:
        """Sorting needs the whole range. etcd sorts each message by itself, and can skip keys."""
        hold = self._tasks.hold()
        whole = await wait_for_result(lambda done: self._reader.read(request, done, caller, hold))
        left = len(whole.kvs)
        if not left:
            yield RangeStreamResponse(whole)
        for kvs in kv_slices(whole.kvs):
            await self._tasks.scheduler.checkpoint()
            left -= len(kvs)
            yield RangeStreamResponse(RangeResponse(0, kvs) if left else replace(whole, kvs=kvs))

    def _next_part(
        self, store: Store, revision: int, parts: Iterator[tuple[int, StoredPairs]]
    ) -> StoredPairs:
        replica = self._reader.replica
        if store is not replica.store or replica.installing:
            raise LeaderChanged  # A snapshot has replaced the store.
        try:
            store.view().check_revision(revision)
            return next(parts)[1]
        except Compacted:
            raise
        except Exception as error:
            self._reader.fail(error)
            raise
