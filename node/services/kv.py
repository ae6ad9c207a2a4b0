"""The KV service: reads, writes and compaction."""

from __future__ import annotations

from esker.mvcc.errors import Compacted
from esker.node.apply.requests import Caller
from esker.node.apply.txn import is_read_only
from esker.node.kv.reader import Reader
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import Cancel, Done
from esker.node.storage.compactor import Compactor
from esker.protocol.messages import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)


class Kv:
    """Passes read-only requests to `reader`, and proposes all others."""

    def __init__(self, consensus: Consensus, reader: Reader, compactor: Compactor) -> None:
        self._consensus = consensus
        self._reader = reader
        self._compactor = compactor

    def range(self, request: RangeRequest, caller: Caller, done: Done) -> Cancel:
        return self._reader.read(request, done, caller)

    def put(self, request: PutRequest, caller: Caller, done: Done) -> Cancel | None:
        return self._consensus.propose(request, done, caller)

    def delete_range(
        self, request: DeleteRangeRequest, caller: Caller, done: Done
    ) -> Cancel | None:
        return self._consensus.propose(request, done, caller)

    def txn(self, request: TxnRequest, caller: Caller, done: Done) -> Cancel | None:
        if is_read_only(request):
            return self._reader.read(request, done, caller)
        return self._consensus.propose(request, done, caller)

    def compact(self, request: CompactionRequest, caller: Caller, done: Done) -> Cancel | None:
        """With `physical`, respond only once the old rows are deleted from this member's disk."""
        if not request.physical:
            return self._consensus.propose(request, done, caller)

        def applied(result: object) -> None:
            if isinstance(result, Exception) and not isinstance(result, Compacted):
                done(result)
            else:
                self._compactor.barrier(lambda: done(result))

        return self._consensus.propose(request, applied, caller)
