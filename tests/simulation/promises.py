"""Checks that terms, votes and acknowledgements survive crashes, and that commits have a quorum.

Clients notice such a violation only if the cluster happens to depend on it. This check notices as
soon as the member restarts or contradicts itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from esker.node.member.parts import Parts
from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.raft import Raft
from tests.faulty_disk import Directory
from tests.simulation.sim_cluster import SimMember

_GIVEN = (MessageType.VOTE, MessageType.VOTE_RESPONSE, MessageType.APPEND_RESPONSE)


class Promises:
    """What each member has told its peers, across restarts. Keys are member IDs.

    - `_logs`: the name of the process that used an ID, and its WAL directory.
    - `_terms`: the last term in which a member sent a message.
    - `_votes`: its vote, by member and term.
    - `_held`: (term, index) of its highest acknowledgement in the last term that has one.
    - `_acknowledged`: the highest acknowledged index, by member and term.
    - `_bases`: a leader's commit index when it was elected, by member and term.
    - `_counted`: the commit index and the voters at the last check, by member and term.
    """

    def __init__(self, violated: Callable[[str], object]) -> None:
        self._violated = violated
        self._terms: dict[int, int] = {}
        self._votes: dict[tuple[int, int], int] = {}
        self._held: dict[int, tuple[int, int]] = {}
        self._acknowledged: dict[tuple[int, int], int] = {}
        self._bases: dict[tuple[int, int], int] = {}
        self._counted: dict[tuple[int, int], tuple[int, frozenset[int]]] = {}
        self._logs: dict[int, tuple[str, Directory]] = {}

    def forgive(self, name: str) -> None:
        """A fault has made a member forget its promises, in a way that it cannot notice."""
        for number in [number for number, (user, _) in self._logs.items() if user == name]:
            del self._logs[number]
            self._terms.pop(number, None)
            self._held.pop(number, None)
            self._votes = {key: vote for key, vote in self._votes.items() if key[0] != number}

    def opened(self, member: SimMember, parts: Parts) -> None:
        """Check that a restarted member's disk contains everything it promised earlier."""
        raft, name = parts.driver._node.raft, member.name
        log = member.disk.directory(f"/{name}/member/wal")
        if self._logs.setdefault(raft.id, (name, log)) != (name, log):
            self._violated(f"promises: {name} uses the ID {raft.id:x} with another log than before")
        if raft.term < self._terms.get(raft.id, 0):
            self._violated(
                f"promises: {name} starts in term {raft.term},"
                f" and has spoken in term {self._terms[raft.id]}"
            )
        vote = self._votes.get((raft.id, raft.term), raft.vote)
        if raft.vote != vote:
            self._violated(
                f"promises: {name} starts in term {raft.term} with its vote for {raft.vote:x},"
                f" and has voted for {vote:x}"
            )
        self._check_held(member, raft)
        self._listen(member, parts)

    def _check_held(self, member: SimMember, raft: Raft) -> None:
        term, held = self._held.get(raft.id, (0, 0))
        last = raft.log.last_index()
        if raft.term == term and last < held:
            self._violated(
                f"promises: {member.name} has a log up to {last},"
                f" and has acknowledged {held} in the same term {term}"
            )

    def _listen(self, member: SimMember, parts: Parts) -> None:
        transport, raft = parts.driver._transport, parts.driver._node.raft
        send = transport.send

        def check_sent(messages: Sequence[Message]) -> None:
            self._check_held(member, raft)
            if raft.role is Role.LEADER:
                self._leads(member.name, raft)
            for message in messages:
                if message.type in _GIVEN and not message.reject:
                    self._given(member.name, parts.consensus.member_id, message)
            send(messages)

        transport.send = check_sent  # type: ignore[method-assign]

    def _given(self, name: str, own: int, message: Message) -> None:
        term = message.term
        self._terms[own] = max(term, self._terms.get(own, 0))
        if message.type == MessageType.APPEND_RESPONSE:
            self._held[own] = max(self._held.get(own, (0, 0)), (term, message.index))
            before = self._acknowledged.get((own, term), 0)
            self._acknowledged[own, term] = max(before, message.index)
            return
        candidate = own if message.type == MessageType.VOTE else message.to
        vote = self._votes.setdefault((own, term), candidate)
        if vote != candidate:
            self._violated(
                f"promises: {name} votes for {candidate:x} in term {term}, as it did for {vote:x}"
            )

    def _leads(self, name: str, raft: Raft) -> None:
        """A leader only commits by counting replicas of entries from its own term, and only counts
        itself once they are on its disk.
        """
        log, committed = raft.log, raft.log.committed
        base = self._bases.setdefault((raft.id, raft.term), committed)
        if committed > base and log.term(committed) != raft.term:
            self._violated(
                f"promises: {name}, elected at {base}, commits {committed} of term"
                f" {log.term(committed)} in term {raft.term}"
            )
        self._check_quorum(name, raft)
        own = raft.tracker.progress.get(raft.id)
        if own is not None and own.match > log.stable_index():
            self._violated(
                f"promises: {name} counts itself up to {own.match},"
                f" its disk has {log.stable_index()}"
            )

    def _check_quorum(self, name: str, raft: Raft) -> None:
        """Newly committed entries are durable on a quorum. Skipped when the voter set changes."""
        committed, voters = raft.log.committed, frozenset(raft.tracker.conf.voters)
        before = self._counted.get((raft.id, raft.term))
        self._counted[raft.id, raft.term] = committed, voters
        if before is None or committed == before[0] or voters != before[1]:
            return
        held = [
            voter
            for voter in sorted(voters)
            if self._acknowledged.get((voter, raft.term), 0) >= committed
            or (voter == raft.id and raft.log.stable_index() >= committed)
        ]
        if len(held) <= len(voters) // 2:
            self._violated(
                f"promises: {name} commits {committed} in term {raft.term}, and of the voters"
                f" {sorted(voters)} only {held} have it"
            )
