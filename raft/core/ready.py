"""The output of the core: what the caller must persist, send and apply."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from esker.raft.core.message import Message
from esker.raft.core.types import Entry, HardState, ReadState, Snapshot, SoftState


class AppendMark(msgspec.Struct, frozen=True):
    """Identifies what is durable once a Ready and all earlier ones are on disk.

    That is the log up to (index, log_term) as it was in `term`, and the snapshot at
    `snapshot_index` (0 for none).
    """

    term: int
    index: int
    log_term: int
    snapshot_index: int


class Ready(msgspec.Struct, frozen=True, gc=False):
    """A batch of work for the caller, who owns its lists. Nothing is ever handed out twice.

    soft_state, hard_state   None if unchanged
    entries                  contiguous entries to persist; they may overwrite earlier ones
    committed                entries to apply; they continue from the previous Ready's `committed`
                             or from the last snapshot
    """

    soft_state: SoftState | None
    hard_state: HardState | None
    snapshot: Snapshot | None
    entries: list[Entry]
    must_sync: bool
    messages: list[Message]
    messages_after_append: list[Message]
    committed: list[Entry]
    read_states: list[ReadState]
    mark: AppendMark


class WalJob(msgspec.Struct, frozen=True, gc=False):
    """The writes of one Ready. Fields that are None or empty are skipped."""

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    snapshot: Snapshot | None = None
