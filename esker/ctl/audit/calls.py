"""Infers a key's changes from the audit log of 0.4.0, which has only lines about calls.

Such a line names a deleted range, but not the keys in it. An expiry has no line, and that of a
revocation or a lock may have another write's revision. Those revisions are gaps.
"""

from __future__ import annotations

from datetime import UTC, datetime

from esker.ctl.audit.history import Change, Gap, History
from esker.ctl.audit.lines import Line
from esker.node.api.audit_keys import KEY_BYTES_MAX, as_text, from_text

MAYBE = "maybe delete"

_ACTIONS = {
    **dict.fromkeys(("KV/Put", "KV/Txn", "Election/Proclaim"), "put"),
    **dict.fromkeys(("KV/DeleteRange", "Lock/Unlock", "Election/Resign"), "delete"),
}
"""The calls that get a revision of their own if their result is `ok`."""


class CallHistory(History):
    """`_unknown_at` is when a call for the key last ended without a known result. `_last_write` has
    the time and the revision of the latest write, and `_highest_write` the highest revision of any.
    """

    def __init__(self, key: bytes, first: Line) -> None:
        super().__init__(as_text(key), first)
        self._bytes = key
        self._unknown_at: datetime | None = None
        self._last_write = datetime.min.replace(tzinfo=UTC), 0
        self._highest_write = 0

    @property
    def went_back(self) -> bool:
        return self._last_write[1] < self._highest_write  # Other calls may have an old revision.

    def add(self, line: Line) -> None:
        self._note(line)
        is_named = self._key in line.keys
        is_covered = any(self._is_in(*bounds) for bounds in line.ranges)
        if line.result == "unknown" and (is_named or is_covered):
            self._unknown_at = max(line.time, self._unknown_at or line.time)
        # Long keys are cut, so these lines cannot tell them apart.
        if line.result != "ok" or line.method not in _ACTIONS or len(self._bytes) > KEY_BYTES_MAX:
            return
        self._account_for(line.revision, line.time.isoformat())
        self._last_write = max(self._last_write, (line.time, line.revision))
        self._highest_write = max(self._highest_write, line.revision)
        if is_named:
            is_mixed = line.method == "KV/Txn" and line.deleted
            action = "change" if is_mixed else _ACTIONS[line.method]
            self._changes[line.revision] = Change.of(line, action)
        elif is_covered:
            self._changes[line.revision] = Change.of(line, MAYBE)

    def events(self) -> list[Change | Gap]:
        """A range delete has deleted the key if that is known to have existed."""
        events: list[Change | Gap] = []
        exists: bool | None = False
        for each in super().events():
            if isinstance(each, Gap):
                exists = None
            elif each.action == MAYBE and exists is False:
                continue
            else:
                if each.action == MAYBE and exists:
                    each.action = "delete"
                exists = None if each.action == "change" else each.action == "put"
            events.append(each)
        return events

    def doubt(self) -> str:
        last = self._changes[max(self._changes)] if self._changes else None
        if self._unknown_at and (last is None or self._unknown_at > last.time):
            return "a later call for the key has an unknown result"
        if last and last.lease and last.action in ("put", "change"):
            return "the key may have a lease, and this log does not record expiries"
        return ""

    def _is_in(self, first: str, end: str) -> bool:
        key, bound = self._bytes, from_text(end)
        return from_text(first) <= key and (key < bound or bound == b"\0")
