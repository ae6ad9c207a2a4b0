"""What the logs say about one key in one history, which a restore or a new cluster ends.

Each revision is one write, so the logs are complete wherever they account for every revision:

    revision    2   3   4   5   6   7
    a line      x   x           x   x       the gap is 4 to 5
    the key         put                     so it may have changed since
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from datetime import datetime
from zlib import crc32

import msgspec

from esker.ctl.audit.lines import Line

FIRST_REVISION = 2
_BLOCK = 4096
_MISSING, _CONFLICT = 0, 1


class Change(msgspec.Struct, tag="change", tag_field="type"):
    """A change of the key.

    - `action`: put or delete. From the logs of 0.4.0 also `change` or `maybe delete`.
    - `cause`: put, delete, txn, revoke or expiry; or the method of a call that 0.4.0 has logged.
    - `client`, `member`: empty without the line of the member that took the call.
    """

    revision: int
    time: datetime
    action: str
    cause: str
    user: str = ""
    client: str = ""
    member: str = ""
    lease: str = ""
    proposal: str = ""

    @classmethod
    def of(cls, line: Line, action: str) -> Change:
        change = cls(line.revision, line.time, action, line.cause or line.method)
        change.lease = line.lease
        change.proposal = line.proposal
        change.attribute_to(line)
        return change

    def attribute_to(self, line: Line) -> None:
        self.user = line.user or self.user
        if line.client:
            self.client = line.client
            self.member = line.member


class Gap(msgspec.Struct, tag="gap", tag_field="type"):
    """The logs lack `count` of the revisions from `first` to `last`."""

    first: int
    last: int
    count: int

    @property
    def is_before_the_logs(self) -> bool:
        """As after a restore, which skips revisions, or once old files have been deleted."""
        return self.count == self.last - FIRST_REVISION + 1


class History:
    """Takes lines in any order, also twice. `key` is spelled as in them.

    - `end`: the highest revision, and `end_time` when it was first logged.
    - `first_time`: that of the earliest line. `_latest` has each member's last time and revision.
    - `_proposals`: a hash of each revision's proposal, in blocks, because a year has many millions.
    - `_parts`: where each part of a large revision ends, by its offset.
    """

    def __init__(self, key: str, first: Line) -> None:
        self._key = key
        self.end = first.revision
        self.first_time = self.end_time = first.time
        self._latest: dict[str, tuple[datetime, int]] = {}
        self._changes: dict[int, Change] = {}
        self._positions: dict[int, int] = {}
        self._proposals: dict[int, array[int]] = {}
        self._parts: dict[tuple[int, str, int], dict[int, int]] = {}

    @property
    def last_time(self) -> datetime:
        return max(self._latest.values())[0]

    @property
    def went_back(self) -> bool:
        """Whether all members have returned to an earlier revision, as from a copy of the disk."""
        return all(revision < self.end for _, revision in self._latest.values())

    def add(self, line: Line) -> None:
        self._note(line)
        offset, total = line.part or (0, 0)
        if total:
            parts = self._parts.setdefault((line.revision, line.proposal, total), {})
            parts[offset] = offset + len(line.changes)
        elif line.changes:
            self._account_for(line.revision, line.proposal)
        for position, (action, key) in enumerate(line.changes, offset):
            if key == self._key:
                self._add_change(line, action, position)

    def doubt(self) -> str:
        """Why the key may have changed after `end`, other than that the logs end there."""
        return ""

    def events(self) -> list[Change | Gap]:
        """The changes, oldest first, with at most one gap between two of them."""
        for (revision, proposal, total), parts in self._parts.items():
            if sum(end - offset for offset, end in parts.items()) == total:
                self._account_for(revision, proposal)
        changes = [c for c in self._changes.values() if self._hash_of(c.revision) != _CONFLICT]
        ordered: list[Change | Gap] = [*changes, *self._gaps()]
        # The gap of an incomplete revision comes last: a missing part may have the key too.
        ordered.sort(key=lambda each: each.last if isinstance(each, Gap) else each.revision)
        events: list[Change | Gap] = []
        for each in ordered:
            if isinstance(each, Gap) and events and isinstance(before := events[-1], Gap):
                before.last = each.last
                before.count += each.count
            else:
                events.append(each)
        return events

    def _note(self, line: Line) -> None:
        if line.revision > self.end or (line.revision == self.end and line.time < self.end_time):
            self.end, self.end_time = line.revision, line.time
        self.first_time = min(self.first_time, line.time)
        now = line.time, line.revision
        self._latest[line.member] = max(now, self._latest.get(line.member, now))

    def _add_change(self, line: Line, action: str, position: int) -> None:
        """Every member has such a line, and repeats it if it replays its log after a crash."""
        change = self._changes.setdefault(line.revision, Change.of(line, action))
        change.time = min(change.time, line.time)
        change.attribute_to(line)
        if position >= self._positions.get(line.revision, 0):  # A txn can change a key twice.
            self._positions[line.revision] = position
            change.action = action

    def _account_for(self, revision: int, proposal: str) -> None:
        """Two writes with one revision belong to different pasts, so neither counts."""
        number, slot = divmod(revision, _BLOCK)
        if number not in self._proposals:
            self._proposals[number] = array("I", [_MISSING]) * _BLOCK
        block, hashed = self._proposals[number], crc32(proposal.encode()) | 2
        block[slot] = hashed if block[slot] in (_MISSING, hashed) else _CONFLICT

    def _hash_of(self, revision: int) -> int:
        block = self._proposals.get(revision // _BLOCK)
        return _MISSING if block is None else block[revision % _BLOCK]

    def _gaps(self) -> Iterator[Gap]:
        expected = FIRST_REVISION
        for number, block in sorted(self._proposals.items()):
            for revision, hashed in enumerate(block, number * _BLOCK):
                if hashed > _CONFLICT:
                    if revision > expected:
                        yield Gap(expected, revision - 1, revision - expected)
                    expected = revision + 1
        if expected <= self.end:
            yield Gap(expected, self.end, self.end - expected + 1)
