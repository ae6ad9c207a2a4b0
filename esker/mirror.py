"""Copies the keys under a prefix to another cluster, and then every change to them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from esker.client import BlockingClient, Event, EventType, PermissionDenied, op
from esker.node.api.messages import DeleteRangeRequest, PutRequest

Write = PutRequest | DeleteRangeRequest


class Mirror:
    """Writes the keys under `prefix` to `target`, with `replacement` instead of that prefix.

    Each change is retried until the target acknowledges it, for as long as its client allows, and
    only then is the next one sent. `copied` counts the keys and changes.
    """

    def __init__(
        self,
        source: BlockingClient,
        target: BlockingClient,
        *,
        prefix: bytes,
        replacement: bytes,
        txn_ops_max: int,
    ) -> None:
        self.copied = 0
        self._source, self._target = source, target
        self._prefix, self._replacement = prefix, replacement
        self._txn_ops_max = txn_ops_max
        self._target_revision, self._may_read = 0, True

    def copy(self) -> int:
        """Copy all keys at one revision and return that revision."""
        pairs = self._source.range(self._prefix, prefix=True)
        for page in pairs.pages():
            self._write([op.put(self._rewrite(pair.key), pair.value) for pair in page.kvs])
        return pairs.revision

    def follow(self, revision: int) -> None:
        """Copy every change from `revision` on. Raises Compacted if some are no longer there."""
        watch = self._source.watch(self._prefix, prefix=True, start_revision=revision)
        for response in watch.responses():
            for _, events in groupby(response.events, lambda event: event.kv.mod_revision):
                self._write([self._operation(event) for event in events])

    def _rewrite(self, key: bytes) -> bytes:
        return self._replacement + key[len(self._prefix) :]

    def _operation(self, event: Event) -> Write:
        key = self._rewrite(event.kv.key)
        return op.delete(key) if event.type is EventType.DELETE else op.put(key, event.kv.value)

    def _write(self, operations: Sequence[Write]) -> None:
        for start in range(0, len(operations), self._txn_ops_max):
            part = operations[start : start + self._txn_ops_max]
            while not self._try_to_write(part):
                pass
            self.copied += len(part)

    def _try_to_write(self, part: Sequence[Write]) -> bool:
        """Write unless one of the keys is newer than the last response of the target.

        A frozen member may apply an attempt long after its retry, and so overwrite later changes.
        By then the attempt's keys are newer, unless all of them have been deleted again.
        """
        guards = [op.mod_revision(each.key) < self._target_revision + 1 for each in part]
        try:
            response = self._target.txn(
                when=guards if self._may_read else (), then=part, idempotent=True
            )
        except PermissionDenied:
            if not self._may_read:
                raise
            self._may_read = False  # A comparison needs more than the permission to write.
            return False
        self._target_revision = response.revision
        return response.succeeded
