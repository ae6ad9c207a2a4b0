"""StateMachine: the interface through which the driver (`driver.py`) has entries executed.

The state machine executes the committed entries. `raft` knows only this interface, so it does not
depend on the code behind it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from esker.raft.core.types import ConfState, Snapshot, SoftState
from esker.raft.net.transport import SnapshotSource


class CommittedEntry(msgspec.Struct, gc=False):
    """A committed entry to execute.

    `request` is the request in `data`, if it was decoded when the entry arrived from another
    member. Otherwise it is None. In the first entry of a new leader, `data` is empty.
    """

    index: int
    term: int
    data: bytes
    request: Any


class StateMachine(Protocol):
    """The state machine that executes committed entries. The driver calls it on the loop's thread.

    All methods are plain calls, except the two that copy or replace the whole state.
    """

    def decode(self, data: bytes) -> object:
        """Decode the request in the bytes of an entry that another member has sent.

        Raises ValueError if this version cannot decode the bytes. Then the entry is refused before
        it enters the log.
        """

    def decode_change(self, context: bytes) -> object:
        """Decode the `context` of a configuration change, which raft does not read. Otherwise
        like `decode`.
        """

    def apply(self, entries: Sequence[CommittedEntry]) -> int:
        """Execute committed entries in ascending order, each once. Return how many of them are
        complete.

        A long entry, or a long list of entries, may need several turns of the loop. The driver
        passes the first incomplete entry again, alone, in the next turn. Until that entry is
        complete, the state machine gets no other entry, no configuration change and no snapshot.
        Only a stop can leave an entry half done.
        """

    def apply_conf_change(
        self, entry: CommittedEntry, configure: Callable[[bool], ConfState]
    ) -> None:
        """Execute a configuration change.

        `entry.request` is the result of `decode_change`.
        To accept the change, call `configure(True)`: it gives raft the new
        configuration and returns it. If it raises ConfChangeRejected, nothing has changed. To
        refuse the change, call `configure(False)`: it returns the present configuration.
        """

    def blocked(self, resume: Callable[[], None]) -> bool:
        """Whether entries have to wait. If so, the state machine calls `resume()` when it can
        execute entries again.
        """

    def durable_index(self) -> int:
        """The last index whose effects are on disk. After a restart, the entries after it are
        executed again.
        """

    def role_changed(self, soft: SoftState, term: int) -> None:
        """Record that the known leader or the role of this member has changed."""

    def leader_gone(self, term: int) -> None:
        """Record that the process that led in `term` has ended.

        This matters for a proposal that was forwarded to that leader. If it is not applied before
        the first entry of a later term, it is almost certainly lost.
        """

    def read_ready(self, token: int, index: int) -> None:
        """Record that the read with `token` may begin once `index` is applied. Then it is
        linearizable.
        """

    def dropped(self, ids: Sequence[int], entries: Sequence[bytes]) -> None:
        """Take back proposals that did not enter the log. They may be proposed again."""

    async def open_snapshot(self) -> SnapshotSource:
        """Open a frozen copy of the state, at an index that is durable here. The transport closes
        the copy.

        Raises OSError if no copy can be made now. The driver tries again later.
        """

    async def install_snapshot(self, snapshot: Snapshot, path: str) -> None:
        """Replace the state by the file at `path`. No entry is applied in the meantime."""
