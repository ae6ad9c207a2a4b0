"""How a member that is not running Raft hears from its peers, and what it tells them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

from esker.node.membership.decision import Action, Decision, Reason, former_peers
from esker.node.membership.facts import Cluster, Condition, Directory, Flags, Heard, Report, Urls
from esker.node.membership.peers import (
    RUNS_ETCD,
    Description,
    describe,
    read_description,
    read_told,
)
from esker.raft.net.discovery import Discovery

TOLD_SECONDS = 1.5
"""How long a description counts that a peer has sent on its own. Peers repeat it every 0.5 s."""
_TELL_SECONDS = 0.5
_TOLD_MAX = 64
_RESOLVE_SECONDS = 2.0

SameAddresses = Callable[[Sequence[str], Sequence[str]], bool]


async def ask(discovery: Discovery, urls: Iterable[str], tell: bytes = b"") -> list[Report]:
    """Ask all URLs concurrently, and send them the description `tell`."""
    reports = []
    for url, reply in (await discovery.ask(sorted(urls), tell=tell)).items():
        with suppress(ValueError):  # Whatever listens there is not a member.
            reports.append(Report(read_description(reply.description), url))
    return reports


def announcement(
    flags: Flags, directory: Directory, decision: Decision, heard: Heard
) -> Description:
    """What a waiting member says about itself. It lists no members, since it speaks for none."""
    files = directory.state
    answer = Description(0, [], files.origin, files.cluster, member=files.member)
    answer.process, answer.position, answer.etcd = heard.process, files.position, files.etcd
    answer.recoveries, answer.revision = files.recoveries, files.revision
    answer.ancestor, answer.replaced = files.ancestor, files.replaced
    answer.has_diverged, answer.withdrawn = files.has_diverged, files.withdrawn
    is_intact = directory.condition in (Condition.INTACT, Condition.RESTORED)
    answer.is_damaged = not directory.is_empty and (
        not is_intact or decision.action is Action.REPLACE
    )
    if decision.recovery:
        answer.awaits, answer.is_damaged = decision.recovery.request, not directory.can_be_forced
    elif directory.condition is Condition.EMPTY:
        answer.founds = flags.cluster_id
    if decision.action is Action.REPLACE and decision.cluster:
        answer.cluster, answer.origin = (
            decision.cluster.state.cluster,
            decision.cluster.state.origin,
        )
        answer.new_id, answer.replaces = heard.new_id, decision.seat.ID if decision.seat else 0
    return answer


class Survey:
    """The exchange of descriptions during one start.

    - `flags`: with the URLs added that peers use for the same addresses.
    - `_heard`: the last result of `ask`.
    - `_told`: the descriptions that peers have sent, with their time, by (cluster, member).
    - `_processes`: the process that last responded at each URL.
    - `_answer`: what this process says about itself.
    - `_etcd_peers`: the peer URLs in etcd's files, if that is what the directory holds.
    """

    def __init__(
        self,
        flags: Flags,
        discovery: Discovery,
        same_addresses: SameAddresses,
        *,
        process: int,
        new_id: int,
        former: Description | None,
    ) -> None:
        self.flags = flags
        self._discovery = discovery
        self._same_addresses = same_addresses
        self._now = asyncio.get_running_loop().time
        self._began = self._now()
        self._heard = Heard(former=former, process=process, new_id=new_id)
        self._told: dict[tuple[int, int], tuple[Description, float]] = {}
        self._processes: dict[str, int] = {}
        self._etcd_peers: Urls = frozenset()
        self.withdraw()

    @asynccontextmanager
    async def listening(self, urls: Iterable[str]) -> AsyncIterator[None]:
        """Respond to peers at `urls`. Raises OSError if a port is in use."""
        self._began = self._now()
        async with self._discovery.answering(urls, lambda: describe(self._answer), self._hear):
            telling = asyncio.create_task(self._tell_etcd_peers())
            try:
                yield
            finally:
                telling.cancel()

    async def _tell_etcd_peers(self) -> None:
        """Make contact as often as a running member does, however slow a round of `ask` is. A peer
        whose volume is late and whose flags list only itself would otherwise found a cluster.
        """
        async with asyncio.TaskGroup() as tasks:
            while True:
                if self._etcd_peers:
                    tasks.create_task(
                        ask(self._discovery, self._etcd_peers, describe(self._answer))
                    )
                await asyncio.sleep(_TELL_SECONDS)

    def reset_clock(self) -> None:
        """Be as patient as after a start, because the directory has changed."""
        self._began = self._now()
        last = {url: (state, 0.0) for url, (state, _) in self._heard.last.items()}
        self._heard = self._heard._replace(last=last)

    def _hear(self, data: bytes) -> None:
        state = read_told(data)
        self._told[state.cluster, state.member] = state, self._now()
        if len(self._told) > _TOLD_MAX:
            del self._told[next(iter(self._told))]

    async def ask(self, directory: Directory) -> Heard:
        """Ask every member that the flags, the files or the peers have named."""
        urls = [url for each in self._heard.peers(self.flags).values() for url in each]
        urls += [url for member in directory.state.members for url in member.peerURLs]
        reports = await ask(self._discovery, former_peers(self.flags, directory.state).union(urls))
        self._forget_replaced(reports)
        now = self._now()
        last = {report.url: (report.state, now - self._began) for report in reports}
        reports += [Report(state) for state, at in self._told.values() if now < at + TOLD_SECONDS]
        await self._add_aliases(reports)
        is_claimed = any(report.state.etcd for report in reports)
        is_reached = any(not r.url or r.state.process == self._heard.process for r in reports)
        self._heard = self._heard._replace(
            reports=reports,
            seconds=now - self._began,
            is_dialed_by_etcd=any(report.state.etcd == RUNS_ETCD for report in reports),
            is_claimed_by_etcd=is_claimed or self._heard.is_claimed_by_etcd,
            was_reached=is_reached or self._heard.was_reached,
            last={**self._heard.last, **last},
        )
        return self._heard

    def _forget_replaced(self, responses: Sequence[Report]) -> None:
        """Drop what a process has told, once another one responds at its address."""
        current = {report.url: report.state.process for report in responses}
        gone = {old for url, old in self._processes.items() if current.get(url, old) != old}
        self._processes |= current
        self._told = {key: told for key, told in self._told.items() if told[0].process not in gone}

    async def _add_aliases(self, reports: Sequence[Report]) -> None:
        """The operator may have added a member by IP address, and list it by host name."""
        flags = self.flags
        newest = max((report.state for report in reports), key=lambda s: s.index, default=None)
        if newest is None or not newest.members:
            return

        async def with_alias(urls: Urls) -> Urls:
            for member in () if Cluster(newest).member_at(urls) else newest.members:
                if await asyncio.to_thread(self._same_addresses, sorted(urls), member.peerURLs):
                    return urls.union(member.peerURLs)
            return urls

        with suppress(TimeoutError):  # Old flags may have names that no longer resolve.
            async with asyncio.timeout(_RESOLVE_SECONDS):
                self.flags = flags._replace(urls=await with_alias(flags.urls))
                peers = {name: await with_alias(urls) for name, urls in flags.peers.items()}
                self.flags = self.flags._replace(peers=peers)

    def announce(self, directory: Directory, decision: Decision) -> None:
        """From now on, tell peers what the directory holds, and offer a new ID if so decided."""
        self._answer = announcement(self.flags, directory, decision, self._heard)
        files = directory.state
        self._etcd_peers = files.urls - self.flags.urls if files.etcd else frozenset()
        if decision.is_waiting_for_home and decision.cluster:
            self._heard = self._heard._replace(former=decision.cluster.state)

    def withdraw(self) -> None:
        """Claim nothing, because the directory is changing or has not been examined yet."""
        self.announce(Directory(Condition.DAMAGED), Decision(Action.WAIT, Reason.LISTENING))
