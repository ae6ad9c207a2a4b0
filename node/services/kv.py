"""The KV service: reads and writes keys, and compacts their history.

An asker is the user that a request comes from, or None while authentication is off. Each method
calls the function `done` exactly once, with the response or an error.
"""

from __future__ import annotations

from esker.mvcc.errors import Compacted
from esker.node.apply.requests import Asker
from esker.node.apply.txn import is_read_only
from esker.node.compactor import Compactor
from esker.node.consensus import Consensus
from esker.node.proposals import Done, GiveUp
from esker.node.reader import Reader
from esker.node.wire.messages import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)


class Kv:
    """Passes requests that only read to `reader`, and writes all others to the log.

    A method may return a function that gives up the request. The connection calls this function if
    the client disconnects.
    """

    def __init__(self, consensus: Consensus, reader: Reader, compactor: Compactor) -> None:
        self._consensus = consensus
        self._reader = reader
        self._compactor = compactor

    def range(self, request: RangeRequest, asker: Asker, done: Done) -> GiveUp:
        return self._reader.read(request, done, asker)

    def put(self, request: PutRequest, asker: Asker, done: Done) -> GiveUp | None:
        return self._consensus.propose(request, done, asker)

    def delete_range(self, request: DeleteRangeRequest, asker: Asker, done: Done) -> GiveUp | None:
        return self._consensus.propose(request, done, asker)

    def txn(self, request: TxnRequest, asker: Asker, done: Done) -> GiveUp | None:
        if is_read_only(request):
            return self._reader.read(request, done, asker)
        return self._consensus.propose(request, done, asker)

    def compact(self, request: CompactionRequest, asker: Asker, done: Done) -> GiveUp | None:
        """Delete the history before a revision. With `physical`, answer only when the old rows
        are deleted from this member's disk.
        """
        if not request.physical:
            return self._consensus.propose(request, done, asker)

        def applied(result: object) -> None:
            if isinstance(result, Exception) and not isinstance(result, Compacted):
                done(result)
            else:
                self._compactor.barrier(lambda: done(result))

        return self._consensus.propose(request, applied, asker)
