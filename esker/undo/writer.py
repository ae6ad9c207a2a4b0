"""Writes a plan in guarded transactions.

Each transaction compares the mod revision of all its keys with the preview's. If one differs,
nothing is written; the keys that differ are set aside, and the rest is sent again. The same rule
makes it safe to resend a transaction whose outcome is unknown: if it was applied, its keys differ
from the preview and are found to be done.

A compare cannot see a key that was created and deleted again after the preview. Such a key is
restored, which overwrites nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from esker.client import BlockingClient, KeyValue, LeaseNotFound, RequestTooLarge, TxnResult, op
from esker.protocol.messages import RangeRequest
from esker.undo.plan import Change, Reason, is_alive

BATCH_BYTES = 1 << 20
"""Leaves a margin under etcd's default request limit of 1.5 MiB."""


def batches(changes: Iterable[Change], ops_max: int) -> Iterator[list[Change]]:
    """Group changes, in order, into transactions of at most `ops_max` keys and about 1 MiB."""
    batch: list[Change] = []
    total = 0
    for change in changes:
        # The key is in the compare and in both branches.
        size = 3 * len(change.key) + len(change.value or b"")
        if batch and (len(batch) == ops_max or total + size > BATCH_BYTES):
            yield batch
            batch, total = [], 0
        batch.append(change)
        total += size
    if batch:
        yield batch


class Writer:
    """Writes batches and keeps the outcome, which remains valid after an exception.

    - `done`: the number of keys known to be as planned.
    - `skipped`: the keys that were left alone, with the reason.

    `on_split` is called when the server finds a batch too large.
    """

    def __init__(self, client: BlockingClient, on_split: Callable[[], None] = lambda: None) -> None:
        self.done = 0
        self.skipped: dict[bytes, Reason] = {}
        self._client = client
        self._on_split = on_split

    def write(self, batch: Sequence[Change]) -> None:
        """Write or skip every change. Raises Error, for example if a quota is exceeded."""
        while batch:
            try:
                response = self._send(batch)
            except RequestTooLarge:
                self._split(batch)
                return
            except LeaseNotFound:
                rest = self._without_expired(batch)
                if len(rest) == len(batch):
                    raise
                batch = rest
                continue
            if response.succeeded:
                self.done += len(batch)
                return
            batch = self._without_changed(batch, _pairs(response))

    def _send(self, batch: Sequence[Change]) -> TxnResult:
        return self._client.txn(
            when=[op.mod_revision(change.key) == change.seen for change in batch],
            then=map(_operation, batch),
            otherwise=[RangeRequest(change.key, keys_only=True) for change in batch],
            idempotent=True,
        )

    def _split(self, batch: Sequence[Change]) -> None:
        if len(batch) == 1:
            self.skipped[batch[0].key] = Reason.TOO_LARGE
            return
        self._on_split()
        self.write(batch[: len(batch) // 2])
        self.write(batch[len(batch) // 2 :])

    def _without_expired(self, batch: Sequence[Change]) -> list[Change]:
        leases = {change.lease for change in batch if change.lease}
        expired = {lease for lease in leases if not is_alive(self._client, lease)}
        self.skipped |= {change.key: Reason.EXPIRED for change in batch if change.lease in expired}
        return [change for change in batch if change.lease not in expired]

    def _without_changed(
        self, batch: Sequence[Change], found: Iterable[KeyValue | None]
    ) -> list[Change]:
        rest: list[Change] = []
        changed: list[Change] = []
        for change, pair in zip(batch, found, strict=True):
            revision = pair.mod_revision if pair else 0
            (rest if revision == change.seen else changed).append(change)
        assert changed, "a guard failed although no key has changed"
        current = _pairs(self._client.txn(then=[op.get(change.key) for change in changed]))
        for change, pair in zip(changed, current, strict=True):
            if change.is_done(pair):
                self.done += 1
            else:
                self.skipped[change.key] = Reason.CHANGED
        return rest


def _operation(change: Change) -> op.Operation:
    if change.value is None:
        return op.delete(change.key)
    return op.put(change.key, change.value, lease=change.lease)


def _pairs(response: TxnResult) -> Iterator[KeyValue | None]:
    """Yield what each single-key range of a transaction found."""
    for position in range(len(response.responses)):
        yield next(iter(response.found(position)), None)
