"""Under faults, the member table matches Raft's configuration, and no change loses quorum.

The leader runs the checks in `node.membership.reconfigure` before proposing a change. `node.apply`
executes it on a store that loses whatever was not durable.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.mvcc.backend import META
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.alarm import Alarms
from esker.node.apply.applier import Applier
from esker.node.apply.members import ChangeKind, MemberChange, Members, decode_change, encode_change
from esker.node.apply.requests import decode, encode
from esker.node.apply.schema import CLUSTER, END, MEMBERS, MEMBERS_REMOVED
from esker.node.apply.schema import FIRST as LOWEST
from esker.node.membership.reconfigure import Voter, check_adding, check_promoting, check_quorum
from esker.protocol.errors import ApplyError, LearnerNotReady, MemberExists, PeerUrlExists
from esker.protocol.messages import Member as Row
from esker.protocol.messages import MemberUpdateRequest
from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    decode_conf_change,
    encode_conf_change,
)
from esker.raft.core.errors import ConfChangeRejected, ProposalDropped
from esker.raft.core.kinds import EntryType, Role
from esker.raft.core.types import Entry, Snapshot
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.property.raft_cluster import FIRST, Member, World, converge
from tests.raft_status import status_of

MEMBERS_MAX = 9
TABLES = (MEMBERS, MEMBERS_REMOVED, CLUSTER, META)
RAFT_KIND = {
    ChangeKind.ADD: ConfChangeType.ADD_VOTER,
    ChangeKind.REMOVE: ConfChangeType.REMOVE,
    ChangeKind.PROMOTE: ConfChangeType.ADD_VOTER,
}

Rows = tuple[tuple[str, bytes, bytes], ...]


def rows_of(backend: MemoryBackend) -> Rows:
    return tuple(
        (table, bytes(key), bytes(row))
        for table in TABLES
        for key, row in backend.range(table, LOWEST, END, 0)
    )


def first_rows() -> Rows:
    backend = MemoryBackend()
    first = [Row(number, f"n{number}", [f"http://n{number}:1"]) for number in (1, 2, 3)]
    Members(backend).bootstrap(first)
    return rows_of(backend)


class Replica(Member):
    """A member whose state machine is the table of members."""

    world: MembershipWorld

    def __init__(self, number: int, world: MembershipWorld, start: Snapshot) -> None:
        self.durable_rows: Rows = world.rows.get(start.index, ())
        super().__init__(number, world, start)

    def start(self) -> None:
        super().start()
        self._load(self.durable_rows)

    def _load(self, rows: Rows) -> None:
        self.backend = MemoryBackend()
        for table, key, row in rows:
            self.backend.put(table, key, row)
        self.table = Members(self.backend)
        self.table.restore()

    def write(self) -> None:
        snapshot = self.writes[0].snapshot
        super().write()
        if snapshot is not None:
            self.durable_rows = self.world.rows[snapshot.index]

    def checkpoint(self, keep: int) -> None:
        super().checkpoint(keep)
        if self.durable_applied == self.applied:
            self.durable_rows = rows_of(self.backend)

    def apply(self) -> None:
        item = self.to_apply.popleft()
        if isinstance(item, Snapshot):
            self.applied, self.conf = item.index, item.conf_state
            self._load(self.world.rows[item.index])
        elif item.index > self.applied:
            assert item.index == self.applied + 1, f"{item.index} after {self.applied}"
            self.applied = item.index
            if item.type == EntryType.CONF_CHANGE:
                self._apply_change(item)
            elif item.data and item.data[0] < 32:
                self._apply_request(item.data)
            self._compare()
        self.core.applied(self.applied)

    def _apply_change(self, entry: Entry) -> None:
        change = decode_conf_change(entry.data)
        requested = decode_change(change.context)
        applier: Any = SimpleNamespace(
            members=self.table, alarms=Alarms(MemoryBackend()), _hit=lambda name: None
        )

        def advance(accepted: bool) -> Any:
            return self.core.apply_conf_change(change) if accepted else self.table.conf_state

        try:
            result = Applier.apply_conf_change(applier, requested, advance)
        except ConfChangeRejected as error:
            result = error
        self.conf = self.table.conf_state
        self.world.changed(requested, result)

    def _apply_request(self, data: bytes) -> None:
        _, request = decode(data)
        try:
            if isinstance(request, MemberUpdateRequest):
                self.table.update(request)
            elif isinstance(request, MemberAttributesRequest):
                self.table.publish(request)
        except ApplyError:
            self.world.rejected += 1

    def _compare(self) -> None:
        """Compare the table with Raft's configuration and with other members at the same index."""
        status = status_of(self.core).conf_state
        listed = self.table.list()
        assert status == self.table.conf_state, (status, self.table.conf_state)
        voters = [row.ID for row in listed if not row.isLearner]
        assert sorted(status.voters) == voters, (status, voters)
        assert sorted(status.learners) == [row.ID for row in listed if row.isLearner]
        self.table.check_invariants()
        rows = rows_of(self.backend)
        assert self.world.rows.setdefault(self.applied, rows) == rows, f"differ at {self.applied}"


class MembershipWorld(World):
    """Members 1 to 3 are the first voters. The others may be added, each at most once."""

    def __init__(self, seed: int) -> None:
        self.rows: dict[int, Rows] = {FIRST.index: first_rows()}
        super().__init__(seed)
        self.standing: dict[int, set[int]] = {}
        self.gone: set[int] = set()
        self.accepted: dict[ChangeKind, int] = dict.fromkeys(ChangeKind, 0)
        self.rejected = self.requests = 0
        self.faults = self.random.choice([0.1, 0.5])
        self.members = {number: Replica(number, self, FIRST) for number in (1, 2, 3)}  # type: ignore[assignment]
        for number in range(4, MEMBERS_MAX + 1):
            self.members[number] = Replica(number, self, Snapshot())

    def propose_change(self, member: Member) -> None:
        """Do nothing: `send_request` proposes all changes here."""

    def send_request(self, member: Member) -> None:
        kind = self.random.choice(["world", "change", "change", "publish", "update"])
        if kind == "change":
            member = self.leader() or member
        assert isinstance(member, Replica)
        try:
            if kind == "world":
                super().send_request(member)
            elif kind == "change":
                self._propose_change(member)
            else:
                self._propose_request(member, kind)
        except (ProposalDropped, ApplyError):
            self.rejected += 1

    def _propose_request(self, member: Replica, kind: str) -> None:
        self.requests += 1
        if kind == "publish":
            rows = member.table.list()
            unnamed = [each for each in rows if not each.name]
            row = self.random.choice(unnamed or rows or [Row(1)])
            request: Any = MemberAttributesRequest(row.ID, f"n{row.ID}", ["http://c:1"])
        else:
            url = f"http://n{self.random.randint(1, MEMBERS_MAX)}:{self.random.randint(1, 3)}"
            request = MemberUpdateRequest(self.random.randint(1, MEMBERS_MAX), [url])
        member.core.propose([encode(self.requests, request)])

    def _propose_change(self, member: Replica) -> None:
        """Check a change as the leader does, then propose it. Only one change may be pending."""
        if status_of(member.core).role != Role.LEADER or member.core.conf_change_pending():
            return
        learners = [each.ID for each in member.table.list() if each.isLearner]
        kind = self.random.choice([*ChangeKind, *[ChangeKind.PROMOTE] * bool(learners)])
        number = self.random.choice([*range(1, MEMBERS_MAX + 1), *learners * 9])
        row = Row(number, "", [f"http://n{number}:1"], isLearner=self.random.random() < 0.5)
        reachable = self._reachable(member)
        raft_kind = RAFT_KIND[kind]
        if kind == ChangeKind.ADD and row.isLearner:
            raft_kind = ConfChangeType.ADD_LEARNER
        self.requests += 1
        if raft_kind != ConfChangeType.ADD_LEARNER and not (
            kind == ChangeKind.REMOVE and number in learners
        ):
            self._check(kind, number, member.table, reachable)
            self.standing[self.requests] = reachable
        change = ConfChange(
            raft_kind,
            number,
            context=encode_change(MemberChange(self.requests, kind, row)),
        )
        member.core.propose_conf_change(encode_conf_change(change))

    def _reachable(self, leader: Replica) -> set[int]:
        side = self.cut.get(leader.number, False)
        return {number for number in self.members if self.cut.get(number, False) == side}

    def _check(self, kind: ChangeKind, number: int, table: Members, reachable: set[int]) -> None:
        voters = [row for row in table.list() if not row.isLearner]
        standings = {row.ID: Voter(bool(row.name), row.ID in reachable) for row in voters}
        if kind == ChangeKind.ADD:
            check_adding(list(standings.values()))
        elif kind == ChangeKind.PROMOTE:
            learner = table.get(number)
            if learner is None or not learner.name:
                raise LearnerNotReady
            check_promoting(list(standings.values()), reachable=number in reachable)
        else:
            rest = [each for voter, each in standings.items() if voter != number]
            check_quorum(rest)

    def changed(self, change: MemberChange, result: object) -> None:
        """A member has applied `change`. Check its result, and that a quorum remains."""
        number = change.member.ID
        if isinstance(result, Exception):
            if number in self.gone and change.kind == ChangeKind.ADD:
                # Another member may have taken the address in the meantime.
                assert isinstance(result, MemberExists | PeerUrlExists), "an ID was reused"
            return
        self.accepted[change.kind] += 1
        if change.kind == ChangeKind.REMOVE:
            self.gone.add(number)
        after = result.members  # type: ignore[attr-defined]
        voters = {row.ID for row in after if not row.isLearner}
        left = voters & self.standing.get(change.request_id, voters)
        grows_from_one = change.kind == ChangeKind.ADD and len(voters) == 2
        assert grows_from_one or len(left) > len(voters) // 2, f"{change} leaves {left} of {voters}"


def run(seed: int, steps: int) -> MembershipWorld:
    world = MembershipWorld(seed)
    for step in range(steps):
        world.step()
        if step % 200 == 0:
            world.check_logs()
    return world


STEPS = 2000 if settings().derandomize else 6000
"""`make explore` has time for longer runs."""


@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=examples(10), deadline=None)
def test_table_and_configuration_agree(seed: int) -> None:
    converge(run(seed, STEPS))


def test_changes_of_every_kind_are_made_and_rejected() -> None:
    """Unless changes are both accepted and rejected, the other tests are vacuous."""
    worlds = [run(seed, 4000) for seed in (10, 13, 20)]
    for kind in ChangeKind:
        assert sum(world.accepted[kind] for world in worlds) > 3, kind
    assert sum(world.rejected for world in worlds) > 10
    assert sum(len(world.judge.leaders) for world in worlds) > 3
