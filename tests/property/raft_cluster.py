"""Raft cores with a seeded faulty network and disks, and the safety properties that must hold.

Messages are lost, duplicated, delayed and reordered, and members are partitioned, added and
removed. A member can crash between any two steps. It restarts with its synced entries, term and
vote, but possibly an older commit index.
"""

from __future__ import annotations

from collections import deque
from random import Random

from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    decode_conf_change,
    encode_conf_change,
)
from esker.raft.core.config import Config
from esker.raft.core.errors import ConfChangeRejected, ProposalDropped
from esker.raft.core.kinds import EntryType, MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.core.ready import HardState, Ready
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Entry, Snapshot
from tests.raft_status import status_of

FIRST = Snapshot(1, 1, ConfState(voters=(1, 2, 3)))
"""The initial state of each cluster. Entry 1 is in no log, so a new member needs a snapshot."""


class Judge:
    """Records what members expose, and checks the safety properties of the Raft paper."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}
        self.committed: dict[int, Entry] = {}
        self.last_committed = FIRST.index
        self.reads: dict[int, int] = {}
        self.reads_confirmed = 0

    def leads(self, member: int, term: int, storage: MemoryStorage) -> None:
        """Check election safety, and leader completeness the first time a leader is seen."""
        known = self.leaders.setdefault(term, member)
        assert known == member, f"{known} and {member} both lead term {term}"
        first, last = storage.first_index(), storage.last_index()
        assert last >= self.last_committed, f"leader {member} lacks {last + 1}, committed"
        for index in range(first, self.last_committed + 1):
            seen = self.committed.get(index)
            if seen is not None:
                assert storage.term(index) == seen.term, f"leader {member} has another {index}"

    def commits(self, member: int, entry: Entry) -> None:
        """Check state machine safety."""
        seen = self.committed.setdefault(entry.index, entry)
        assert seen == entry, f"{member} applies {entry}, another member applied {seen}"
        self.last_committed = max(self.last_committed, entry.index)

    def request_read(self, token: int) -> None:
        self.reads[token] = self.last_committed

    def may_read(self, token: int, index: int) -> None:
        """A read must see at least the entries that any member had committed when it started."""
        assert index >= self.reads[token], f"read {token} at {index}, before {self.reads[token]}"
        self.reads_confirmed += 1


def check_log_matching(one: MemoryStorage, other: MemoryStorage) -> None:
    """If two logs have the same term at an index, all entries up to that index must be equal."""
    first = max(one.first_index(), other.first_index())
    last = min(one.last_index(), other.last_index())
    agree = False
    for index in range(last, first - 1, -1):
        mine, its = one.entries(index, index + 1, 0)[0], other.entries(index, index + 1, 0)[0]
        agree = agree or mine.term == its.term
        assert not agree or mine == its, f"{mine} and {its} before an entry in common"


class Member:
    """One core with its disk (`durable_*`), its write queue and its state machine."""

    def __init__(self, number: int, world: World, start: Snapshot) -> None:
        self.number = number
        self.world = world
        self.durable_log = MemoryStorage()
        self.durable_log.apply_snapshot(start)
        self.durable_hard_state = HardState(start.term, 0, start.index)
        self.owed: HardState | None = None
        self.durable_applied = start.index
        self.durable_conf = start.conf_state
        self.start()

    def start(self) -> None:
        """Start from nothing but what is on the disk."""
        disk = self.durable_log
        first, last = disk.first_index(), disk.last_index()
        self.storage = MemoryStorage()
        base = Snapshot(first - 1, disk.term(first - 1), self.durable_conf)
        self.storage.apply_snapshot(base)
        if last >= first:
            self.storage.append(disk.entries(first, last + 1, 1 << 30))
        self.storage.set_hard_state(self.durable_hard_state)
        if self.durable_applied > base.index:
            self.storage.create_snapshot(self.durable_applied, self.durable_conf)
        config = Config(
            id=self.number,
            jitter=self.world.random.randrange,
            election_ticks=5,
            max_message_bytes=self.world.message_bytes,
            max_inflight=self.world.inflight,
            max_apply_bytes=200,
            applied=self.durable_applied,
        )
        self.core = RawNode(config, self.storage)
        self.applied = self.durable_applied
        self.conf = self.durable_conf
        self.writes: deque[Ready] = deque()
        self.to_apply: deque[Entry | Snapshot] = deque()

    def crash(self) -> None:
        if self.owed is not None and self.world.random.random() < 0.5:
            self.durable_hard_state = self.owed
        self.owed = None
        self.start()

    def take(self) -> None:
        ready = self.core.ready()
        assert not (ready.snapshot and ready.committed)
        if ready.snapshot is not None:
            self.storage.apply_snapshot(ready.snapshot)
            self.to_apply.append(ready.snapshot)
        self.storage.append(ready.entries)
        if ready.hard_state is not None:
            self.storage.set_hard_state(ready.hard_state)
        self.world.send(ready.messages)
        self.writes.append(ready)
        self.to_apply += ready.committed
        for entry in ready.committed:
            assert entry.index <= self.durable_log.last_index(), "handed out before it is durable"
            self.world.judge.commits(self.number, entry)
        for read in ready.read_states:
            self.world.judge.may_read(read.token, read.index)
        if ready.soft_state is not None and ready.soft_state.role == Role.LEADER:
            self.world.judge.leads(self.number, status_of(self.core).term, self.storage)

    def write(self) -> None:
        ready = self.writes.popleft()
        if ready.snapshot is not None:
            self.durable_log.apply_snapshot(ready.snapshot)
            self.durable_applied = ready.snapshot.index
            self.durable_conf = ready.snapshot.conf_state
        self.durable_log.append(ready.entries)
        self.owed = ready.hard_state or self.owed
        if ready.must_sync and self.owed is not None:
            self.durable_hard_state, self.owed = self.owed, None
        for message in ready.messages_after_append:
            self._check_promise(message)
        self.world.send(ready.messages_after_append)
        self.core.appended(ready.mark)

    def _check_promise(self, message: Message) -> None:
        """Everything that a sent message promises must be on the disk."""
        assert self.durable_hard_state.term >= message.term or message.type in (
            MessageType.PRE_VOTE,
            MessageType.PRE_VOTE_RESPONSE,
        )
        if message.type == MessageType.APPEND_RESPONSE and not message.reject:
            assert message.index <= self.durable_log.last_index()
        granted = message.type == MessageType.VOTE_RESPONSE and not message.reject
        if granted and message.term == self.durable_hard_state.term:
            assert self.durable_hard_state.vote == message.to

    def apply(self) -> None:
        """Apply one entry or one snapshot."""
        item = self.to_apply.popleft()
        if isinstance(item, Snapshot):
            self.applied, self.conf = item.index, item.conf_state
        elif item.index <= self.applied:
            return  # a snapshot arrived before the entry could be applied
        else:
            assert item.index == self.applied + 1, f"{item.index} after {self.applied}"
            self.applied = item.index
            if item.type == EntryType.CONF_CHANGE:
                try:
                    change = decode_conf_change(item.data)
                    self.conf = self.core.apply_conf_change(change)
                except ConfChangeRejected:
                    assert self.conf == status_of(self.core).conf_state
        self.core.applied(self.applied)

    def checkpoint(self, keep: int) -> None:
        """Sync the state machine, and compact the log down to `keep` entries."""
        if self.durable_applied >= self.applied or self.writes:
            return
        self.durable_applied, self.durable_conf = self.applied, self.conf
        self.storage.create_snapshot(self.applied, self.conf)
        cut = self.applied - keep
        if cut >= self.storage.first_index():
            self.storage.compact(cut)
            if cut >= self.durable_log.first_index():
                self.durable_log.compact(cut)

    def settle(self) -> None:
        while self.core.has_ready() or self.writes or self.to_apply:
            if self.core.has_ready():
                self.take()
            while self.writes:
                self.write()
            while self.to_apply:
                self.apply()


class World:
    """Members 1 to 3 are the first voters. Members 4 and 5 start without data and may be added."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.judge = Judge()
        self.network: list[Message] = []
        self.cut: dict[int, bool] = {}
        self.loss = self.random.choice([0.0, 0.05, 0.3])
        self.message_bytes = self.random.choice([1, 60, 1 << 20])
        self.inflight = self.random.choice([1, 3, 256])
        self.crashes = self.random.choice([0, 3, 50])
        self.faults = self.random.choice([0.3, 1.0])
        self.ticks = self.random.choice([4, 12])
        self.members = {number: Member(number, self, FIRST) for number in (1, 2, 3)}
        for number in (4, 5):
            self.members[number] = Member(number, self, Snapshot())
        self.proposed = 0

    # --- network

    def send(self, messages: list[Message]) -> None:
        for message in messages:
            lost = self.random.random() < self.loss or self.cut.get(
                message.to, False
            ) != self.cut.get(message.sender, False)
            if not lost:
                self.network.append(message)
                if self.loss and self.random.random() < 0.05:
                    self.network.append(message)
            elif message.type == MessageType.SNAPSHOT:
                self.members[message.sender].core.report_snapshot(message.to, False)
            elif self.random.random() < 0.2:
                self.members[message.sender].core.report_unreachable(message.to)

    def deliver(self, position: int) -> None:
        message = self.network.pop(position)
        if message.type == MessageType.SNAPSHOT:
            self.members[message.sender].core.report_snapshot(message.to, True)
        try:
            self.members[message.to].core.step(message)
        except ProposalDropped:
            assert message.type == MessageType.PROPOSE

    # --- one step

    def step(self) -> None:
        """Take one random step: usually progress, sometimes a fault."""
        random = self.random
        kind = random.choices(
            ["tick", "deliver", "take", "write", "apply", "request", "fault"],
            [self.ticks, 20, 20, 15, 15, 4, self.faults],
        )[0]
        able = self.able(kind)
        if not able:
            return
        member = random.choice(able)
        if kind == "tick":
            member.core.tick()
        elif kind == "deliver":
            # Usually preserve message order, or the run would be nothing but elections.
            late = random.random() < 0.2
            self.deliver(random.randrange(len(self.network)) if late else 0)
        elif kind == "take":
            member.take()
        elif kind == "write":
            member.write()
        elif kind == "apply":
            member.apply()
        elif kind == "request":
            self.send_request(member)
        else:
            self.fault(member)
        member.core.check_invariants()

    def able(self, kind: str) -> list[Member]:
        """The members that have work of this kind."""
        members = list(self.members.values())
        if kind == "deliver":
            return members if self.network else []
        if kind == "take":
            return [member for member in members if member.core.has_ready()]
        if kind == "write":
            return [member for member in members if member.writes]
        if kind == "apply":
            return [member for member in members if member.to_apply]
        return members

    def send_request(self, member: Member) -> None:
        """Send a random client or admin request."""
        kind = self.random.choices(
            ["propose", "read", "change", "transfer", "forget", "gone", "checkpoint"],
            [10, 6, 3, 1, 1, 3, 3],
        )[0]
        try:
            if kind == "propose":
                count = self.random.randint(1, 4)
                self.proposed += count
                member.core.propose([b"%d-%d" % (self.proposed, each) for each in range(count)])
            elif kind == "read":
                token = len(self.judge.reads) + 1
                self.judge.request_read(token)
                member.core.read_index(token)
            elif kind == "change":
                self.propose_change(member)
        except ProposalDropped:
            return
        if kind == "transfer":
            member.core.transfer_leader(self.random.randint(1, len(self.members)))
        elif kind == "forget":
            member.core.raft.forget_leader()
        elif kind == "gone":
            # The report is usually false. A true one speeds up the election.
            member.core.leader_gone(status_of(member.core).leader)
        elif kind == "checkpoint":
            member.checkpoint(self.random.choice([0, 5]))

    def propose_change(self, member: Member) -> None:
        change = ConfChange(self.random.choice(list(ConfChangeType)), self.random.randint(1, 5))
        member.core.propose_conf_change(encode_conf_change(change))

    def fault(self, member: Member) -> None:
        kind = self.random.choice(["crash", "cut", "depose", "heal"])
        if kind == "crash" and self.crashes:
            self.crashes -= 1
            member.crash()
        elif kind == "cut":
            self.cut = {number: self.random.random() < 0.4 for number in self.members}
        elif kind == "depose":
            leader = self.leader()
            if leader is not None:
                self.cut = {leader.number: True, self.random.randint(1, 5): True}
        elif kind == "heal":
            self.cut = {}

    # --- the end of the run

    def heal(self) -> None:
        """Stop all faults: every message arrives, every write completes, and time runs evenly."""
        self.cut, self.loss = {}, 0.0

    def round(self) -> None:
        """Tick each member once, and finish all resulting work."""
        for member in self.members.values():
            member.core.tick()
        self.settle()

    def settle(self) -> None:
        for _ in range(10_000):
            for member in self.members.values():
                member.settle()
            if not self.network:
                return
            self.deliver(0)
        raise AssertionError("the network never falls silent")

    def leader(self) -> Member | None:
        leaders = [m for m in self.members.values() if status_of(m.core).role == Role.LEADER]
        return max(leaders, key=lambda m: status_of(m.core).term, default=None)

    def check_logs(self) -> None:
        members = list(self.members.values())
        for position, one in enumerate(members):
            for other in members[position + 1 :]:
                check_log_matching(one.storage, other.storage)


ROUNDS_MAX = 60
"""Election timeouts are below 10 ticks, so this allows several elections, and a snapshot for
each member that needs one.
"""


def converge(world: World) -> None:
    """Wait for a leader, and until all members of the configuration apply its proposals."""
    world.heal()
    for _ in range(ROUNDS_MAX):
        world.round()
        leader = world.leader()
        if leader is None:
            continue
        status = status_of(leader.core)
        members = (*status.conf_state.voters, *status.conf_state.learners)
        applied = [world.members[member].applied for member in members]
        if min(applied) == status.last_index and not status.lead_transferee:
            break
    leader = world.leader()
    assert leader is not None, "no leader after the faults are over"
    leader.core.propose([b"at last"])
    for _ in range(ROUNDS_MAX):
        world.round()
    status = status_of(leader.core)
    assert world.judge.committed[status.commit].index == status.last_index
    assert b"at last" in [entry.data for entry in world.judge.committed.values()]
    for member in (*status.conf_state.voters, *status.conf_state.learners):
        assert world.members[member].applied == status.commit, f"{member} is lagging"
    world.check_logs()
