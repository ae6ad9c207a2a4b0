"""A running member's contact with the processes that are not connected to it.

Twice a second it exchanges descriptions with whatever listens at a disconnected peer's URL. That is
how a wiped member learns that it has a cluster, a leader finds a member that needs a repair, and
two clusters at the same addresses meet. A member without a leader also asks at its own URL, where
it finds another process if it is running on a copy of that one's directory.

Other members may have been forced or restored separately. So a cluster keeps asking its former
peers, and the only member of one also asks the peers in its flags. Once it has met a member of such
a sibling, it asks that one's peers too, which may know none of its own addresses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from math import inf

from esker.node.membership.decision import Decision, Reason, decide, former_peers, sibling_urls
from esker.node.membership.facts import Cluster, Directory, Flags, Heard, Report, Urls
from esker.node.membership.peers import Description, Peers, describe, read_told
from esker.node.membership.repair import Repairs
from esker.node.membership.survey import ask
from esker.node.runtime.feature import Feature
from esker.raft.core.types import NONE
from esker.raft.net.discovery import Discovery
from esker.raft.net.transport import Transport

PROBE_SECONDS = 0.5
FORMER_PEERS_SECONDS = 5.0
"""How often a cluster that has grown again asks its former peers, which are probably gone."""


class Lookout(Feature):
    """Calls `alert(directory, decision)` if what it hears means that something is wrong.

    `directory()` returns the member's present state. `reports` is what it has heard while starting.

    - `is_repair`: a repair has added this member.
    - `_probing`: the members that are being asked.
    - `_siblings`: the URLs of the last sibling that it has heard from.
    - `_with_auth`: the newest description in which authentication was enabled, for each origin.
      Until this member has an origin, it cannot tell which of them is about its own cluster.
    """

    def __init__(
        self,
        flags: Flags,
        directory: Callable[[], Directory],
        peers: Peers,
        repairs: Repairs,
        *,
        reports: Sequence[Report],
        transport: Transport,
        discovery: Discovery,
        alert: Callable[[Directory, Decision], None],
    ) -> None:
        self._flags = flags._replace(force_new_cluster=False)  # That flag has done its work.
        self.directory = directory
        self._peers = peers
        self._repairs = repairs
        self._transport = transport
        self._discovery = discovery
        self._alert = alert
        self._probing: set[int] = set()
        self._siblings: Urls = frozenset()
        self._with_auth: dict[int, Description] = {}
        own = directory().state
        self.is_repair = any(own.member in report.state.repaired for report in reports)
        self._note_auth(own, reports)
        peers.told_observers.append(lambda data: self._judge([Report(read_told(data))]))

    def lacks_users(self) -> bool:
        """Whether a peer has applied an entry that enables authentication, and this member not."""
        own = self.directory().state
        return not own.has_auth and any(
            own.is_same_cluster(state) and own.index < state.index
            for state in self._with_auth.values()
        )

    async def run(self) -> None:
        """Probe until canceled. A peer that does not respond delays no other."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                for member, urls in self._targets().items():
                    if urls and member not in self._probing:
                        tasks.create_task(self._probe(member, urls))
                await asyncio.sleep(PROBE_SECONDS)

    def _targets(self) -> dict[int, list[str]]:
        peers, active_since = self._peers.peers, self._transport.active_since
        targets = {member: urls for member, urls in peers.items() if active_since(member) is None}
        state = self.directory().state
        listed = () if peers else self._flags.peers.values()
        targets[NONE] = list(former_peers(self._flags, state).union(self._siblings, *listed))
        if peers and not state.has_leader and (own := Cluster(state).get(state.member)):
            targets[own.ID] = own.peerURLs
        return targets

    async def _probe(self, member: int, urls: Sequence[str]) -> None:
        self._probing.add(member)
        try:
            reports = await self._exchange(member, urls)
            self._judge(reports)
            own = self.directory().state
            for offer in (report.state for report in reports):
                is_offer = offer.is_offer_to(own) and offer.replaces == member != NONE
                if is_offer and await self._repairs.replace(member, offer.new_id):
                    await self._exchange(member, urls)
            if member == NONE and self._peers.peers:
                await asyncio.sleep(FORMER_PEERS_SECONDS)
        finally:
            self._probing.discard(member)

    async def _exchange(self, member: int, urls: Sequence[str]) -> list[Report]:
        own = self.directory().state
        own.to = member
        return await ask(self._discovery, urls, describe(own))

    def _judge(self, reports: Sequence[Report]) -> None:
        if not reports:
            return
        directory = self.directory()
        self._note_auth(directory.state, reports)
        heard = Heard(reports, inf, process=directory.state.process)
        self._siblings = sibling_urls(directory, heard) or self._siblings
        decision = decide(self._flags, directory, heard)
        if decision.reason is not Reason.INTACT:
            self._alert(directory, decision)

    def _note_auth(self, own: Description, reports: Sequence[Report]) -> None:
        for state in (report.state for report in reports):
            if state.has_auth and own.is_same_cluster(state):
                known = self._with_auth.get(state.origin, state)
                self._with_auth[state.origin] = max(known, state, key=lambda each: each.index)
