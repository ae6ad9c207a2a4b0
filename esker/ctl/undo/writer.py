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
from typing import Any

from esker.ctl.client import CallError
from esker.ctl.undo.plan import Call, Change, Pair, Reason, is_alive

BATCH_BYTES = 1 << 20
"""Leaves a margin under etcd's default request limit of 1.5 MiB."""

_OVER_LIMIT = ("too many operations in txn", "request is too large", "message larger than max")


def batches(changes: Iterable[Change], ops_max: int) -> Iterator[list[Change]]:
    """Group changes, in order, into transactions of at most `ops_max` keys and about 1 MiB."""
    batch: list[Change] = []
    total = 0
    for change in changes:
        # The key is in the compare and in both branches. Base64 takes 4 characters for 3 bytes.
        size = (3 * len(change.key) + len(change.value or "")) * 3 // 4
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

    `call` may resend a request. `on_split` is called when the server finds a batch too large.
    """

    def __init__(self, call: Call, on_split: Callable[[], None] = lambda: None) -> None:
        self.done = 0
        self.skipped: dict[str, Reason] = {}
        self._call = call
        self._on_split = on_split

    def write(self, batch: Sequence[Change]) -> None:
        """Write or skip every change. Raises CallError, for example if a quota is exceeded."""
        while batch:
            try:
                response = self._call("kv/txn", _transaction(batch))
            except CallError as error:
                if any(text in error.message for text in _OVER_LIMIT):
                    self._split(batch)
                    return
                if not error.message.endswith("requested lease not found"):
                    raise
                rest = self._without_expired(batch)
                if len(rest) == len(batch):
                    raise
                batch = rest
                continue
            if response.get("succeeded"):
                self.done += len(batch)
                return
            batch = self._without_changed(batch, _pairs(response))

    def _split(self, batch: Sequence[Change]) -> None:
        if len(batch) == 1:
            self.skipped[batch[0].key] = Reason.TOO_LARGE
            return
        self._on_split()
        self.write(batch[: len(batch) // 2])
        self.write(batch[len(batch) // 2 :])

    def _without_expired(self, batch: Sequence[Change]) -> list[Change]:
        leases = {change.lease for change in batch if change.lease}
        expired = {lease for lease in leases if not is_alive(self._call, lease)}
        self.skipped |= {change.key: Reason.EXPIRED for change in batch if change.lease in expired}
        return [change for change in batch if change.lease not in expired]

    def _without_changed(self, batch: Sequence[Change], found: list[Pair | None]) -> list[Change]:
        rest: list[Change] = []
        changed: list[Change] = []
        for change, pair in zip(batch, found, strict=True):
            revision = int(pair["mod_revision"]) if pair else 0
            (rest if revision == change.seen else changed).append(change)
        assert changed, "a guard failed although no key has changed"
        reads = [{"request_range": {"key": change.key}} for change in changed]
        current = _pairs(self._call("kv/txn", {"success": reads}))
        for change, pair in zip(changed, current, strict=True):
            if change.is_done(pair):
                self.done += 1
            else:
                self.skipped[change.key] = Reason.CHANGED
        return rest


def _transaction(batch: Sequence[Change]) -> dict[str, Any]:
    return {
        "compare": [
            {"key": change.key, "target": "MOD", "result": "EQUAL", "mod_revision": change.seen}
            for change in batch
        ],
        "success": [_operation(change) for change in batch],
        "failure": [{"request_range": {"key": change.key, "keys_only": True}} for change in batch],
    }


def _operation(change: Change) -> dict[str, Any]:
    if change.value is None:
        return {"request_delete_range": {"key": change.key}}
    return {"request_put": {"key": change.key, "value": change.value, "lease": change.lease}}


def _pairs(response: Any) -> list[Pair | None]:
    """Return what each single-key range of a transaction found."""
    return [each["response_range"].get("kvs", [None])[0] for each in response["responses"]]
