"""A core with a disk that writes immediately, for tests of its responses."""

from __future__ import annotations

from esker.raft.core.config import Config
from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.core.ready import HardState, Ready
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Entry, Position, Snapshot
from tests.raft_status import status_of

ELECTION_TICKS = 5


class Core:
    """A member of `voters`, with a log whose entries have `terms` (from index 1 on)."""

    def __init__(
        self,
        *,
        member: int = 1,
        voters: tuple[int, ...] = (1, 2, 3),
        learners: tuple[int, ...] = (),
        terms: tuple[int, ...] = (),
        hard_state: HardState | None = None,
        jitter: int = 0,
        floor: Position = Position(),
    ) -> None:
        self.storage = MemoryStorage()
        self.storage.apply_snapshot(Snapshot(0, 0, ConfState(voters=voters, learners=learners)))
        self.storage.append([Entry(term, index) for index, term in enumerate(terms, 1)])
        self.storage.set_hard_state(hard_state or HardState(max(terms, default=0)))
        config = Config(
            id=member, jitter=lambda ticks: jitter, election_ticks=ELECTION_TICKS, floor=floor
        )
        self.node = RawNode(config, self.storage)

    @property
    def term(self) -> int:
        return status_of(self.node).term

    @property
    def role(self) -> Role:
        return status_of(self.node).role

    def take(self) -> Ready:
        ready = self.node.ready()
        self.storage.append(ready.entries)
        if ready.hard_state is not None:
            self.storage.set_hard_state(ready.hard_state)
        return ready

    def finish(self) -> list[Message]:
        """Write and apply everything. Returns the messages that were sent meanwhile."""
        sent: list[Message] = []
        while self.node.has_ready():
            ready = self.take()
            sent += ready.messages + ready.messages_after_append
            self.node.appended(ready.mark)
            if ready.committed:
                self.node.applied(ready.committed[-1].index)
            self.node.check_invariants()
        return sent

    def step(self, kind: int, sender: int, term: int, **fields: object) -> list[Message]:
        """Process a message. Returns the messages that the core sends because of it."""
        self.node.step(Message(type=kind, to=self.node.raft.id, sender=sender, term=term, **fields))
        return self.finish()

    def tick(self, times: int = 1) -> list[Message]:
        for _ in range(times):
            self.node.tick()
        return self.finish()

    def campaign(self) -> list[Message]:
        """Campaign until the core asks for votes. Member 2 grants the pre-vote."""
        self.node.campaign()
        self.finish()
        return self.step(MessageType.PRE_VOTE_RESPONSE, 2, self.term + 1)

    def lead(self) -> list[Message]:
        """Become the leader by the vote of member 2. Returns the first appends of the term."""
        self.campaign()
        return self.step(MessageType.VOTE_RESPONSE, 2, self.term)

    def log_terms(self) -> list[int]:
        first, last = self.storage.first_index(), self.storage.last_index()
        return [self.storage.term(index) for index in range(first, last + 1)]


def of_type(messages: list[Message], kind: int) -> list[Message]:
    return [message for message in messages if message.type == kind]


def append(term: int, index: int, log_term: int, entries: list[Entry], commit: int = 0) -> Message:
    return Message(
        type=MessageType.APPEND,
        to=1,
        sender=2,
        term=term,
        index=index,
        log_term=log_term,
        entries=entries,
        commit=commit,
    )
