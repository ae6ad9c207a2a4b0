"""One run of the recipes: three replicas use all of them, while members and the network fail.

The run then heals, lets the replicas finish, and gives the cluster's history and their notes to
`checks.py`. The clients are the real ones. Only their loop, clock and randomness are simulated.
"""

from __future__ import annotations

import asyncio
import bisect
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from itertools import count
from random import Random
from traceback import format_exception_only
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import esker
from esker.client import Error, messages, op, rpcs
from esker.client.keys import watch
from esker.client.recipes.queues import layout, outcomes, worker
from esker.client.runtime import seams
from esker.mvcc.revision import first_row_key
from tests.chaos.history import Event
from tests.chaos.model import Row
from tests.simulation.history import Violation
from tests.simulation.journal import Journal
from tests.simulation.recipes.checks import CONSTANT, violations
from tests.simulation.recipes.evidence import NAMESPACE, RECORD_SECONDS, START, Evidence
from tests.simulation.recipes.proxy import Proxy
from tests.simulation.recipes.replica import STEPS, TTL, Replica
from tests.simulation.scenario import SilentObserver, founded
from tests.simulation.sim_cluster import SimCluster
from tests.simulation.sim_loop import SimLoop

MEMBERS = ("m1", "m2", "m3")
_FAULT_SECONDS = 8.0
_CALM_SECONDS = 2.0
_ENDING_SECONDS = 90.0


@contextmanager
def simulated_clients(proxy: Proxy) -> Iterator[None]:
    """Connect clients through `proxy`, and hide all that differs between processes and machines,
    such as the paths in a traceback.
    """
    loop = proxy.cluster.loop
    clock = SimpleNamespace(
        monotonic=loop.time,
        time=lambda: START + loop.time(),
        time_ns=lambda: int((START + loop.time()) * 1e9),
    )
    with ExitStack() as stack:
        for owner, name, value in (
            (loop, "create_connection", proxy.create_connection),
            (seams, "clock", clock),
            (seams, "random", proxy.cluster.random),
            (layout, "_last", SimpleNamespace()),
            (seams, "process_name", lambda: "host:1"),
            (outcomes, "traceback", SimpleNamespace(format_exception=format_exception_only)),
            (worker, "stopping_on_signals", nullcontext),
        ):
            stack.enter_context(patch.object(owner, name, value))
        yield


class RecipeRun:
    """It has what `simulator.run` needs of a `Simulation`.

    - `_events`: the committed history by revision, recorded before it is compacted.
    - `_applied`: pairs of a time and the highest revision that a member had applied by then.
    """

    def __init__(self, seed: int, tell: Callable[[str], None] | None) -> None:
        self.loop = SimLoop()
        self.journal = Journal(self.loop.time, tell)
        self.stage = "start"
        self._random = random = Random(seed)
        self._cluster = SimCluster(self.loop, random, self.journal, SilentObserver())
        delay, reset = random.choice((0.01, 0.05, 0.2)), random.choice((0, 0.005, 0.02))
        self._proxy = Proxy(self._cluster, delay, reset)
        self._steps = random.sample(STEPS, random.choice((1, 2, len(STEPS))))
        self._is_old_etcd = random.random() < 0.5
        """Whether mirrors must not trust progress, and compare their keys instead."""
        # Flags that keep flipping would never compare as equal.
        self._steps.append("blink" if self._is_old_etcd else "flip")
        self._events: dict[int, list[Event]] = defaultdict(list)
        self._applied = [(0.0, 1)]
        self._notes: list[list[Any]] = []
        self._replicas: dict[Replica, asyncio.Task[None]] = {}
        self._numbers = count()
        self._lines = [f"{delay=}, {reset=}, old etcd: {self._is_old_etcd}, {self._steps}"]

    def lines(self) -> list[str]:
        return self._lines

    def counts(self) -> Counter[str]:
        return self._proxy.counts

    def run(self) -> None:
        """Raises Violation."""
        loop, exact_from = self.loop, [99 if self._is_old_etcd else 0]
        with (
            closing(loop),
            simulated_clients(self._proxy),
            patch.object(watch, "_EXACT_PROGRESS_VERSION", exact_from),
        ):
            try:
                loop.run_until_complete(self._main())
            finally:
                for member in self._cluster.members.values():
                    member.discard()
        if loop.errors:
            raise Violation(f"an unhandled error: {loop.errors[0]!r}")
        self.stage = "checks"
        evidence = Evidence(self._events, self._notes, self._applied_before, self._proxy.counts)
        for recipe, text in violations(evidence):
            raise Violation(f"{recipe}: {text}")

    async def _main(self) -> None:
        await founded(self._cluster, len(MEMBERS))
        recording = asyncio.create_task(self._keep_recording())
        try:
            async with esker.connect(_endpoints("operator"), namespace=NAMESPACE) as operator:
                patient = operator.with_options(retry_timeout=None)
                await patient.txn(then=[op.put("flags/constant", CONSTANT)], idempotent=True)
                for home in MEMBERS:
                    self._start_replica(home)
                self.stage = "faults"
                with suppress(TimeoutError):
                    async with asyncio.timeout(_FAULT_SECONDS), asyncio.TaskGroup() as tasks:
                        tasks.create_task(self._operate(operator))
                        tasks.create_task(self._break_things())
            self.stage = "healing"
            await self._finish()
            self._record()
        finally:
            for task in (recording, *self._replicas.values()):
                task.cancel()
            await asyncio.gather(recording, *self._replicas.values(), return_exceptions=True)
            await asyncio.sleep(_CALM_SECONDS)

    def _start_replica(self, home: str) -> None:
        name = f"r{next(self._numbers)}"
        endpoints = _endpoints(name)
        self._random.shuffle(endpoints)
        replica = Replica(name, f"{name}.{home}:2379", endpoints, self._random, self._note)
        self._replicas[replica] = asyncio.create_task(replica.run(self._steps))

    def _note(self, *words: Any) -> None:
        self._notes.append(list(words))
        self.journal.note("note", "replica", *words)

    async def _finish(self) -> None:
        self._proxy.delay = self._proxy.reset = 0
        self._cluster.network.heal()
        await asyncio.sleep(_CALM_SECONDS)
        living = [each for each in self._replicas if each.name not in self._proxy.cut_off]
        for replica in living:
            replica.is_over.set()
        tasks = [self._replicas[each] for each in living]
        if (await asyncio.wait(tasks, timeout=_ENDING_SECONDS))[1]:
            stuck = [f"{each.name} waits for {each.awaited}" for each in living if each.awaited]
            raise Violation(f"liveness: {stuck}")
        for task in tasks:
            task.result()
        await asyncio.sleep(_CALM_SECONDS)

    # -- faults

    async def _operate(self, kv: esker.client.Client) -> None:
        """Compact, and revoke leases. A holder whose lease expires has stopped by itself, but one
        whose lease is revoked keeps writing, so that only the fence stops it.
        """
        while True:
            await asyncio.sleep(self._random.uniform(0, 1))
            area = self._random.choice([*["jobs/live:", "permits/"] * 4, "leader/", ".esker/"])
            with suppress(Error):
                await kv.compact(self._applied[-1][1])
                async for oldest in kv.range(area, prefix=True, order="create_revision", limit=1):
                    await kv.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest(oldest.lease))
                    self._note("event", "leases revoked")

    async def _break_things(self) -> None:
        faults = (self._kill_member, self._pause_member, self._cut_replica_off, self._kill_replica)
        while True:
            await asyncio.sleep(self._random.uniform(0.5, 2))
            fault = self._random.choice(faults)
            self._note("event", fault.__name__.strip("_").replace("_", " "))
            await fault(self._random.uniform(0.3, 1.5) * TTL)

    async def _kill_member(self, seconds: float) -> None:
        member = self._cluster.some()
        assert member is not None
        member.crash(power=False)
        self.loop.call_later(seconds, member.start)
        await asyncio.sleep(seconds)

    async def _pause_member(self, seconds: float) -> None:
        member = self._cluster.some()
        assert member is not None
        member.pause(seconds)

    async def _cut_replica_off(self, seconds: float) -> None:
        name = self._some_replica().name
        self._proxy.cut_off.add(name)
        try:
            await asyncio.sleep(seconds)
        finally:
            self._proxy.cut_off.remove(name)

    async def _kill_replica(self, _seconds: float) -> None:
        """Its cleanup runs, but does not reach the cluster."""
        replica = self._some_replica()
        self._proxy.cut_off.add(replica.name)
        self._replicas[replica].cancel()
        self._start_replica(self._random.choice(MEMBERS))

    def _some_replica(self) -> Replica:
        living = [each for each in self._replicas if each.name not in self._proxy.cut_off]
        return self._random.choice(living)

    # -- the history

    async def _keep_recording(self) -> None:
        while True:
            self._record()
            await asyncio.sleep(RECORD_SECONDS)

    def _record(self) -> None:
        for member in self._cluster.living():
            store, recorded = member.parts.replica.store, self._applied[-1][1]
            if store.current_rev > recorded:
                for stored in store.read_events(first_row_key(recorded + 1), 0)[0]:
                    pair = stored.kv
                    row = Row(pair.value, pair.version, pair.create_revision, pair.mod_revision)
                    event = Event(pair.key, row if pair.version else None, pair.mod_revision)
                    self._events[pair.mod_revision].append(event)
                self._applied.append((self.loop.time(), store.current_rev))

    def _applied_before(self, time: float) -> int:
        return self._applied[max(0, bisect.bisect_left(self._applied, (time, 0)) - 1)][1]


def _endpoints(client: str) -> list[str]:
    return [f"{client}.{member}:2379" for member in MEMBERS]
