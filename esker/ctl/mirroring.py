"""Copies the keys under a prefix to another cluster, and then every change to them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby

from esker.client import (
    BlockingClient,
    Event,
    EventType,
    LeaseNotFound,
    OutcomeUnknown,
    PermissionDenied,
    RequestTooLarge,
    op,
    rpcs,
)
from esker.protocol import messages as m
from esker.snapshots.reporter import SILENT, Reporter

Write = m.PutRequest | m.DeleteRangeRequest

WITNESSES_MAX = 1000
_SEED_SECONDS = 60
_UNGUARDED = (
    "warning: the destination has denied a guarded write, so the mirror tries without guards. It"
    " then stops if a write gets no response; to prevent that, give the user `readwrite`."
)


class Mirror:
    """Writes the keys under `prefix` to `target`, with `replacement` instead of that prefix.

    Each change is retried until the target acknowledges it, for as long as its client allows, and
    only then is the next one sent. `copied` counts the keys and changes.

    A frozen member may still apply an attempt long after its retry, and so bring back an old value
    or a deleted key. Each write therefore requires that a *witness*, some key that the mirror has
    written, still has its mod revision. After an attempt without a response, the mirror rewrites
    the witness, and that attempt can no longer succeed. A write that cannot be guarded is not
    repeated: it raises OutcomeUnknown.

    - `_witnesses`: the mod revisions of some of the target's keys.
    - `_seeds`: the leases that `_find_witness` has granted.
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
        self._may_read = True
        self._reporter = reporter
        self._witnesses: dict[bytes, int] = {}
        self._seeds: list[int] = []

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
        """Write one transaction, or smaller ones if it exceeds the target's limits. Because of the
        guard, that can happen even if the limits are those of the source.
        """
        try:
            if not (self._may_read and self._write_guarded(part)):
                self._target.txn(then=part)
        except RequestTooLarge:
            if len(part) > 1:
                self._write_part(part[: len(part) // 2])
                self._write_part(part[len(part) // 2 :])
                return
            self._target.txn(then=part)
        while self._seeds:
            with suppress(LeaseNotFound):
                revoke = m.LeaseRevokeRequest(self._seeds.pop())
                self._target.call(rpcs.LEASE_REVOKE, revoke, idempotent=True)
        self.copied += len(part)

    def _write_guarded(self, part: Sequence[Write]) -> bool:
        """Return False if the user lacks a permission. A comparison needs the one to read."""
        try:
            while self._witnesses or self._find_witness(part):
                if self._attempt(part, *next(iter(self._witnesses.items()))):
                    break
        except PermissionDenied:
            self._may_read = False
            self._reporter.note(_UNGUARDED)
        return self._may_read

    def _attempt(self, part: Sequence[Write], witness: bytes, revision: int) -> bool:
        """Return whether `part` is known to be written. If not, it cannot be applied later."""
        guard = [op.mod_revision(witness) == revision]
        try:
            if response := self._target.txn(when=guard, then=part):
                for each in part:
                    if isinstance(each, m.DeleteRangeRequest):
                        self._witnesses.pop(each.key, None)
                    elif each.key in self._witnesses or len(self._witnesses) < WITNESSES_MAX:
                        self._witnesses[each.key] = response.revision
                return True
        except OutcomeUnknown as error:
            self._target.settings.on_retry(error)
            touch = m.PutRequest(witness, ignore_value=True, ignore_lease=True)
            self._target.txn(when=guard, then=[touch], idempotent=True)
        del self._witnesses[witness]
        return False

    def _find_witness(self, part: Sequence[Write]) -> bool:
        """Make the keys of `part` witnesses. Return False if it deletes only missing keys.

        If none exists, they are created with a lease, whose revocation stops a late attempt.
        """
        reads = [m.RangeRequest(each.key, keys_only=True) for each in part]
        puts = [each for each in part if isinstance(each, m.PutRequest)]
        while True:
            result = self._target.txn(then=reads)
            for position in range(len(result.responses)):
                self._witnesses |= {pair.key: pair.mod_revision for pair in result.found(position)}
            if self._witnesses or not puts:
                return bool(self._witnesses)
            grant = m.LeaseGrantRequest(_SEED_SECONDS)
            self._seeds.append(self._target.call(rpcs.LEASE_GRANT, grant, idempotent=True).ID)
            leased = [op.put(each.key, each.value, lease=self._seeds[-1]) for each in puts]
            with suppress(LeaseNotFound):
                self._target.txn(when=[op.missing(puts[0].key)], then=leased, idempotent=True)
