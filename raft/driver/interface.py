"""Driver: what a member's services need from Raft. `RaftDriver` is the real one."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable

from mypy_extensions import mypyc_attr

from esker.raft.core.conf_change import ConfChange


@mypyc_attr(allow_interpreted_subclasses=True)
class Driver:
    """Takes proposals and reads. Their results go to the `StateMachine`."""

    @property
    @abstractmethod
    def leader(self) -> int:
        """The known leader, or NONE."""

    @property
    @abstractmethod
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader. It may already have been deposed."""

    @property
    @abstractmethod
    def term(self) -> int: ...

    @property
    @abstractmethod
    def commit_index(self) -> int: ...

    @abstractmethod
    def propose(self, data: bytes, request_id: int) -> None:
        """Propose `data`, batched with the other proposals of this loop iteration.

        Raises ProposalDropped if no leader is connected. If the core drops the proposal later, the
        state machine's `dropped` is called. A proposal forwarded to the leader may be lost
        silently.
        """

    @abstractmethod
    def propose_now(self, data: bytes) -> None:
        """Propose `data` without batching, so that on a leader it directly follows `unapplied()`.

        Raises ProposalDropped if nothing was proposed.
        """

    @abstractmethod
    def unapplied(self) -> list[bytes]:
        """The proposals in the log that are not applied yet, committed or not, oldest first."""

    @abstractmethod
    def propose_conf_change(self, change: ConfChange) -> None:
        """Propose a configuration change.

        Raises ProposalDropped if no leader is connected, or if this member is the leader and
        another change is pending.
        """

    @abstractmethod
    def read_index(self, token: int) -> None:
        """Request a read index. If one arrives, it goes to the state machine's `read_ready`."""

    @abstractmethod
    def call_soon(self, callback: Callable[[], None]) -> None:
        """Like the loop's `call_soon`, but what `callback` requests needs no further iteration."""

    @abstractmethod
    def transfer_leader(self, target: int) -> None:
        """Transfer leadership to the voter `target`. Aborted after one election timeout."""
