"""Lineage: a summary of the applied log, by which two members can tell that they have diverged.

Raft never lets that happen, unless a quorum has forgotten what it acknowledged, for example because
a member was reset to an older copy of its disk. Such a member has also forgotten its votes, so two
leaders can even have the same term. Each leader therefore begins with an entry that is unique
(`first_entry`), and the lineage keeps a mark for that entry:

    index   1   2   3   4   5   6   7
    term    1   2   2   2   3   3   3       marks at 2 and 5; the tip is 7
    term    1   2   2   2   2   2           conflict: entry 6 has an older term than entry 5
    term    1   2   2   2   3'  3           conflict: another entry 5

Everything in a summary is a fact about a committed entry, and nothing is inferred from a missing
mark. Marks may be missing because they are old, or because an earlier version applied the entry.

The marks are stored in the database and in every snapshot marker of the WAL, so either of the two
can be compared if the other is damaged.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from itertools import pairwise

import msgspec

from esker.mvcc.backend import Backend
from esker.node.api.log_messages import LeaseCheckpointRequest
from esker.node.apply.requests import CLUSTER as INTERNAL
from esker.node.apply.requests import encode
from esker.node.apply.schema import CLUSTER, LINEAGE
from esker.raft.core.types import Entry, Snapshot

MARKS_MAX = 256
"""The number of terms to remember. Their marks take about 6 kB of each handshake's 64 KiB."""


class Mark(msgspec.Struct, array_like=True, frozen=True):
    """The first entry of a term: its position, its hash, and the term of the entry before it."""

    index: int
    term: int
    previous_term: int
    digest: bytes


class MarkerContext(msgspec.Struct, frozen=True):
    """What a snapshot marker keeps about the entries that it replaces.

    `origin` is the cluster's when the marker was written, or 0 if it had none.
    """

    marks: tuple[Mark, ...] = ()
    origin: int = 0


class Summary(msgspec.Struct, frozen=True):
    """The last applied entry and the latest marks, oldest first. The default claims nothing."""

    index: int = 0
    term: int = 0
    marks: tuple[Mark, ...] = ()

    def positions(self) -> list[tuple[int, int]]:
        """Every (index, term) that is known to be in the log."""
        found = [(self.index, self.term)]
        for mark in self.marks:
            found += [(mark.index - 1, mark.previous_term), (mark.index, mark.term)]
        return found

    def with_log(self, marker: Snapshot, committed: Iterable[Entry]) -> Summary:
        """Add what the WAL has beyond this: a snapshot marker, and the entries that follow it.

        After a crash, the database may lack acknowledged writes. A WAL that conflicts with this
        summary is from another history, and adds nothing.
        """
        logged = _summary_of_wal(marker, committed)
        if logged.index <= self.index or conflict(self, logged):
            return self
        marks = (*self.marks, *(mark for mark in logged.marks if mark.index > self.index))
        return Summary(logged.index, logged.term, marks[-MARKS_MAX:])


def context_of(marker: Snapshot) -> MarkerContext:
    """A marker's context is empty, a list of marks, or a MarkerContext."""
    found = _DECODE_CONTEXT(marker.context) if marker.context else ()
    return found if isinstance(found, MarkerContext) else MarkerContext(found)


def _summary_of_wal(marker: Snapshot, committed: Iterable[Entry]) -> Summary:
    index, term = marker.index, marker.term
    marks = list(context_of(marker).marks)
    for entry in committed:
        if entry.term != term:
            marks.append(Mark(entry.index, entry.term, term, digest_of(entry.data)))
        index, term = entry.index, entry.term
    return Summary(index, term, tuple(marks))


def conflict(one: Summary, other: Summary) -> int:
    """An index by which the two logs have diverged, or 0 if both can be prefixes of one log."""
    digests = {mark.index: mark.digest for mark in one.marks}
    found = [m.index for m in other.marks if digests.get(m.index, m.digest) != m.digest]
    positions = sorted({*one.positions(), *other.positions()})
    for (index, term), (next_index, next_term) in pairwise(positions):
        if next_index == index or next_term < term:
            found.append(index)
    return min(found, default=0)


def digest_of(entry_data: bytes) -> bytes:
    return hashlib.blake2b(entry_data, digest_size=8).digest()


def first_entry(request_id: int) -> bytes:
    """A new leader's first entry, which its request ID makes unique. It checkpoints no leases, so
    every version can apply it and nothing changes.
    """
    return encode(request_id, LeaseCheckpointRequest(), INTERNAL)


class Lineage:
    """The summary of this member's log.

    - `index`, `term`: an applied entry, normally the last. The caller advances `index` in a term.
    - `observers`: called before the first entry of a term is applied. They may raise to prevent it.
    """

    def __init__(self, backend: Backend) -> None:
        self.index = self.term = 0
        self.observers: list[Callable[[], None]] = []
        self._backend = backend
        self._marks: tuple[Mark, ...] = ()

    def restore(self) -> None:
        row = self._backend.get(CLUSTER, LINEAGE)
        self._marks = () if row is None else _DECODE_MARKS(row)
        self.index, self.term = self._backend.applied()

    def begin_term(self, index: int, term: int, data: bytes) -> None:
        """Record the first entry of `term`, which is committed and about to be applied."""
        mark = Mark(index, term, self.term, digest_of(data))
        self._marks = (*self._marks, mark)[-MARKS_MAX:]
        self.index, self.term = index, term
        for changed in self.observers:
            changed()
        self._backend.put(CLUSTER, LINEAGE, msgspec.msgpack.encode(self._marks))

    def summary(self) -> Summary:
        return Summary(self.index, self.term, self._marks)

    def encode_context(self, index: int, origin: int) -> bytes:
        """The context of a snapshot at `index`, in a cluster that now has this `origin`."""
        marks = tuple(mark for mark in self._marks if mark.index <= index)
        return msgspec.msgpack.encode(MarkerContext(marks, origin))


_DECODE_MARKS = msgspec.msgpack.Decoder(tuple[Mark, ...]).decode
_DECODE_CONTEXT = msgspec.msgpack.Decoder(MarkerContext | tuple[Mark, ...]).decode
