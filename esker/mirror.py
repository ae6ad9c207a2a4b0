"""Copies the keys under a prefix to another cluster, and then every change to them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from esker.client import (
    BlockingClient,
    Error,
    Event,
    EventType,
    PermissionDenied,
    RequestTooLarge,
    op,
)
from esker.node.api.messages import DeleteRangeRequest, PutRequest
from esker.objects.quoting import quoted
from esker.reporter import SILENT, Reporter

Write = PutRequest | DeleteRangeRequest

_UNGUARDED = (
    "warning: the destination has denied a guarded write, so the mirror tries without guards. It"
    " then stops if a write gets no response; to prevent that, give the user `readwrite`."
)
_MAY_RETURN = (
    "warning: {key} was deleted after a write of it got no response. If a member of the destination"
    " is frozen, it may bring the key back. Compare the clusters once all members respond."
)


class Mirror:
    """Writes the keys under `prefix` to `target`, with `replacement` instead of that prefix.

    Each change is retried until the target acknowledges it, for as long as its client allows, and
    only then is the next one sent. `copied` counts the keys and changes.

    A frozen member may still apply an attempt long after its retry. Each write therefore requires
    that its keys have not been written since. A deleted key leaves nothing to compare with, so the
    reporter is told when one of the `_abandoned` keys, those of such attempts, is deleted. A
    write that cannot be guarded is not repeated: it raises OutcomeUnknown.
    """

    def __init__(
        self,
        source: BlockingClient,
        target: BlockingClient,
        *,
        prefix: bytes,
        replacement: bytes,
        txn_ops_max: int,
        reporter: Reporter = SILENT,
    ) -> None:
        self.copied = 0
        self._source, self._target = source, target
        self._prefix, self._replacement = prefix, replacement
        self._txn_ops_max = txn_ops_max
        self._target_revision, self._may_read = 0, True
        self._reporter = reporter
        self._abandoned: set[bytes] = set()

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
            self._write_part(operations[start : start + self._txn_ops_max])

    def _write_part(self, part: Sequence[Write]) -> None:
        """Write one transaction, or smaller ones if it exceeds the target's limits. The guards
        repeat each key, so that can happen even if the limits are those of the source.
        """
        try:
            while not self._try_to_write(part, guarded=self._may_read):
                pass
        except RequestTooLarge:
            if len(part) > 1:
                self._write_part(part[: len(part) // 2])
                self._write_part(part[len(part) // 2 :])
                return
            self._try_to_write(part, guarded=False)
        self.copied += len(part)
        for each in part:
            self._report_if_unguarded(each)

    def _try_to_write(self, part: Sequence[Write], *, guarded: bool) -> bool:
        """If `guarded`, write unless one of the keys is newer than the target's last response."""

        def on_retry(error: Error) -> None:
            if error.maybe_applied:
                self._abandoned.update(each.key for each in part if isinstance(each, PutRequest))
            self._target.settings.on_retry(error)

        guards = [op.mod_revision(each.key) < self._target_revision + 1 for each in part]
        try:
            response = self._target.with_options(on_retry=on_retry).txn(
                when=guards if guarded else (), then=part, idempotent=guarded
            )
        except PermissionDenied:
            if not guarded:
                raise
            self._may_read = False  # A comparison needs more than the permission to write.
            self._reporter.note(_UNGUARDED)
            return False
        self._target_revision = response.revision
        return response.succeeded

    def _report_if_unguarded(self, written: Write) -> None:
        if isinstance(written, DeleteRangeRequest) and written.key in self._abandoned:
            self._abandoned.remove(written.key)
            self._reporter.note(_MAY_RETURN.format(key=quoted(written.key)))
