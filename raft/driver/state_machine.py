"""StateMachine: the interface through which the driver applies committed entries."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from mypy_extensions import mypyc_attr

from esker.raft.core.types import ConfState, Snapshot, SoftState
from esker.raft.net.transport import SnapshotSource


class CommittedEntry:
    """A committed entry to apply. `data` is empty in a new leader's first entry.

    `request` is the decoded `data`, or None if the state machine has to decode it.
    """

    def __init__(self, index: int, term: int, data: bytes, request: Any) -> None:
        self.index, self.term, self.data, self.request = index, term, data, request


@mypyc_attr(allow_interpreted_subclasses=True)
class StateMachine:
    """Applies committed entries. The driver calls it on the event loop's thread."""

    @abstractmethod
    def decode(self, data: bytes) -> object:
        """Decode the request in an entry received from a peer.

        Raises ValueError if this version cannot, in which case the entry never enters the log.
        """

    @abstractmethod
    def decode_change(self, context: bytes) -> object:
        """Like `decode`, for the `context` of a configuration change."""

    @abstractmethod
    def apply(self, entries: list[CommittedEntry]) -> int:
        """Apply committed entries in order, and return how many completed.

        A long entry or batch may take several loop iterations. The driver passes the first
        incomplete entry again, on its own, in the next iteration, and delivers no other entry,
        configuration change or snapshot until it completes. Only shutdown can leave an entry half
        applied.
        """

    @abstractmethod
    def apply_conf_change(
        self, entry: CommittedEntry, configure: Callable[[bool], ConfState]
    ) -> None:
        """Apply a configuration change. `entry.request` is the result of `decode_change`.

        Call `configure(True)` to accept the change or `configure(False)` to reject it; both return
        the resulting configuration. If that raises ConfChangeRejected, nothing has changed.
        """

    @abstractmethod
    def blocked(self, resume: Callable[[], None]) -> bool:
        """Whether entries must wait. If so, call `resume()` once they can be applied again."""

    @abstractmethod
    def durable_index(self) -> int:
        """The last index whose effects are on disk. A restart reapplies the entries after it."""

    @abstractmethod
    def role_changed(self, soft: SoftState, term: int) -> None:
        """The known leader or this member's role has changed."""

    @abstractmethod
    def leader_gone(self, term: int) -> None:
        """The process of the leader of `term` has exited.

        A proposal forwarded to it is almost certainly lost, unless it is applied before the first
        entry of a later term.
        """

    @abstractmethod
    def read_ready(self, token: int, index: int) -> None:
        """The read with `token` is linearizable once `index` is applied."""

    @abstractmethod
    def dropped(self, ids: Sequence[int], entries: Sequence[bytes]) -> None:
        """These proposals did not enter the log, so they are safe to retry."""

    @abstractmethod
    def snapshot_context(self, index: int) -> bytes:
        """What a WAL keeps about the entries up to the applied `index` once they are dropped.

        It is stored in the snapshot's marker, here or on the receiver, so it outlives a damaged
        state. Keep it to a few kilobytes.
        """

    @abstractmethod
    async def open_snapshot(self) -> SnapshotSource:
        """Open a point-in-time copy of the state at a durable index. The transport closes it.

        Raises OSError if that is not possible now; the driver retries later.
        """

    @abstractmethod
    def expect_snapshot(self) -> None:
        """A snapshot is about to be received. Free the disk space for it, or raise NoRoom."""

    @abstractmethod
    async def install_snapshot(self, snapshot: Snapshot, path: str) -> None:
        """Replace the state with the file at `path`. No entries are applied in the meantime."""
