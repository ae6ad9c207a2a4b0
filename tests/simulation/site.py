"""Machines, and an operator's tools, for scripted scenarios about who a member is."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import wraps
from inspect import signature
from unittest.mock import patch

from esker.node.apply.requests import CLUSTER
from esker.node.files.bootstrap import STAGING
from esker.node.identity import start
from esker.node.identity.advice import Advice, advise
from esker.node.identity.decide import Decision, Row, decide
from esker.node.identity.directory import staged_paths
from esker.node.identity.facts import Flags
from esker.node.identity.recover import Recovery
from esker.node.identity.start import Refused, Restart
from esker.protocol.messages import PutRequest
from tests.simulation.scenario import called, is_sealed, simulate
from tests.simulation.sim_backend import StateFile
from tests.simulation.sim_cluster import SimCluster, SimMember, Volume
from tests.simulation.sim_discovery import SimDiscovery
from tests.simulation.sim_files import restore
from tests.simulation.sim_network import peer_url
from tests.simulation.waiting import until

SETTINGS = ["--heartbeat-interval=200", "--election-timeout=1000", "--scrub-interval=0"]
FORCE = "--force-new-cluster"
THREE = "m1 m2 m3"


async def recover(keeper: SimMember, lost: str = "", snapshot: StateFile | None = None) -> bool:
    """Do what `esker recover --yes` does. Return whether there was anything to recover."""
    cluster, config = keeper.cluster, keeper.config()
    recovery = Recovery(Flags.of(config), SimDiscovery(keeper), lambda line: None)
    plan = await recovery.plan(lost.split(), restores=snapshot is not None)
    if not plan.is_needed:
        return False
    plan.check()
    origin = cluster.random.randrange(1, 1 << 63)
    if snapshot:
        keeper.disk.erase(f"{config.data_dir}/{STAGING}")
        cut_at, keeper.disk.cut_at = keeper.disk.cut_at, None
        before = keeper.disk.operations
        await restore(keeper, snapshot, [keeper.name], staged_paths(config, str(origin))[0])
        keeper.disk.cut_at = cut_at and cut_at + keeper.disk.operations - before
    await recovery.carry_out(plan, origin)
    return True


class Site:
    """Members are named in one string, such as "m1 m2". `rows` has each one's last decision, and
    `advice` what it has last told its operator.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.rows: dict[str, Row] = {}
        self.advice: dict[str, str] = {}

    def __getitem__(self, name: str) -> SimMember:
        return self.cluster.members[name]

    def each(self, names: str) -> list[SimMember]:
        return [self[name] for name in names.split()]

    async def supervise(self) -> None:
        """A member that restarts itself does so at once. One that exits stays down."""
        while True:
            await asyncio.sleep(0.1)
            for member in self.cluster.members.values():
                if member.down and isinstance(member.failure, Restart):
                    member.start()
                elif member.down:
                    assert isinstance(member.failure, Refused | None), repr(member.failure)

    # -- machines

    def install(self, names: str, listed: str = "", *flags: str) -> None:
        """Give these machines an empty directory, and flags that list `listed` or else `names`."""
        for name in names.split():
            assert name not in self.cluster.members or self[name].down
            settings = self.cluster.flags(name, (listed or names).split(), "new", SETTINGS)
            self.cluster.members[name] = SimMember(self.cluster, name, [*settings, *flags])

    def start(self, names: str, *flags: str) -> None:
        for member in self.each(names):
            self.rows.pop(member.name, None)
            member.settings = [each for each in member.settings if each != FORCE] + list(flags)
            member.start()

    async def kill(self, names: str) -> None:
        await asyncio.sleep(1.5)  # The databases catch up.
        for member in self.each(names):
            member.crash(power=False)
        await until(lambda: all(member.down for member in self.each(names)))
        for member in self.each(names):
            member.failure = None

    async def wipe(self, names: str) -> None:
        await self.kill(names)
        for member in self.each(names):
            member.volume = Volume.empty()

    def rot(self, name: str) -> None:
        self[name].disk.replace(f"/{name}/member/backend/database", b"rotten")

    def copy(self, source: str, target: str) -> None:
        self[target].volume = self[source].copy_volume()
        root = self[target].disk.root
        root.names[target] = root.names.pop(source)
        root.sync()

    def list_peers(self, names: str, listed: str) -> None:
        peers = ",".join(f"{name}={peer_url(name)}" for name in listed.split())
        for member in self.each(names):
            member.settings.append(f"--initial-cluster={peers}")

    def move(self, hosts: dict[str, str]) -> str:
        """Move stopped members to these hosts, in this order, and list them there. Return those."""
        peers = ",".join(f"{name}={peer_url(host)}" for name, host in hosts.items())
        for name, host in hosts.items():
            if host != name:
                self.install(host)
                self.copy(name, host)
            self[host].settings += [f"--name={name}", f"--initial-cluster={peers}"]
        return " ".join(hosts.values())

    def unseal(self, names: str) -> None:
        for member in self.each(names):
            member.disk.remove(f"/{member.name}/member/DIVERGED")
            member.touched += 1

    def cut(self, side: str, other: str) -> None:
        links = [(one, two) for one in side.split() for two in other.split()]
        self.cluster.network.cut.update(links, (link[::-1] for link in links))

    # -- clusters

    async def found(self, names: str = THREE, *flags: str) -> None:
        """Start a new cluster whose key `k` is `old`."""
        self.install(names, "", *flags)
        self.start(names)
        await self.put(names, "old")
        await self.whole(names, "old")

    async def call(self, names: str, method: Callable[..., Awaitable[object]]) -> None:
        def leader() -> SimMember | None:
            serving = (member for member in self.each(names) if member.listening)
            return next((m for m in serving if m.parts.consensus.is_leader), None)

        for _ in range(40):
            member = leader()
            if member and not isinstance(await called(member, method), Exception):
                return
            await asyncio.sleep(0.5)
        raise AssertionError(f"{names} accept no request: {self.rows}")

    async def put(self, names: str, value: str) -> None:
        await self.call(names, lambda parts: parts.consensus.ask(PutRequest(b"k", value.encode())))

    async def add(self, names: str, new: str, *, learner: bool = True) -> None:
        urls = [peer_url(new)]
        await self.call(names, lambda p: p.member_changes.add(urls, CLUSTER, is_learner=learner))

    async def remove(self, names: str, number: int) -> None:
        await self.call(names, lambda parts: parts.member_changes.remove(number, CLUSTER))

    async def retire(self, names: str, old: str) -> None:
        await asyncio.sleep(6)  # The cluster counts as healthy.
        await self.remove(names, self[old].number)
        await asyncio.sleep(5)
        await self.wipe(old)

    async def grow(self, names: str, new: str) -> None:
        """Add members one by one, as kubeadm does."""
        for name in new.split():
            await self.add(names, name)
            self.install(name, f"{names} {name}", "--initial-cluster-state=existing")
            self.start(name)
            await until(lambda name=name: self[name].listening)
            number = self[name].number
            await self.call(names, lambda p, n=number: p.member_changes.promote(n, CLUSTER))
            names += f" {name}"

    async def snapshot(self, name: str = "m1") -> StateFile:
        await asyncio.sleep(1.5)
        return self[name].database_file.state()

    async def restore(self, snapshot: StateFile, names: str, listed: str = "") -> None:
        """Restore by hand into new directories, and start the members."""
        self.install(names, listed)
        for member in self.each(names):
            await restore(member, snapshot)
        self.start(names)

    # -- checks

    async def whole(self, names: str, value: str) -> None:
        """Wait until exactly these members vote in one cluster, and all have this value."""
        members = self.each(names)

        def is_whole() -> bool:
            return all(
                member.listening
                and sorted(member.members.conf_state.voters) == sorted(m.number for m in members)
                and member.members.origin == members[0].members.origin
                and value_in(member) == value
                for member in members
            )

        await self._until(is_whole, members)

    async def stay(self, names: str, row: Row) -> None:
        """Wait until these members wait or exit by this row, and check that they keep to it."""
        members = self.each(names)

        def holds() -> bool:
            return all(self.rows.get(m.name) is row and not m.serving for m in members)

        await self._until(holds, members)
        await asyncio.sleep(8)
        assert holds(), self.rows
        assert row is Row.CHANGING or all(self.advice[member.name] for member in members)

    async def stay_sealed(self, names: str) -> None:
        members = self.each(names)
        await self._until(lambda: all(map(is_sealed, members)), members)
        await asyncio.sleep(8)
        assert all(is_sealed(member) and not member.serving for member in members)

    async def _until(self, holds: Callable[[], bool], members: Iterable[SimMember]) -> None:
        def explain() -> str:
            found = {m.name: (self.rows.get(m.name), m.serving and value_in(m)) for m in members}
            return f"the members are as expected: {found}"

        await until(holds, 0.1, seconds=60, explain=explain)


def value_in(member: SimMember) -> str:
    kvs = member.parts.replica.store.view().range(b"k").kvs
    return kvs[0].value.decode() if kvs else ""


def scenario(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn a coroutine function whose first parameter is a `Site` into a test."""

    @wraps(test)
    def run(**arguments: object) -> None:
        async def main(cluster: SimCluster) -> None:
            site = Site(cluster)

            def host() -> str:
                return next(name for name, m in cluster.members.items() if m.life.is_current)

            def deciding(*facts: object) -> Decision:
                decision = decide(*facts)
                site.rows[host()] = decision.row
                return decision

            def advising(*facts: object) -> Advice:
                advice = advise(*facts)
                site.advice[host()] = advice.text
                return advice

            with patch.multiple(start, decide=deciding, advise=advising):
                async with asyncio.TaskGroup() as tasks:
                    supervisor = tasks.create_task(site.supervise())
                    await test(site, **arguments)
                    supervisor.cancel()

        simulate(main, arguments.get("seed", 1))

    parameters = list(signature(test).parameters.values())[1:]
    run.__signature__ = signature(test).replace(parameters=parameters)
    del run.__wrapped__
    return run
