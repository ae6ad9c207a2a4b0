"""Rebuilds a cluster from one member, or from a snapshot. The running members do the work.

    1. plan   Ask every member. Refuse to lose data that the operator has not named.
    2. seal   Each member stops Raft, and durably agrees to the new origin.
    3. check  Ask again, now that the logs are frozen. Every seal must still be this recovery's.
    4. birth  The member to keep becomes the only voter, at a higher revision than any so far.
              Self-repair fills the other seats.

Nothing but the seals is stored about it, so it happens once, and after a crash it is run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import NamedTuple

from msgspec.structs import replace

from esker.node.apply.members import Past, urls_of
from esker.node.files.contents import Contents
from esker.node.identity.decide import has_data
from esker.node.identity.description import (
    Description,
    Order,
    Running,
    Waiting,
    is_damaged,
    sealed_for,
)
from esker.node.identity.facts import Flags, Heard, Report, are_different_tokens, as_seats
from esker.node.identity.survey import PeerPorts, ask
from esker.protocol.messages import Member

STEP_SECONDS = 600.0
"""How long a member may take for a step. It verifies its whole database when it restarts."""
SILENT_SECONDS = 30.0
"""How long it may be silent meanwhile."""
SETTLE_SECONDS = 10.0
REJOIN_SECONDS = 15.0
_POLL_SECONDS = 0.2


class RecoveryError(Exception):
    """The recovery cannot go ahead. The message says what to do."""


class Party(NamedTuple):
    """A member, and what it says. `state` is None if it is silent, and `silence` then says why."""

    seat: Member
    state: Description | None
    silence: str = ""

    @property
    def name(self) -> str:
        return self.seat.name or f"{self.seat.ID:x}"

    @property
    def has_data(self) -> bool:
        state = self.state
        return state is not None and not (is_damaged(state) or state.etcd) and has_data(state)

    @property
    def is_empty(self) -> bool:
        state = self.state
        return state is None or not (self.has_data or state.etcd or state.lineage.index)

    @property
    def is_busy(self) -> bool:
        return isinstance(self.state, Waiting) and self.state.is_busy

    @property
    def has_leader(self) -> bool:
        return isinstance(self.state, Running) and self.state.has_leader

    def serves(self, origin: int) -> bool:
        """Whether it responds to clients as a voter of the cluster with this origin."""
        state = self.state
        if not isinstance(state, Running) or state.origin != origin or state.is_starting:
            return False
        return state.has_leader and any(state.member == each.ID for each in state.voters)

    @property
    def can_vote(self) -> bool:
        """Whether it runs Raft where its peers reach it, and not at a new address."""
        state = self.state
        if not isinstance(state, Running) or not state.members:
            return False
        seat = state.member_at(self.seat.peerURLs)
        return state.has_leader or (seat is not None and state.member == seat.ID)


class Plan(NamedTuple):
    """`lost` has the names of the members whose data the operator gives up, whatever it is."""

    keeper: Party
    others: list[Party]
    lost: Collection[str]
    restores: bool

    @property
    def parties(self) -> list[Party]:
        return [self.keeper, *self.others]

    @property
    def states(self) -> list[Description]:
        return [party.state for party in self.parties if party.state]

    @property
    def newest(self) -> Description | None:
        """The cluster's most recent data, or None if no member has any."""
        own = self.states[0]
        intact = (party.state for party in self.parties if party.state and party.has_data)
        related = (state for state in intact if not _is_stranger(own, state))
        return max(related, key=lambda state: state.revision, default=None)

    @property
    def has_auth(self) -> bool:
        return any(state.has_auth for state in self.states)

    @property
    def is_needed(self) -> bool:
        """Whether there is a snapshot to restore, no quorum, or a member that is kept out."""
        own = self.states[0]
        peers = [each for each in self.states if own.is_same_cluster(each)]
        able = (party.state for party in self.parties if party.state and party.can_vote)
        running = {each.member for each in able if own.is_same_cluster(each)}
        has_quorum = max(peers, key=lambda each: each.index).is_quorum(running)
        is_kept_out = any(sealed_for(each) not in (None, own.origin) for each in self.states)
        return self.restores or is_kept_out or not has_quorum

    @property
    def after_interruption(self) -> str:
        advice = "Members that have stopped stay stopped until you run this again"
        cancel = ". To cancel the restore and keep their data, run it without --snapshot"
        return advice + cancel if self.restores else advice

    def loses_writes(self, party: Party) -> bool:
        """Whether `party` has writes that the keeper lacks, and that no restore is meant to undo.

        A damaged member's count too, as far as they can be read.
        """
        own, state = self.states[0], party.state
        if state is None or party.is_empty:
            return False
        return _is_stranger(own, state) if self.restores else not own.contains(state)

    def is_from_this_cluster(self, snapshot: Contents) -> bool:
        """Addresses say little: staging often has those of production. They count only for etcd's
        snapshots, and for a cluster that has lost all its data and may have begun again.
        """
        origins = {each for state in self.states for each in (state.origin, *state.past.origins)}
        if not origins.isdisjoint(snapshot.past.origins):
            return True
        shares_url = not urls_of(party.seat for party in self.parties).isdisjoint(
            snapshot.past.urls
        )
        is_empty = not any(state.keys or state.users or state.has_auth for state in self.states)
        return shares_url and (is_empty or not snapshot.has_origin)

    def check(self) -> None:
        """Raise RecoveryError if this plan would give up more than it was told to."""
        if self.states[0].etcd and not self.restores:
            raise RecoveryError(
                f"{self.keeper.name} still has etcd's files, so there is nothing to recover yet."
                " `eskerctl doctor` says how to finish the switch from etcd, or how to go back"
            )
        for party in self.parties:
            if party.is_busy:
                raise RecoveryError(f"{party.name} is not ready to take part. See its log")
        own = self.states[0]
        has_never_run = own.source and not own.origin and sealed_for(own) is None
        if has_never_run and not self.restores and len(self.states) < len(self.parties):
            # They may have begun without it, and then it could not tell them from a successor.
            raise RecoveryError(
                f"{self.keeper.name} has not run since its restore, so there is nothing to recover"
                " yet. Start the other members. To do without one, restore the rest again, and"
                " leave it out of --initial-cluster"
            )
        unnamed = [party for party in self.others if party.name not in self.lost]
        if silent := [party for party in unnamed if party.state is None]:
            lost = sorted({*self.lost, *(party.name for party in silent)})
            raise RecoveryError(
                f"no response from {', '.join(f'{each.name} ({each.silence})' for each in silent)}."
                " A silent member may have more recent data, or still be serving. If it is down,"
                " start it, with an empty directory if need be. If it has moved, give its new URL"
                " in --initial-cluster. Or make sure that it stays down, and add"
                f" --lost {','.join(lost)}"
            )
        keeper = self.keeper.name
        if not self.restores and not self.keeper.has_data:
            intact = ", ".join(party.name for party in self.others if party.has_data)
            advice = f"Run this beside one of {intact}, or add" if intact else "Add"
            raise RecoveryError(f"{keeper} has no intact data. {advice} --snapshot")
        if ahead := [party for party in unnamed if self.loses_writes(party)]:
            best = max(ahead, key=lambda party: party.state.position.last if party.state else ())
            assert best.state is not None
            if not best.has_data:
                keep = "It is damaged or has etcd's files, so see its log"
            elif self.restores or best.state.contains(own):
                keep = "Run this beside it"
            else:
                keep = f"Only one history can be kept. Run this beside it with {keeper} in --lost"
            raise RecoveryError(
                f"{best.name} has writes that {keeper} lacks. {keep} or, to give them up, add"
                f" {', '.join(party.name for party in ahead)} to --lost"
            )


class Recovery:
    """`flags` are those of the member to keep. `say` reports progress. Raises RecoveryError.

    Once `has_ordered_birth`, that member finishes the recovery by itself, and owns the snapshot.
    """

    def __init__(self, flags: Flags, ports: PeerPorts, say: Callable[[str], None]) -> None:
        self._flags, self._ports, self._say = flags, ports, say
        self.has_ordered_birth = False
        self._now = asyncio.get_running_loop().time

    async def plan(self, lost: Collection[str], *, restores: bool) -> Plan:
        """Find the members. This changes nothing. Unless it `is_needed`, they have a leader."""
        deadline = self._now() + SETTLE_SECONDS
        while True:
            plan = await self._find_members(lost, restores=restores)
            if plan.is_needed or any(party.has_leader for party in plan.parties):
                return plan
            if self._now() > deadline:
                raise RecoveryError(
                    "enough members are running for a quorum, but they elect no leader. Their logs"
                    " say why they cannot connect. To do without some of them, stop those, and name"
                    " them in --lost"
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def _find_members(self, lost: Collection[str], *, restores: bool) -> Plan:
        flags = self._flags
        if flags.name in lost:
            raise RecoveryError(f"{flags.name} is in --lost, so run this beside another member")
        (keeper,) = await self._settled(as_seats({flags.name: flags.urls}))
        if keeper.state is None:
            raise RecoveryError(
                f"the member {flags.name!r} does not respond ({keeper.silence}). If it is down,"
                " start it. Otherwise this command lacks some of its settings: --name, --data-dir,"
                " --initial-advertise-peer-urls, and its secret or its flags for peer TLS"
            )
        own = keeper.state
        listed = [*as_seats(flags.peers), *(each for each in own.around if not each.ID)]
        # A member that has moved is asked at each address, also at one that was another's.
        known = [*_members_in(own), *own.around, *listed]
        places: dict[tuple[str, ...], Member] = {}
        for seat in (seat for each in known for seat in self._seats([each], listed)):
            places.setdefault((seat.name, *seat.peerURLs), seat)
        # The flags may list members that were removed long ago, and the files may be out of date.
        peers = [
            party
            for party in await self._ask(list(places.values()))
            if party.state and (party.state.lists(flags.urls) or not _is_stranger(own, party.state))
        ]
        states = [party.state for party in peers if party.state]
        same = (state for state in states if own.is_same_cluster(state) or not own.index)
        members = _members_in(max([own, *same], key=lambda state: state.index))
        if flags.is_listed or not members:
            members += listed
        for cluster in Heard(list(map(Report, states))).clusters():  # Such as a successor.
            members += _members_in(cluster.state) if cluster.state.origin != own.origin else []
        sealed = [state for state in states if _is_sealed_with(own, state)]
        if sealed and len(own.members) == 1:  # It has crashed after taking a snapshot's files.
            members += _members_in(max(sealed, key=lambda state: state.index))
        members, homeless = _relocated(members, keeper, peers, listed, lost)
        if unnamed := homeless.difference(lost):
            raise RecoveryError(
                f"another member has the address of {', '.join(sorted(unnamed))}. Give its new one"
                " in --initial-cluster. Or make sure that it stays down, and add --lost"
                f" {','.join(sorted({*lost, *unnamed}))}"
            )
        # An empty process with a member's name, but not its address, is a retired machine.
        names = {member.name for member in members if member.name}
        extra = [p.seat for p in peers if p.seat.name not in names or not p.is_empty]
        others = await self._settled(self._seats([*members, *extra], listed))
        others = [
            party._replace(state=None) if party.is_busy and party.seat.name in lost else party
            for party in others
        ]
        if unknown := sorted({*lost} - homeless - {party.name for party in others}):
            rest = ", ".join(party.name for party in others) or "none"
            raise RecoveryError(f"--lost names {', '.join(unknown)}; the other members are {rest}")
        return Plan(keeper, others, lost, restores)

    def _seats(self, members: list[Member], listed: list[Member]) -> list[Member]:
        """The first of `members` at each address but the keeper's, named as well as possible."""
        seats: list[Member] = []
        for member in members:
            is_taken = self._flags.urls.union(urls_of(seats)).intersection(member.peerURLs)
            if not is_taken and member.name != self._flags.name:
                names = (each.name for each in listed if {*each.peerURLs} & {*member.peerURLs})
                seats.append(replace(member, name=member.name or next(names, "")))
        return sorted(seats, key=lambda seat: (seat.name, seat.ID))

    async def _ask(self, seats: list[Member]) -> list[Party]:
        """Whoever else has taken over a member's address must not be stopped in its place."""
        heard = Heard(await ask(self._ports, urls_of(seats)))

        def state_at(seat: Member) -> Description | None:
            state = heard.at(seat.peerURLs)
            if state is None:
                return None
            has_other_token = are_different_tokens(self._flags.token, state.token)
            if has_other_token and not (
                state.lists(self._flags.urls) or seat.name == self._flags.name
            ):
                return None
            return state if not (seat.name and state.name) or seat.name == state.name else None

        def silence_at(url: str) -> str:
            if other := heard.at([url]):
                return f"{url}: that is {other.name!r}, with the token {other.token!r}"
            return f"{url}: {self._ports.failures.get(url, 'no reply')}"

        return [
            Party(seat, state_at(seat), "; ".join(map(silence_at, seat.peerURLs))) for seat in seats
        ]

    async def _settled(self, seats: list[Member], staged: int = 0) -> list[Party]:
        """Give members a moment to examine their files, and to notice a `staged` snapshot."""
        deadline = self._now() + SETTLE_SECONDS
        while True:
            parties = await self._ask(seats)
            states = [party.state for party in parties if party.state]
            lacks_snapshot = staged and any(staged not in state.staged for state in states)
            is_ready = not lacks_snapshot and not any(party.is_busy for party in parties)
            if is_ready or self._now() > deadline:
                return parties
            await asyncio.sleep(_POLL_SECONDS)

    async def carry_out(self, plan: Plan, origin: int) -> Plan:
        """Take the other steps. Return the members' states once the keeper serves clients."""
        if plan.restores:
            (keeper,) = await self._settled([plan.keeper.seat], origin)
            if keeper.state is None or origin not in keeper.state.staged:
                raise RecoveryError(
                    f"{plan.keeper.name} does not find the restored snapshot, so nothing has"
                    " changed. Give this command the same --data-dir and --wal-dir, and run only"
                    " one at a time"
                )
        try:
            frozen = await self._freeze(plan, origin)
        except RecoveryError as error:
            raise RecoveryError(f"{error}. {plan.after_interruption}") from None
        seats, past = [party.seat for party in plan.others], Past()
        for state in frozen.states:
            origins = dict.fromkeys([state.origin, *state.past.origins], (0, 0))
            past = past.plus(Past(origins, sorted(self._flags.urls | urls_of(seats))))
        order = Order(
            frozen.states[0].process,
            origin,
            past,
            seats,
            plan.restores,
            revision=max(state.revision for state in frozen.states),
            quota=frozen.newest.quota if frozen.newest else 0,
        )
        await self._give_birth(frozen.keeper, order)
        deadline = self._now() + REJOIN_SECONDS
        while True:
            keeper, *rest = parties = await self._ask([plan.keeper.seat, *seats])
            has_all = sum(party.serves(origin) for party in parties) >= len(frozen.states)
            is_late = self._now() > deadline
            if keeper.serves(origin) and (has_all or is_late):
                return plan._replace(keeper=keeper, others=rest)
            if is_late:
                raise RecoveryError(
                    f"{keeper.name} has started the new cluster, but has stopped serving since."
                    " See its log"
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def _freeze(self, plan: Plan, origin: int) -> Plan:
        """Seal the keeper last, so that it is least likely to be behind."""

        def has_stopped(state: Description) -> bool:
            return sealed_for(state) == origin

        present = [party for party in plan.others if party.state]
        for group in filter(None, (present, [plan.keeper])):
            self._say(f"Stopping {', '.join(party.name for party in group)}")
            await self._order(group, lambda state: Order(state.process, origin), has_stopped)
        keeper, *others = parties = await self._ask([p.seat for p in (plan.keeper, *present)])
        if gone := [p.name for p in parties if not (p.state and has_stopped(p.state))]:
            raise RecoveryError(f"{gone[0]} has failed, or takes part in another recovery")
        silent = [party for party in plan.others if not party.state]
        frozen = plan._replace(keeper=keeper, others=[*others, *silent])
        frozen.check()
        return frozen

    async def _give_birth(self, keeper: Party, order: Order) -> None:
        def has_begun(state: Description) -> bool:
            is_as_ordered = (state.process, sealed_for(state)) == (order.process, order.origin)
            if sealed_for(state) is not None and not is_as_ordered:
                raise RecoveryError(f"{keeper.name} has stopped again. See its log, and try again")
            if is_as_ordered and order.restores and order.origin not in state.staged:
                raise RecoveryError(f"{keeper.name} has lost the restored snapshot. Run this again")
            return Party(keeper.seat, state).serves(order.origin)

        self.has_ordered_birth = True
        self._say(f"Starting the new cluster on {keeper.name}")
        await self._order([keeper], lambda _: order, has_begun)

    async def _order(
        self,
        parties: list[Party],
        order_for: Callable[[Description], Order],
        is_done: Callable[[Description], bool],
    ) -> None:
        """A running member restarts to obey, so the order is repeated to whoever responds."""
        began = heard = self._now()
        while pending := [party for party in parties if not (party.state and is_done(party.state))]:
            late = min(pending, key=lambda party: party.state is not None)
            heard = self._now() if late.state else heard
            if self._now() > min(began + STEP_SECONDS, heard + SILENT_SECONDS):
                raise RecoveryError(f"{late.name} has not taken this step. See its log")
            for party in pending:
                if party.state:
                    await ask(self._ports, party.seat.peerURLs, order_for(party.state))
            await asyncio.sleep(_POLL_SECONDS)
            parties = await self._ask([party.seat for party in pending])


def _is_stranger(own: Description, other: Description) -> bool:
    """To a keeper without an origin, only a cluster that does not list it is one."""
    names = [member.name for member in other.members]
    is_related = own.is_kin(other) if own.origin else own.name in names or not names
    return bool(other.origin) and not is_related


def _relocated(
    members: list[Member],
    keeper: Party,
    peers: list[Party],
    listed: list[Member],
    lost: Collection[str],
) -> tuple[list[Member], set[str]]:
    """Give members that have moved their new URLs: those at which they respond, or else those in
    the flags. The flags count only if some member has moved, because they may be out of date.

    Also return the names of the members that are left out, because another has taken their address.
    """

    def found_at(member: Member) -> list[str] | None:
        """Elsewhere, a name proves nothing: a retired machine may have it too."""
        named = [each for each in (keeper, *peers) if member.name == each.seat.name]
        if not member.name or urls_of(each.seat for each in named).intersection(member.peerURLs):
            return member.peerURLs
        for each in named:
            has_id = each.state is not None and each.state.member == member.ID
            if has_id or each is keeper or member.name in lost:
                return each.seat.peerURLs
        return None

    if all(found_at(each) in (None, each.peerURLs) for each in members):
        return members, set()
    places = {each.name: urls for each in members if each.name and (urls := found_at(each))}
    for member in members:
        for each in (*listed, member):
            taken = {url for urls in places.values() for url in urls}
            if member.name == each.name != "" and taken.isdisjoint(each.peerURLs):
                places.setdefault(member.name, each.peerURLs)
    placed = [
        replace(each, peerURLs=urls)
        for each in members
        if (urls := found_at(each) or places.get(each.name))
    ]
    return placed, {each.name for each in members} - {each.name for each in placed}


def _is_sealed_with(own: Description, other: Description) -> bool:
    """Whether both wait for the same recovery."""
    seals = {each.sealed_for if isinstance(each, Waiting) else None for each in (own, other)}
    return len(seals) == 1 and all(seals)


def _members_in(state: Description) -> list[Member]:
    """One that was on its way back to voting counts as a voter. A lone member may have taken
    another name since it last ran.
    """
    if [each.ID for each in state.members] == [state.member]:
        return [replace(state.members[0], name=state.name)]
    return [replace(m, isLearner=False) if m.ID in state.returning else m for m in state.members]
