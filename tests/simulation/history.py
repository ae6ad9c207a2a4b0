"""The record of a run: the log as members applied it, and the clients' requests and responses.

Entries are checked as they arrive. Whenever a member applies an entry, including after a restart,
the bytes and the effects must match those on the first member that applied it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn

from esker.node.apply.applier import UNFINISHED
from esker.node.apply.requests import decode
from esker.node.member.parts import Parts
from esker.raft.core.kinds import EntryType, Role
from esker.raft.core.types import ConfState, SoftState
from esker.raft.driver.state_machine import CommittedEntry
from tests.simulation.journal import Journal
from tests.simulation.promises import Promises
from tests.simulation.sim_cluster import SimMember


class Violation(Exception):
    """An invariant was violated. The message names it and gives the evidence."""


@dataclass(slots=True)
class Applied:
    """A committed entry, as seen by the first member that applied it."""

    index: int
    term: int
    type: int
    data: bytes
    committed_in: int
    """The term of the first member that applied the entry: the commit term, or a later one."""
    at: float
    number: int
    """The event's sequence number, for ordering it relative to operations."""
    result: Any = None
    effects: int = 0
    usage: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    revision: int = 0
    compacted: int = 0
    executed: bool = False
    members: list[str] = field(default_factory=list)
    """The members that have applied the entry so far."""


@dataclass(slots=True)
class Operation:
    """A client request.

    Times are sequence numbers. `ended` is None if there was no response, in which case the outcome
    is unknown. `applied` is the member's applied index when it responded. `user` and `token` are
    the client's credentials.
    """

    number: int
    client: str
    member: str
    name: str
    request: Any
    begun: int
    begun_at: float
    ended: int | None = None
    ended_at: float = 0.0
    result: Any = None
    applied: int = 0
    user: str = ""
    token: str = ""


class History:
    """The history of one run. Implements `sim_cluster.Observer`, except for process exits."""

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.entries: dict[int, Applied] = {}
        self.last_index = 0
        self._ids: dict[int, int] = {}
        self.kinds: Counter[str] = Counter()
        """The number of entries."""
        self.leaders: dict[int, tuple[int, str]] = {}
        self.operations: list[Operation] = []
        self.tokens: dict[str, str] = {}
        """The token that each user's clients share, once one of them has logged in."""
        self.now: Callable[[], float] = lambda: 0.0
        self.stop: Callable[[], None] = lambda: None
        self.violation: Violation | None = None
        self.promises = Promises(self.violated)

    def violated(self, what: str) -> NoReturn:
        """Fail the run, even if the member catches the error."""
        if self.violation is None:
            self.violation = Violation(what)
        self.stop()
        raise Violation(what)

    @property
    def compacted(self) -> int:
        """The highest compacted revision that any member has applied, or -1."""
        last = self.entries.get(self.last_index)
        return last.compacted if last is not None and last.executed else -1

    # -- events from members

    def opened(self, member: SimMember, parts: Parts) -> None:
        """Observe a new process."""
        self.promises.opened(member, parts)
        replica = parts.replica
        apply, normal, change = (
            replica.apply,
            replica.apply_entry,
            replica.apply_conf_change,
        )
        backend: Any = parts.replica.backend
        effects = 0

        def role_changed(soft: SoftState, term: int) -> None:
            self._role_changed(member, soft, term)
            Role_changed(soft, term)

        Role_changed = replica.role_changed

        def apply_batch(entries: Sequence[CommittedEntry]) -> int:
            for entry in entries:
                self._committed(member, entry, EntryType.NORMAL)
            return apply(entries)

        def apply_normal(entry: CommittedEntry, request: Any, needs_result: bool) -> Any:
            # Request the result of every entry, so that results can be compared across members.
            nonlocal effects
            backend.effects = effects
            result = normal(entry, request, True)
            # A compaction may write to the same backend between two slices of an entry.
            effects = backend.effects if result is UNFINISHED else 0
            if result is not UNFINISHED:
                self._executed(member, entry.index, result, backend.effects)
            return result

        def apply_conf_change(
            entry: CommittedEntry, configure: Callable[[bool], ConfState]
        ) -> None:
            self._committed(member, entry, EntryType.CONF_CHANGE)
            backend.effects = 0
            change(entry, configure)
            self._executed(member, entry.index, None, backend.effects)
            try:
                check_membership(member, parts)
            except Violation as error:
                self.violated(str(error))

        replica.role_changed = role_changed  # type: ignore[method-assign]
        replica.apply = apply_batch  # type: ignore[method-assign]
        replica.apply_entry = apply_normal
        replica.apply_conf_change = apply_conf_change  # type: ignore[method-assign]

    def _committed(self, member: SimMember, entry: CommittedEntry, kind: int) -> None:
        index = entry.index
        first = self.entries.get(index)
        if first is None:
            number = self.journal.note("commit", member.name, index, entry.term, entry.data)
            first = self.entries[index] = Applied(
                index,
                entry.term,
                kind,
                entry.data,
                member.parts.consensus.term,
                self.now(),
                number,
            )
            self.last_index = max(self.last_index, index)
            self._check_id(entry, kind)
        elif (first.term, first.type, first.data) != (entry.term, kind, entry.data):
            self.violated(
                f"log matching: entry {index} of {member.name} is of term {entry.term}:"
                f" {entry.data!r}; {first.members} have term {first.term}: {first.data!r}"
            )
        first.members.append(member.name)

    def _check_id(self, entry: CommittedEntry, kind: int) -> None:
        """Request IDs are never reused, or a client could receive another client's response."""
        if kind != EntryType.NORMAL or not entry.data:
            self.kinds["NORMAL" if kind == EntryType.NORMAL else "CONF_CHANGE"] += 1
            return
        number, request = decode(entry.data)
        self.kinds[type(request).__name__.removesuffix("Request")] += 1
        first = self._ids.setdefault(number, entry.index)
        if first != entry.index:
            self.violated(
                f"request ids: entry {entry.index}, {request}, has the id {number:x},"
                f" as entry {first} has"
            )

    def _executed(self, member: SimMember, index: int, result: Any, effects: int) -> None:
        store = member.parts.replica.store
        first = self.entries[index]
        seen = (effects, store.current_rev, store.compact_rev)
        self.journal.note("apply", member.name, index, type(result).__name__, *seen)
        quotas = member.parts.replica.applier.prefix_quotas.all()
        usage = {each.prefix: (each.used_bytes, each.used_keys) for each in quotas}
        if first.executed and usage != first.usage:
            self.violated(
                f"quotas: after entry {index}, {member.name} has the usage {usage};"
                f" {first.members[0]} had {first.usage}"
            )
        if not first.executed:
            first.executed, first.usage = True, usage
            first.result, (first.effects, first.revision, first.compacted) = result, seen
        elif seen != (first.effects, first.revision, first.compacted) or not same(
            result, first.result
        ):
            self.violated(
                f"state machines: {member.name} applies entry {index} to {seen}, {result!r};"
                f" {first.members[0]} had {first.effects, first.revision, first.compacted},"
                f" {first.result!r}"
            )

    def _role_changed(self, member: SimMember, soft: SoftState, term: int) -> None:
        self.journal.note("role", member.name, soft.role.name, term, soft.leader)
        if soft.role is not Role.LEADER:
            return
        number = member.parts.consensus.member_id
        leader = self.leaders.setdefault(term, (number, member.name))
        if leader[0] != number:
            self.violated(f"election safety: {member.name} leads term {term}, as {leader[1]} does")
        self._check_complete(member, term)

    def _check_complete(self, member: SimMember, term: int) -> None:
        """A leader has every entry that was committed in an earlier term.

        This does not hold for every committed entry *of* an earlier term. A member that was paused
        during its own election may begin to lead only after its successor has committed older
        entries that this member never had.
        """
        log = member.parts.driver._node.raft.log
        for index in range(max(self.last_index - 20, log.first_index()), self.last_index + 1):
            entry = self.entries.get(index)
            if entry is None or entry.committed_in >= term:
                continue
            if index > log.last_index() or log.term(index) != entry.term:
                self.violated(
                    f"leader completeness: {member.name} leads term {term} without entry"
                    f" {index} of term {entry.term}, which {entry.members} have applied"
                )

    # -- events from clients

    def begin(self, client: str, member: str, name: str, request: Any) -> Operation:
        begun = self.journal.note("request", client, member, name, request)
        number = len(self.operations)
        operation = Operation(number, client, member, name, request, begun, self.now())
        self.operations.append(operation)
        return operation

    def end(self, operation: Operation, result: Any) -> None:
        """Record a response, or an error that guarantees the request had no effect."""
        outcome = repr(result) if not isinstance(result, Exception) else _error(result)
        operation.ended = self.journal.note("response", operation.client, operation.number, outcome)
        operation.ended_at = self.now()
        operation.result = result


def check_membership(member: SimMember, parts: Parts) -> None:
    """The member table, the stored configuration and Raft's configuration all agree."""
    members = parts.replica.applier.members
    voters = tuple(sorted(each.ID for each in members.list() if not each.isLearner))
    learners = tuple(sorted(each.ID for each in members.list() if each.isLearner))
    in_force = parts.driver._node.raft.tracker.conf
    for of, conf in (
        ("stored", members.conf_state),
        ("raft's", parts.driver.conf_state),
        ("counting", in_force),
    ):
        if (tuple(sorted(conf.voters)), tuple(sorted(conf.learners))) != (voters, learners):
            raise Violation(
                f"membership: {member.name} lists voters {voters}, learners {learners};"
                f" the {of} configuration is {conf}"
            )


def same(one: Any, other: Any) -> bool:
    if isinstance(one, Exception):
        return _error(one) == _error(other)
    return bool(one == other)


def _error(error: Any) -> str:
    return f"{type(error).__name__}: {error}" if isinstance(error, Exception) else ""
