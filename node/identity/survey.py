"""How a member hears from the processes that are not connected to it, and what it tells them.

That is how a wiped member learns that it has a cluster, a leader finds a member that needs a
repair, and two clusters meet. `Survey` does it until Raft runs, and `Lookout` from then on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from itertools import count
from math import inf
from typing import Protocol

from msgspec.structs import replace

from esker.node.identity.decide import Action, Decision, Row, concerns, decide, is_founder
from esker.node.identity.description import (
    Description,
    Order,
    Running,
    State,
    Urls,
    Waiting,
    encode,
    read_description,
    read_message,
)
from esker.node.identity.facts import Condition, Files, Flags, Heard, Report, as_seats
from esker.node.runtime.feature import Feature
from esker.raft.core.versions import PROTOCOL_VERSION
from esker.raft.net.handshake import HelloReply

PROBE_SECONDS = 0.5
TOLD_SECONDS = 1.5
"""How long a description counts that a peer has sent on its own."""
_TOLD_MAX = 64
_ROUNDS_PER_FORMER_PEER = 10
"""A cluster with several voters rarely asks its former peers, and those that only the flags list.
They are probably gone.
"""


class PeerPorts(Protocol):
    """The exchange of descriptions; see `raft.net.discovery.Discovery`."""

    @property
    def failures(self) -> Mapping[str, str]: ...

    async def ask(self, urls: Sequence[str], *, tell: bytes = b"") -> dict[str, HelloReply]: ...

    def answering(
        self, urls: Iterable[str], description: Callable[[], bytes], told: Callable[[bytes], None]
    ) -> AbstractAsyncContextManager[None]: ...


async def ask(
    ports: PeerPorts, urls: Iterable[str], tell: Description | Order | None = None
) -> list[Report]:
    """Ask all URLs concurrently, and send them the description `tell`."""
    reports = []
    for url, reply in (await ports.ask(sorted(urls), tell=encode(tell) if tell else b"")).items():
        with suppress(ValueError):  # Whatever listens there is not a member.
            reports.append(Report(read_description(reply.description), url))
    return reports


def announcement(flags: Flags, files: Files, heard: Heard, decision: Decision) -> Waiting:
    """What a waiting member says about itself."""
    own, condition = files.state, files.condition
    answer = Waiting(**own.state_fields(), name=flags.name, version=PROTOCOL_VERSION)
    answer.token = own.token or flags.token
    answer.is_damaged = condition in (Condition.CHANGING, Condition.DAMAGED, Condition.REMOVED)
    answer.is_busy = condition is Condition.CHANGING
    answer.is_listening = decision.row is Row.LISTENING and not flags.force
    clusters = (each.state for each in heard.clusters() if concerns(flags, own, each))
    answer.around = [*(m for state in clusters for m in state.members), *as_seats(flags.peers)]
    if files.seal:
        answer.sealed_for = files.seal.origin
    elif condition in (Condition.EMPTY, Condition.RESTORED, Condition.ETCD):
        answer.is_founder = is_founder(flags, own)
        answer.founds = 0 if own.cluster or flags.had_files else flags.cluster_id
    if decision.action is Action.OFFER and decision.cluster:
        home = decision.cluster.state
        answer.cluster, answer.origin = home.cluster, home.origin
        answer.is_damaged = condition is not Condition.EMPTY
        answer.new_id, answer.replaces = heard.new_id, decision.seat.ID if decision.seat else 0
    return answer


class Survey:
    """The exchange of descriptions during one start.

    - `heard`: the last result of `ask`.
    - `order`: the last one that `esker recover` has sent to this process.
    - `has_news`: set when a peer sends a new description, or this process has one to tell.
    - `_told`: the descriptions that peers have sent, with their time, by process.
    - `_answer`: what this process says about itself.
    """

    def __init__(self, ports: PeerPorts, *, process: int, met: Urls) -> None:
        self.heard = Heard(met=met)
        self.order: Order | None = None
        self.has_news = asyncio.Event()
        self._ports, self._process = ports, process
        self._now = asyncio.get_running_loop().time
        self._began = self._now()
        self._told: dict[int, tuple[Description, float]] = {}
        self._answer = Waiting(is_damaged=True, is_busy=True, process=process)

    def answering(self, urls: Iterable[str]) -> AbstractAsyncContextManager[None]:
        """Respond to peers at `urls`. Raises OSError if a port is in use."""
        self._began = self._now()
        return self._ports.answering(urls, lambda: encode(self._answer), self._hear)

    def _hear(self, data: bytes) -> None:
        message = read_message(data)
        if isinstance(message, Order):
            self.order = message if message.process == self._process else self.order
        elif message.process != self._process:
            sender = message.process or message.member
            if sender not in self._told or self._told[sender][0] != message:
                self.has_news.set()
            self._told[sender] = message, self._now()
        if len(self._told) > _TOLD_MAX:
            del self._told[next(iter(self._told))]

    async def ask(self, flags: Flags, own: State) -> Flags:
        """Ask every member that the flags, the files or the peers name, and update `heard`.

        The flags may have another name for this member's address, or none. So return them with the
        URLs at which this process has found itself.
        """
        self.has_news.clear()
        listed = frozenset().union(*flags.peers.values())
        learned = (state.urls for state, _ in self._told.values() if isinstance(state, Running))
        others = listed.union(self.heard.met, own.former_urls, *learned)
        others = others.union(*(each.state.urls for each in self.heard.clusters()))
        # Only the members in its own files are told that this one has files.
        known, unknown = await asyncio.gather(
            ask(self._ports, own.urls, self._answer), ask(self._ports, others - own.urls)
        )
        reports = [each for each in (*known, *unknown) if each.state.process != self._process]
        echoes = {each.url for each in (*known, *unknown) if each.state.process == self._process}
        self._forget(reports)
        reports += [Report(state) for state, _ in self._told.values()]
        self.heard = heard = self.heard._replace(
            reports=reports,
            seconds=self._now() - self._began,
            has_met_etcd=self.heard.has_met_etcd or any(each.state.etcd for each in reports),
            was_reached=self.heard.was_reached or bool(echoes or self._told),
        )
        # DNS may still lead from a peer's name to an address that this member has taken over.
        lists = (own, *heard.running)
        seats = (m for state in lists for m in state.members if m.name in ("", flags.name))
        aliases = {url for seat in seats for url in seat.peerURLs if url in echoes - listed}
        return flags._replace(urls=flags.urls | aliases)

    def _forget(self, responses: Sequence[Report]) -> None:
        """Drop what was told long ago, or by a process that another has replaced."""
        urls = {report.url for report in responses}
        gone = {report.state.process for report in self.heard.reports if report.url in urls}
        gone -= {report.state.process for report in responses}
        self._told = {
            process: (state, at)
            for process, (state, at) in self._told.items()
            if self._now() < at + TOLD_SECONDS and process not in gone
        }

    def announce(self, flags: Flags, files: Files, decision: Decision, staged: list[int]) -> None:
        """From now on, tell peers what the directory holds, and offer a new ID if so decided."""
        answer = announcement(flags, files, self.heard, decision)
        answer.process, answer.staged = self._process, staged
        if answer != self._answer:
            self.has_news.set()
        self._answer = answer
        if decision.row in (Row.CHANGING, Row.FORCED):
            self._began = self._now()  # Be as patient with the new files as after a start.
        if decision.cluster and decision.cluster.state.member_at(flags.urls):
            self.heard = self.heard._replace(met=decision.cluster.state.urls)


class Lookout(Feature):
    """Probes twice a second, and calls `alert` with each order or decision that ends this run.

    - `own()`: the member's present description.
    - `disconnected()`: the peers without a connection, by ID.
    - `repair(old, new)`: gives a member a new ID if this one leads, and returns whether it has.
    - `is_repair`: a repair has added this member.
    - `_with_auth`: the newest description of this cluster in which authentication was enabled.
    """

    def __init__(
        self,
        flags: Callable[[], Flags],
        ports: PeerPorts,
        heard: Heard,
        *,
        own: Callable[[], Running],
        disconnected: Callable[[], Mapping[int, Sequence[str]]],
        repair: Callable[[int, int], Awaitable[bool]],
        alert: Callable[[Decision | Order], None],
    ) -> None:
        self._own = own
        self._flags = flags
        self._ports, self._disconnected = ports, disconnected
        self._repair, self._alert = repair, alert
        self._with_auth = State()
        self.is_repair = any(own().member in state.repaired for state in heard.states)
        self._note_auth(own(), heard)

    def files(self) -> Files:
        return Files(Condition.INTACT, self._own())

    def lacks_users(self) -> bool:
        """Whether a peer has applied an entry that enables authentication, and this member not."""
        own = self._own()
        newest = self._with_auth
        return not own.has_auth and own.is_same_cluster(newest) and own.index < newest.index

    def told(self, data: bytes) -> None:
        """Take in what a process without a stream has sent. Raises ValueError."""
        message = read_message(data)
        if not isinstance(message, Order):
            self._judge([Report(message)])
        elif message.process == self._own().process:
            self._alert(message)

    async def run(self) -> None:
        """Probe until canceled. A peer that does not respond delays no other."""
        async with asyncio.TaskGroup() as tasks:
            for turn in count():
                own, targets = self._own(), dict(self._disconnected())
                member = own.get(own.member)
                if member and (
                    not own.has_leader or self._flags().urls.isdisjoint(member.peerURLs)
                ):
                    targets[own.member] = member.peerURLs  # A clone finds its original there.
                if len(own.voters) == 1 or turn % _ROUNDS_PER_FORMER_PEER == 0:
                    listed = frozenset().union(*self._flags().peers.values())
                    targets[0] = sorted(own.former_urls | (listed - own.urls))
                for number, urls in targets.items():
                    if urls:
                        tasks.create_task(self._probe(number, urls))
                await asyncio.sleep(PROBE_SECONDS)

    async def _probe(self, number: int, urls: Sequence[str]) -> None:
        reports = await ask(self._ports, urls, spoken(self._own()))
        self._judge(reports)
        for offer, _ in reports:
            if not isinstance(offer, Waiting) or not offer.is_offer_to(self._own()):
                continue
            if offer.replaces == number != 0 and await self._repair(number, offer.new_id):
                await ask(self._ports, urls, self._own())

    def _judge(self, reports: Sequence[Report]) -> None:
        if not reports:
            return
        own = self._own()
        heard = Heard([each for each in reports if each.state.process != own.process], inf)
        self._note_auth(own, heard)
        decision = decide(self._flags(), Files(Condition.INTACT, own), heard)
        if decision.row is not Row.INTACT:
            self._alert(decision)

    def _note_auth(self, own: State, heard: Heard) -> None:
        states = (state for state in heard.running if state.has_auth and own.is_same_cluster(state))
        self._with_auth = max([self._with_auth, *states], key=lambda state: state.index)


def spoken(own: Running) -> Running:
    """What a running member tells its peers."""
    return own if own.index else replace(own, members=[])
