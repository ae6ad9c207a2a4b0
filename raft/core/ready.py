"""The output of the core: what the caller must persist, send and apply."""

from __future__ import annotations

from mypy_extensions import mypyc_attr

from esker.protocol.value import Value
from esker.raft.core.message import Message
from esker.raft.core.types import NONE, Entry, Snapshot, SoftState


@mypyc_attr(acyclic=True)
class HardState(Value):
    """The state that must be on disk before a message that depends on it is sent. Immutable."""

    def __init__(self, term: int = 0, vote: int = NONE, commit: int = 0) -> None:
        self.term, self.vote, self.commit = term, vote, commit

    def equals(self, term: int, vote: int, commit: int) -> bool:
        return self.commit == commit and self.term == term and self.vote == vote

    def covering(self, index: int) -> HardState:
        """This state, with a commit index of at least `index`."""
        return HardState(self.term, self.vote, max(self.commit, index))


@mypyc_attr(acyclic=True)
class ReadState(Value):
    """The response to a read request: the read may be served once `index` is applied locally."""

    def __init__(self, index: int, token: int) -> None:
        self.index, self.token = index, token


@mypyc_attr(acyclic=True)
class AppendMark(Value):
    """Identifies what is durable once a Ready and all earlier ones are on disk.

    That is the log up to (index, log_term) as it was in `term`, and the snapshot at
    `snapshot_index` (0 for none).
    """

    def __init__(self, term: int, index: int, log_term: int, snapshot_index: int) -> None:
        self.term, self.index, self.log_term = term, index, log_term
        self.snapshot_index = snapshot_index


@mypyc_attr(acyclic=True)
class Ready(Value):
    """A batch of work for the caller, who owns its lists. Nothing is ever handed out twice.

    soft_state, hard_state   None if unchanged
    entries                  contiguous entries to persist; they may overwrite earlier ones
    committed                entries to apply; they continue from the previous Ready's `committed`
                             or from the last snapshot
    """

    def __init__(
        self,
        *,
        soft_state: SoftState | None,
        hard_state: HardState | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
        must_sync: bool,
        messages: list[Message],
        messages_after_append: list[Message],
        committed: list[Entry],
        read_states: list[ReadState],
        mark: AppendMark,
    ) -> None:
        self.soft_state, self.hard_state, self.snapshot = soft_state, hard_state, snapshot
        self.entries, self.must_sync, self.mark = entries, must_sync, mark
        self.messages, self.messages_after_append = messages, messages_after_append
        self.committed, self.read_states = committed, read_states


@mypyc_attr(acyclic=True)
class WalJob(Value):
    """The writes of one Ready. Fields that are None or empty are skipped."""

    def __init__(
        self,
        hard_state: HardState | None = None,
        entries: list[Entry] | None = None,
        snapshot: Snapshot | None = None,
    ) -> None:
        self.hard_state, self.entries, self.snapshot = hard_state, entries or [], snapshot
