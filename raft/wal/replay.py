"""Replay: rebuilds the log's state from the records of all segments, by the rules in `wal.py`.

This module never writes. If the last segment has a torn tail, `Replay.torn` and `Replay.end` say
where to truncate it. Any other damage raises CorruptWal.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple, TypeVar

from esker.raft import codec
from esker.raft.core.errors import RaftError
from esker.raft.core.ready import HardState
from esker.raft.core.types import NONE, Entry, Position, Snapshot
from esker.raft.wal.disk import Disk
from esker.raft.wal.format import FORMAT_VERSION, Damage, Record, RecordKind, read_head, scan

HEAD_KINDS = (RecordKind.CRC, RecordKind.METADATA, RecordKind.HARD_STATE)
"""Every segment starts with one record of each of these kinds, in this order."""

_SEGMENT_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_T = TypeVar("_T")


class WalError(RaftError):
    """The base class of WAL errors."""


class CorruptWal(WalError):
    """The log has damage other than a torn tail. Nothing was changed on disk."""

    def __init__(self, file: str, offset: int, why: str) -> None:
        super().__init__(f"{file} at offset {offset}: {why}")
        self.file = file
        self.offset = offset


class NewerWal(WalError):
    """The log was written by a newer release. This is not damage, and must not be repaired."""


class WalState(NamedTuple):
    """The contents of a log when it is opened.

    `snapshot` is the latest valid marker (index 0 if there is none), and `entries` are the
    contiguous entries after it. Those after `hard_state.commit` may or may not be committed.
    """

    metadata: bytes
    hard_state: HardState
    snapshot: Snapshot
    entries: list[Entry]

    def position(self) -> Position:
        last = self.entries[-1] if self.entries else self.snapshot
        return Position(self.hard_state.term, last.term, last.index)

    def committed(self) -> list[Entry]:
        """The entries that are known to be committed."""
        return [entry for entry in self.entries if entry.index <= self.hard_state.commit]


class Segment(NamedTuple):
    """One WAL file. `first_index` was the next entry's index when the file was started."""

    sequence: int
    first_index: int

    @property
    def name(self) -> str:
        return f"{self.sequence:016x}-{self.first_index:016x}.wal"


class Replay:
    """The state accumulated while reading records.

    entries    contiguous; they start right after `snapshot`, unless `headless`
    headless   earlier entries were deleted or skipped, and no marker has been read since
    waiting    ENTRIES records that follow `entries` and are not decoded yet
    held       an uncommitted marker and the records after it; they become valid when the hard state
               at the end of the same append commits the marker
    held_crc   the chain checksum before the first held record
    crc, end   the chain checksum and the offset after the last valid record
    torn       the last segment's torn tail, if any
    """

    def __init__(self) -> None:
        self.segments: list[Segment] = []
        self.metadata = b""
        self.hard_state = HardState()
        self.snapshot = Snapshot()
        self.entries: list[Entry] = []
        self.headless = False
        self.waiting: list[Record] = []
        self.held: list[Record] = []
        self.held_crc = 0
        self.crc = 0
        self.end = 0
        self.torn: Damage | None = None

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.snapshot.index

    def read_segment(self, disk: Disk, path: str, segment: Segment, *, last: bool) -> None:
        """Read one segment. Set `torn` if the last one is torn; other damage is CorruptWal."""
        file = f"{path}/{segment.name}"
        data = disk.read(file)
        taken = 0
        previous_crc = self.crc
        try:
            version, seed = read_head(data)
            if version > FORMAT_VERSION:
                raise NewerWal(
                    f"{file} has format version {version}, but this release reads only up to"
                    f" {FORMAT_VERSION}. It is not damaged: start the newer release that wrote it"
                )
            if self.segments and seed != previous_crc:
                raise Damage(0, "does not continue the segment before it", torn=False)
            self.crc, self.end = seed, 0
            for record in scan(data, seed):
                if taken < len(HEAD_KINDS):
                    self._take_head(taken, record)
                else:
                    self._take(record)
                taken += 1
                self.crc, self.end = record.crc, record.end
            if taken < len(HEAD_KINDS):
                raise Damage(self.end, "the segment header is incomplete", torn=False)
        except Damage as damage:
            if not (last and damage.torn and taken >= len(HEAD_KINDS)):
                raise CorruptWal(file, damage.offset, damage.why) from damage
            self.torn = damage
        try:
            self._add_waiting(needed_from=0)
        except Damage as damage:
            raise CorruptWal(file, damage.offset, damage.why) from damage
        self.segments.append(segment)
        if self.held:
            self._drop_held(file, last)

    def _take_head(self, at: int, record: Record) -> None:
        if record.kind != HEAD_KINDS[at]:
            raise Damage(
                record.offset, f"a record of kind {record.kind} in the segment header", torn=False
            )
        if record.kind == RecordKind.METADATA:
            metadata = bytes(record.data)
            if self.segments and metadata != self.metadata:
                raise Damage(record.offset, "metadata of another log", torn=False)
            self.metadata = metadata
        elif record.kind == RecordKind.HARD_STATE:
            self.hard_state = _decoded(record, codec.decode_hard_state)

    def _take(self, record: Record) -> None:
        if record.kind == RecordKind.SNAPSHOT:
            marker = _decoded(record, codec.decode_snapshot)
            if self.held or marker.index > self.hard_state.commit:
                if not self.held:
                    self.held_crc = self.crc
                self.held.append(record)
            else:
                self._adopt(marker)
        elif record.kind == RecordKind.HARD_STATE:
            self.hard_state = _decoded(record, codec.decode_hard_state)
            held, self.held = self.held, []
            for earlier in held:
                self._take(earlier)
            if self.held:
                raise Damage(self.held[0].offset, "a marker beyond its commit", torn=False)
        elif record.kind == RecordKind.ENTRIES:
            (self.held or self.waiting).append(record)
        else:
            raise Damage(record.offset, f"a record of kind {record.kind}", torn=False)

    def _adopt(self, marker: Snapshot) -> None:
        """Start the log after a committed marker, unless it already starts later.

        Of two markers at one index, the later one counts, because it may have a new context.
        """
        if marker.index == self.snapshot.index:
            self.snapshot = marker
        if marker.index <= self.snapshot.index:
            return
        self._add_waiting(needed_from=marker.index)
        if not self.entries:
            self.snapshot = marker
            return
        at = marker.index - self.entries[0].index
        if at < -1:
            # The log is headless, and the entries between the marker and its first entry are gone.
            # Either a later marker covers them or later records replace them; otherwise `state`
            # reports the gap.
            self.snapshot = marker
            return
        same = at == -1 or (at < len(self.entries) and self.entries[at].term == marker.term)
        self.entries = self.entries[at + 1 :] if same else []
        self.headless = False
        self.snapshot = marker

    def _add_waiting(self, *, needed_from: int) -> None:
        """Decode and add the waiting records that determine the entries from `needed_from` on.

        Most of a segment's entries precede its last marker, and decoding them would take half of
        the replay time. So work backwards from the newest record, and stop at a batch that replaces
        everything from `needed_from` on.
        """
        batches = []
        while self.waiting:
            record = self.waiting.pop()
            batch = _decoded(record, codec.decode_entries)
            batches.append((record, batch))
            if batch and self.snapshot.index < batch[0].index <= needed_from:
                self.waiting, self.entries, self.headless = [], [], True
        for record, batch in reversed(batches):
            self._add(record, batch)

    def _add(self, record: Record, batch: list[Entry]) -> None:
        for number, entry in enumerate(batch):
            if entry.index != batch[0].index + number:
                raise Damage(record.offset, "a gap inside a batch of entries", torn=False)
        if not batch:
            return
        first = batch[0].index
        if self.headless and not self.entries:
            self.entries = batch
            return
        if first > self.last_index + 1:
            why = f"gap in the log: entry {first} follows {self.last_index}"
            raise Damage(record.offset, why, torn=False)
        start = self.entries[0].index if self.entries else self.last_index + 1
        if first >= start:
            del self.entries[first - start :]
            self.entries.extend(batch)
        else:
            self.entries = [entry for entry in batch if entry.index > self.snapshot.index]

    def _drop_held(self, file: str, last: bool) -> None:
        """Drop the valid-looking records of an append whose end is missing.

        That is a torn write in the last segment, and raises CorruptWal in any other.
        """
        record = self.held[0]
        if not last:
            raise CorruptWal(file, record.offset, "a marker that was never committed")
        why = "the hard state that commits a snapshot marker is missing"
        self.torn = Damage(record.offset, why, torn=True)
        self.end, self.crc = record.offset, self.held_crc
        self.held = []

    def state(self, path: str) -> WalState:
        """The state after reading all segments. Raises CorruptWal if it is inconsistent."""
        file = f"{path}/{self.segments[-1].name}"
        first, last = self.snapshot.index + 1, self.last_index
        if self.entries and self.entries[0].index != first:
            why = f"gap in the log: the log starts at {self.entries[0].index}, expected {first}"
            raise CorruptWal(file, self.end, why)
        if self.hard_state.commit > last:
            why = f"commit {self.hard_state.commit} beyond the last entry {last}"
            raise CorruptWal(file, self.end, why)
        hard_state = self.hard_state
        last_term = self.entries[-1].term if self.entries else self.snapshot.term
        if last_term > hard_state.term:
            hard_state = HardState(last_term, NONE, hard_state.commit)
        return WalState(self.metadata, hard_state, self.snapshot, self.entries)


def _decoded(record: Record, decode: Callable[[memoryview], _T]) -> _T:
    try:
        return decode(record.data)
    except ValueError as error:
        raise Damage(record.offset, f"cannot be decoded: {error}", torn=False) from error


def _list_segments(disk: Disk, path: str) -> list[Segment]:
    """The segments in `path`, in order. Raises CorruptWal if one is missing."""
    segments = []
    for name in disk.list(path):
        match = _SEGMENT_NAME.fullmatch(name)
        if match is not None:
            segments.append(Segment(int(match[1], 16), int(match[2], 16)))
    if not segments:
        raise CorruptWal(path, 0, "no segment in this directory")
    for before, segment in pairwise(segments):
        if segment.sequence != before.sequence + 1:
            why = f"the segment before it is missing (found {before.name})"
            raise CorruptWal(f"{path}/{segment.name}", 0, why)
    return segments


def replay_directory(disk: Disk, path: str) -> Replay:
    replay = Replay()
    segments = _list_segments(disk, path)
    replay.headless = segments[0].sequence > 0
    for segment in segments:
        replay.read_segment(disk, path, segment, last=segment is segments[-1])
    return replay
