"""Rebuilds a cluster from one member, or from a snapshot. The running members do the work.

    1. plan   Ask every member. Refuse to lose data that the operator has not named.
    2. seal   Each member stops Raft, and durably agrees to the new origin.
    3. check  Repeat the first step, now that the logs are frozen.
    4. birth  The member to keep becomes the only voter. Self-repair fills the other seats.

Nothing but the seals is stored about it, so it happens once, and after a crash it is run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import NamedTuple

from msgspec.structs import replace

from esker.node.api.messages import Member
from esker.node.apply.members import Past, urls_of
from esker.node.identity.decide import has_data
from esker.node.identity.facts import Description, Flags, Heard, Order, are_different_tokens
from esker.node.identity.survey import PeerPorts, ask

FIRST_VERSION = 4
"""The protocol version in which members began to take orders."""
STEP_SECONDS = 600.0
"""How long a member may take for a step. It verifies its whole database when it restarts."""
REJOIN_SECONDS = 15.0
_POLL_SECONDS = 0.2


class RecoveryError(Exception):
    """The recovery cannot go ahead. The message says what to do."""


class Party(NamedTuple):
    """A member, and what it says. `state` is None if it is silent."""

    seat: Member
    state: Description | None

    @property
    def name(self) -> str:
        return self.seat.name or f"{self.seat.ID:x}"

    @property
    def has_data(self) -> bool:
        return self.state is not None and not self.state.is_damaged and has_data(self.state)


class Plan(NamedTuple):
    """`lost` has the names of the members whose data the operator gives up, whatever it is."""

    keeper: Party
    others: list[Party]
    lost: Collection[str]
    restores: bool

    @property
    def states(self) -> list[Description]:
        return [party.state for party in (self.keeper, *self.others) if party.state]

    @property
    def is_needed(self) -> bool:
        """Whether there is a snapshot to restore, no quorum, or a member that is kept out."""
        own = self.states[0]
        running = {
            each.member for each in self.states if each.members and own.is_same_cluster(each)
        }
        has_quorum = sum(voter.ID in running for voter in own.voters) > len(own.voters) // 2
        is_kept_out = any(each.sealed_for not in (None, own.origin) for each in self.states)
        return self.restores or is_kept_out or not has_quorum

    def loses_writes(self, party: Party) -> bool:
        """Whether `party` has intact data that the keeper's log lacks."""
        return (
            party.has_data and party.state is not None and not self.states[0].contains(party.state)
        )

    def check(self) -> None:
        """Raise RecoveryError if this plan would give up more than it was told to."""
        for party in (self.keeper, *self.others):
            if party.state and party.state.version < FIRST_VERSION:
                raise RecoveryError(f"{party.name} runs an older release. Upgrade or stop it first")
        unnamed = [party for party in self.others if party.name not in self.lost]
        if silent := [party.name for party in unnamed if party.state is None]:
            raise RecoveryError(
                f"no response from {', '.join(silent)}. A silent member may have more recent data,"
                " or still be serving. Start it, with an empty directory if need be. Or make sure"
                f" that it stays down, and add --lost {','.join(sorted({*self.lost, *silent}))}"
            )
        if self.restores:
            return
        keeper = self.keeper.name
        if not self.keeper.has_data or self.states[0].etcd:
            intact = ", ".join(party.name for party in self.others if party.has_data)
            advice = f"Run this beside one of {intact}, or add" if intact else "Add"
            raise RecoveryError(f"{keeper} has no intact data of esker's. {advice} --snapshot")
        if ahead := [party for party in unnamed if self.loses_writes(party)]:
            name = max(
                ahead, key=lambda party: party.state.position.last if party.state else ()
            ).name
            raise RecoveryError(
                f"{name} has writes that {keeper} lacks. Run this beside {name} instead or, to give"
                f" them up, add {name} to --lost"
            )


class Recovery:
    """`flags` are those of the member to keep. `say` reports progress. Raises RecoveryError."""

    def __init__(self, flags: Flags, ports: PeerPorts, say: Callable[[str], None]) -> None:
        self._flags, self._ports, self._say = flags, ports, say
        self._now = asyncio.get_running_loop().time

    async def plan(self, lost: Collection[str], *, restores: bool) -> Plan:
        """Find the members. This changes nothing."""
        flags = self._flags
        (keeper,) = await self._ask([Member(0, flags.name, sorted(flags.urls))])
        if keeper.state is None:
            why = "; ".join(self._ports.failures.get(url, "another member") for url in flags.urls)
            raise RecoveryError(
                f"{flags.name} does not respond at {', '.join(sorted(flags.urls))} ({why}). Start"
                " it, and give this command the same flags or variables"
            )
        own = keeper.state
        listed = [Member(0, name, sorted(urls)) for name, urls in flags.peers.items()]
        peers = await self._ask(self._seats([*_members_in(own), *listed], listed))
        # The flags may list members that were removed long ago, and the files may be out of date.
        related = [
            p.state for p in peers if p.state and (own.is_same_cluster(p.state) or not own.index)
        ]
        members = _members_in(max([own, *related], key=lambda state: state.index))
        if flags.is_listed or not members:
            members = [*members, *listed]
        others = await self._ask(
            self._seats([*members, *(p.seat for p in peers if p.state)], listed)
        )
        if unknown := sorted({*lost} - {party.name for party in others}):
            names = ", ".join(party.name for party in others) or "none"
            raise RecoveryError(f"--lost names {', '.join(unknown)}; the other members are {names}")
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
            if state is None or are_different_tokens(self._flags.token, state.token):
                return None
            return state if not (seat.name and state.name) or seat.name == state.name else None

        return [Party(seat, state_at(seat)) for seat in seats]

    async def carry_out(self, plan: Plan, origin: int) -> Plan:
        """Take the other steps. Return the members' states once the cluster serves."""
        # The keeper stops last, so that it is least likely to be behind.
        others = await self._seal([party for party in plan.others if party.state], origin)
        (keeper,) = await self._seal([plan.keeper], origin)
        silent = [party for party in plan.others if not party.state]
        frozen = plan._replace(keeper=keeper, others=[*others, *silent])
        try:
            frozen.check()
        except RecoveryError as error:
            raise RecoveryError(f"{error}. All members are stopped until then") from None
        seats, past = [party.seat for party in plan.others], Past()
        for state in frozen.states:
            origins = dict.fromkeys([state.origin, *state.past.origins], (0, 0))
            past = past.plus(Past(origins, sorted(self._flags.urls | urls_of(seats))))
        await self._give_birth(
            keeper, Order(frozen.states[0].process, origin, past, seats, plan.restores)
        )
        deadline = self._now() + REJOIN_SECONDS
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            keeper, *rest = await self._ask([keeper.seat, *seats])
            has_all = keeper.state and len(keeper.state.voters) > len(others)
            if has_all or self._now() > deadline:
                return plan._replace(keeper=keeper, others=rest)

    async def _seal(self, parties: list[Party], origin: int) -> list[Party]:
        """A running member restarts for this, so the order is repeated to whoever responds."""

        def has_stopped(party: Party) -> bool:
            return party.state is not None and party.state.sealed_for == origin

        if parties:
            self._say(f"Stopping {', '.join(party.name for party in parties)}")
        deadline = self._now() + STEP_SECONDS
        while pending := [party for party in parties if not has_stopped(party)]:
            if self._now() > deadline:
                raise RecoveryError(
                    f"{pending[0].name} has not stopped. See its log, and try again"
                )
            for seat, state in pending:
                if state:
                    await ask(
                        self._ports, seat.peerURLs, Description(order=Order(state.process, origin))
                    )
            await asyncio.sleep(_POLL_SECONDS)
            parties = await self._ask([party.seat for party in parties])
        return parties

    async def _give_birth(self, keeper: Party, order: Order) -> None:
        self._say(f"Starting the new cluster on {keeper.name}")
        deadline = self._now() + STEP_SECONDS
        while self._now() < deadline:
            for state, _ in await ask(self._ports, keeper.seat.peerURLs, Description(order=order)):
                if state.origin == order.origin and state.has_leader:
                    return
                if state.process != order.process and state.sealed_for is not None:
                    raise RecoveryError(f"{keeper.name} has restarted. See its log, and try again")
            await asyncio.sleep(_POLL_SECONDS)
        raise RecoveryError(f"{keeper.name} has not started. See its log, and try again")


def _members_in(state: Description) -> list[Member]:
    """One that was on its way back to voting counts as a voter."""
    members = state.members or state.seats
    return [replace(m, isLearner=False) if m.ID in state.returning else m for m in members]
