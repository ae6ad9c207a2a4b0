"""What the operator of `operating.py` does. Each move starts from a whole cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from random import Random
from unittest.mock import patch

from esker.node.apply.requests import CLUSTER
from esker.node.identity.recover import RecoveryError
from esker.node.membership import repair
from esker.protocol.messages import PutRequest
from tests.simulation.history import Violation
from tests.simulation.journal import Journal
from tests.simulation.keeper import ROOM
from tests.simulation.operating import NAMES, Operator, identity_of
from tests.simulation.scenario import is_sealed
from tests.simulation.sim_cluster import SimMember, Volume
from tests.simulation.sim_files import restore
from tests.simulation.sim_loop import Life, SimLoop
from tests.simulation.sim_network import peer_url
from tests.simulation.site import recover


def _rot(member: SimMember, data: bytes = b"rotten") -> None:
    member.disk.replace(f"/{member.name}/member/backend/database", data)


def _rename_wal(member: SimMember, old: str, new: str) -> None:
    folder = member.disk.directory(f"/{member.name}/member")
    folder.names[new] = folder.names.pop(old)
    folder.sync()


async def _slow_copy(operator: Operator, member: SimMember) -> None:
    """Start a member, and make its catching up take a while."""
    member.slowness = operator.random.choice((1.0, 2000.0))
    await operator.start(member)
    await asyncio.sleep(operator.random.uniform(0.0, 12.0))
    member.slowness = 1.0


async def wipe_one(operator: Operator) -> None:
    """Its flags may list only itself. The others are up, so it can know better."""
    member = operator.random.choice(operator.team)
    await operator.stop(member)
    member.volume = Volume.empty()
    await _slow_copy(operator, member)


async def go_back_before_authentication(operator: Operator) -> None:
    member = operator.random.choice(operator.team)
    await operator.stop(member)
    await operator.write()
    await asyncio.sleep(3.0)  # The others agree without it; see docs/decisions.md.
    if member.name in operator.before_auth:
        member.volume = operator.before_auth.pop(member.name)
    await _slow_copy(operator, member)


async def wipe_while_the_others_are_down(operator: Operator) -> None:
    member, *others = operator.random.sample(operator.team, 3)
    await operator.stop(*operator.team)
    settings = member.settings
    twin = operator.host(member.name, [member.name])
    operator.ignorant.add(twin.name)
    await operator.start(twin)
    await operator.until("it has founded a cluster", lambda: twin.listening)
    for _ in range(operator.random.choice((0, 1, 40))):
        twin.spawn(lambda: twin.parts.consensus.ask(PutRequest(b"stray", b"v")), lambda _: None)
    await asyncio.sleep(1.0)
    written = twin.parts.replica.store.current_rev
    await operator.start(*others)
    await operator.until("the empty cluster has stopped", lambda: is_sealed(twin))
    await asyncio.sleep(2.0)
    if twin.listening or len(twin.database_file.rows().tables.get("key", ())) != written - 1:
        raise Violation(f"rule 2: {twin.name} has not stayed down with its files")
    await operator.stop(twin)
    operator.ignorant.clear()
    operator.team[operator.team.index(member)] = twin
    twin.volume, twin.settings = Volume.empty(), settings
    await operator.start(twin)


async def restore_on_some(operator: Operator) -> None:
    """Restore a snapshot on one or two members, and start the rest empty."""
    state = operator.team[0].database_file.state()
    await operator.stop(*operator.team)
    operator.identity, operator.before_auth = None, {}
    operator.team = [operator.host(name, list(NAMES)) for name in NAMES]
    for member in operator.random.sample(operator.team, operator.random.randint(1, 2)):
        await restore(member, state)
    await operator.start(*operator.team, gap=3.0)
    await operator.settle()
    operator.identity = identity_of(operator.team[0])


async def start_unlisted_members(operator: Operator) -> None:
    """Two new members list a running member, but nobody has added them."""
    names = [operator.random.choice(operator.team).name, "m8", "m9"]
    new = [operator.host(name, names) for name in names[1:]]
    await operator.start(*new)
    await asyncio.sleep(4.0)
    await operator.stop(*new)


async def reuse_an_address(operator: Operator) -> None:
    """A dead member's address goes to another cluster, whose member there then loses its data."""
    dead, random = operator.random.choice(operator.team), operator.random
    await operator.stop(dead)
    names = [dead.name, "b1", "b2"]
    operator.strangers.update(names)
    theirs = member, *others = [operator.host(name, names) for name in names]
    await operator.start(*theirs)
    await operator.until("they serve", lambda: all(each.listening for each in theirs))
    await asyncio.sleep(2.0)
    await operator.stop(*theirs)
    if random.random() < 0.5:
        _rot(member)
    else:
        member.volume = Volume.empty()
    await operator.start(member)
    await asyncio.sleep(3.0)
    await operator.start(*others)
    await operator.until("its own cluster has repaired it", lambda: member.listening)
    await operator.stop(*theirs)
    operator.strangers.discard(dead.name)
    operator.cluster.members[dead.name] = dead
    await operator.start(dead)


async def copy_a_peers_directory(operator: Operator) -> None:
    member, peer = operator.random.sample(operator.team, 2)
    await operator.stop(member)
    member.volume = peer.copy_volume()
    root = member.disk.root
    root.names[member.name] = root.names.pop(peer.name)
    root.sync()
    await operator.start(member)


async def cause_a_passing_fault(operator: Operator) -> None:
    """Two members find no WAL or cannot read their database, until the cause is removed."""
    random, team = operator.random, operator.team
    await operator.stop(*team)
    cures: list[Callable[[], None]] = []
    for member in random.sample(team, 2):
        if random.random() < 0.5:
            _rot(member)
            cures.append(lambda member=member: _rot(member, b""))
        else:
            _rename_wal(member, "wal", "unmounted")
            cures.append(lambda member=member: _rename_wal(member, "unmounted", "wal"))
    await operator.start(*team)
    await asyncio.sleep(random.uniform(0.0, 6.0))
    if random.random() < 0.5:
        await operator.stop(*team)
    for cure in cures:
        cure()
    await operator.start(*team)


async def wipe_all_in_turn(operator: Operator) -> None:
    """Nobody has any data in the end, so they must found a new cluster."""
    last = operator.random.choice(NAMES)
    await operator.stop(*(each for each in operator.team if each.name != last))
    early = [operator.host(name, list(NAMES)) for name in NAMES if name != last]
    await operator.start(*early)
    await asyncio.sleep(6.0)
    await operator.stop(operator.cluster.members[last])
    operator.identity, operator.keys = None, []
    operator.team = [*early, operator.host(last, list(NAMES))]
    await operator.start(*operator.team)
    await operator.secure()


async def repair_on_a_small_disk(operator: Operator) -> None:
    """The copy fits only in the space that the damaged files take."""
    member = operator.random.choice(operator.team)
    await operator.stop(member)
    _rot(member, bytes(1 << 18))
    member.disk.free = 10_000
    await operator.start(member)
    await operator.settle()
    member.disk.free = ROOM


async def wipe_a_new_voter(operator: Operator) -> None:
    """It has acknowledged a write that only one other member has, and few know its name."""
    random = operator.random
    name = random.choice(NAMES)
    await operator.remove(operator.cluster.members[name])
    urls = [peer_url(name)]
    await operator.call_with_retry(
        lambda parts: parts.member_changes.add(urls, CLUSTER, is_learner=False)
    )
    await asyncio.sleep(1.5)
    holder, lagging = random.sample(operator.team, 2)
    new = operator.host(name, list(NAMES), "existing")
    operator.team.append(new)
    await operator.start(new, gap=0.0)
    await operator.until("it has taken its seat", lambda: new.serving, 0.001)
    await operator.stop(lagging)
    await operator.write()
    holder.crash(power=True)  # It may forget that the name was committed.
    await operator.stop(holder, new)
    new.volume = Volume.empty()
    await operator.start(lagging, new)
    await asyncio.sleep(random.choice((0.0, 5.0)))
    await operator.start(holder, gap=0.0)
    await operator.until("it has a seat again", lambda: new.serving, 0.001)
    await operator.stop(holder)
    await asyncio.sleep(5.0)
    await operator.start(holder)


async def lose_the_quorum(operator: Operator) -> None:
    """The recovery meets a power cut, and is run until it has nothing left to do."""
    random = operator.random
    keeper, *others = random.sample(operator.team, 3)
    await operator.stop(*others)
    for member in others:
        if random.random() < 0.5:
            _rot(member)
        else:
            member.volume = Volume.empty()
    await operator.start(*others)
    operator.identity, operator.before_auth = None, {}
    victim = random.choice(operator.team)
    victim.disk.cut_at = victim.disk.operations + random.randrange(40)
    while not operator.is_whole():
        with suppress(RecoveryError):
            await recover(keeper)
        await asyncio.sleep(5.0)
    victim.disk.cut_at = None
    await operator.settle()
    operator.identity = identity_of(keeper)


async def grow_and_shrink(operator: Operator) -> None:
    for member in [await operator.add(name) for name in ("m4", "m5")]:
        await operator.settle()
        await operator.remove(member)


MOVES = (
    *(wipe_one, go_back_before_authentication, wipe_while_the_others_are_down, restore_on_some),
    *(start_unlisted_members, reuse_an_address, copy_a_peers_directory, cause_a_passing_fault),
    *(wipe_all_in_turn, repair_on_a_small_disk, wipe_a_new_voter, grow_and_shrink),
    lose_the_quorum,
)


class OperatorRun:
    """One run. It has what `simulator.run` needs of a `Simulation`."""

    def __init__(self, seed: int, tell: Callable[[str], None] | None) -> None:
        self.loop = SimLoop()
        self.journal = Journal(self.loop.time, tell)
        self.stage = "start"
        self._operator = Operator(Random(seed), self.journal, self.loop)
        self._moves = self._operator.random.choices(MOVES, k=3)

    def lines(self) -> list[str]:
        return [f"move: {move.__name__}" for move in self._moves]

    def counts(self) -> Counter[str]:
        return self._operator.done

    def run(self) -> None:
        """Raises Violation."""
        life = Life("operator")
        main = self.loop.create_task(self._main(), context=life.context())
        try:
            with patch.object(repair, "BACKOFF_SECONDS_MAX", 2):
                self.loop.run_until_complete(main)
        finally:
            for member in self._operator.cluster.members.values():
                member.discard()
            life.alive = False
            life.bury()
            self.loop.close()
        if self.loop.errors:
            raise Violation(f"an unhandled error: {self.loop.errors[0]!r}")

    async def _main(self) -> None:
        tasks = [asyncio.create_task(work) for work in (self._operator.watch(), self._operate())]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in filter(done.__contains__, tasks):
            task.result()

    async def _operate(self) -> None:
        operator = self._operator
        await operator.found()
        for move in self._moves:
            self.stage = move.__name__
            self.journal.note("move", "operator", self.stage)
            operator.done[f"move: {self.stage}"] += 1
            await move(operator)
            await operator.until("the cluster is whole", operator.is_whole)
            await operator.write()
            await operator.settle()
