"""Runs a whole cluster with clients and faults, all determined by one seed.

    python -m tests.simulation.simulator 17                 one run
    python -m tests.simulation.simulator 17 --trace         the same, printing every event
    python -m tests.simulation.simulator --seeds 0..500     many runs in parallel

A run draws its options, starts the members, and lets the clients and the nemesis work. It then
heals all faults, waits for the members to converge, and checks the history.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import multiprocessing
import os
import signal
import string
import subprocess
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

from esker.mvcc import steps
from esker.node.apply import prefix_quotas
from esker.node.member import build
from esker.node.member.parts import Parts
from esker.node.membership import repair
from esker.node.runtime import scheduler
from esker.node.server.grpc import stream as grpc_stream
from esker.node.services import auth
from esker.raft.driver import checkpoints
from tests.simulation import checkers, quota_client
from tests.simulation.accounts import ROOT
from tests.simulation.administering import USERS, Administrator
from tests.simulation.footprint import Ballast, Footprint
from tests.simulation.history import History, Violation
from tests.simulation.journal import Journal
from tests.simulation.keeper import Keeper
from tests.simulation.moves import OperatorRun
from tests.simulation.nemesis import Nemesis
from tests.simulation.recipes.run import RecipeRun
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.sim_loop import Life, SimLoop
from tests.simulation.swarm import OPERATOR_SEEDS, RECIPE_SEEDS, Options, draw
from tests.simulation.waiting import until
from tests.simulation.watchdog import Watchdog
from tests.simulation.watching import Listener, Watcher
from tests.simulation.workload import KvClient, LeaseClient, Locker

SECONDS = 8.0
"""The default duration of the faults, in simulated seconds."""
_HEALING_SECONDS = 40.0
_CALM_SECONDS = 4.0
"""How long after the last write watchers may take to receive its events."""
_BACKOFF_SECONDS = 2
"""The longest wait between two repairs of one member."""
_LAST_EVENTS = 60
_PROGRESS_SEEDS = 20
"""The number of seeds between progress lines when the output is not a terminal."""
_REJECTIONS = ("NoSpace", "PrefixQuotaExceeded", "KeyNotFound", "Compacted", "FutureRevision")
"""Errors that count as valid responses."""
_TABLES = (
    *("key", "lease", "alarm", "members", "members_removed", "cluster"),
    *("auth", "auth_users", "auth_roles", "prefix_quotas"),
)
"""All tables except the one that stores the applied index."""
_OUTBOX_BYTES = 200
"""The limit on unsent events per gRPC stream. It is tiny, to force watches to pause."""
_REAL_SECONDS = 30
"""The CPU time limit per seed in a batch. A longer run is treated as an infinite loop."""


class NoEnd(KeyboardInterrupt):
    """A run used too much CPU time. As a KeyboardInterrupt, it passes through error handlers."""


@dataclass
class Report:
    """The result of one seed; `problem` is empty if all invariants held."""

    seed: int
    problem: str = ""
    detail: str = ""
    digest: str = ""
    simulated: float = 0.0
    took: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)


class Simulation:
    """One run. It observes its cluster as a `sim_cluster.Observer`."""

    def __init__(self, seed: int, seconds: float, tell: Callable[[str], None] | None) -> None:
        random = Random(seed)
        self.options: Options = draw(seed, random)
        self.seconds = seconds * self.options.duration
        self.random = random
        self.loop = SimLoop()
        self.life = Life("clients")
        self.everybody: list[SimMember] = []
        self.journal = Journal(self.loop.time, tell)
        self.history = History(self.journal)
        self.history.now = self.loop.time
        self.history.stop = self.loop.stop
        options = self.options
        cluster = SimCluster(
            self.loop, random, self.journal, self, segment_bytes=options.segment_bytes
        )
        cluster.network.faults = options.links
        self._patches = ExitStack()
        for module, name, value in (
            (checkpoints, "PAUSE_SECONDS", options.truncation_pause),
            (steps, "SLICE_BYTES", options.slice_bytes),
            (prefix_quotas, "COUNT_KEYS", quota_client.COUNT_KEYS),
            (scheduler, "ITERATION_SECONDS", options.turn_seconds),
            (grpc_stream, "BACKLOG_BYTES", _OUTBOX_BYTES),
            (repair, "BACKOFF_SECONDS_MAX", _BACKOFF_SECONDS),
            (build, "TICK_MS_MAX", 1000 * options.sweep_seconds),
            (auth, "new_token_secret", lambda: "".join(random.choices(string.ascii_letters, k=16))),
        ):
            self._patches.enter_context(patch.object(module, name, value))
        self.footprint = Footprint(cluster, options.log_bytes, options.segment_bytes)
        self._patches.enter_context(self.footprint.scaled())
        cluster.sync_seconds = lambda: random.uniform(*options.sync_seconds)
        cluster.commit_seconds = lambda: random.uniform(*options.commit_seconds)
        self.cluster = cluster
        self.keeper = Keeper(cluster, self.history, random, options)
        self.nemesis = Nemesis(cluster, self.keeper, self.history, random, options)
        self.watchdog = Watchdog(cluster, self.history)
        self.clients: list[
            KvClient | LeaseClient | Locker | Watcher | Administrator | quota_client.QuotaClient
        ] = []
        self.stage = "start"
        self._compacted_state = checkers.CompactedState(0, -1, [])

    # -- sim_cluster.Observer

    def opened(self, member: SimMember, parts: Parts) -> None:
        if self.keeper.unmounted and member.name in self.keeper.broken:
            self.history.violated(f"founding: {member.name} starts without the cluster's data")
        self.history.opened(member, parts)
        if member not in self.everybody:
            self.everybody.append(member)

    def ended(self, member: SimMember, left: list[str]) -> None:
        try:
            self.keeper.explains(member)
            if left:
                raise Violation(f"{member.name} ended and left {left}")
        except Violation as error:
            self.history.violated(str(error))

    # -- the report

    def lines(self) -> list[str]:
        return self.options.lines()

    def counts(self) -> Counter[str]:
        history = self.history
        counts = Counter({f"entry: {kind}": n for kind, n in history.kinds.items()})
        counts.update({f"fault: {kind}": n for kind, n in self.nemesis.done.items()})
        counts["operations"] = len(history.operations)
        counts["completed"] = sum(operation.ended is not None for operation in history.operations)
        counts["entries"] = len(history.entries)
        counts["terms with a leader"] = len(history.leaders)
        return counts

    # -- the run

    def run(self) -> None:
        """Run the simulation. Raises Violation, or any other error that ended the run."""
        asyncio.set_event_loop(self.loop)
        main = self.loop.create_task(self._main(), context=self.life.context())
        try:
            self.loop.run_until_complete(main)
        except BaseException:
            if self.history.violation is not None:
                raise self.history.violation from None
            raise
        finally:
            self._end_all()
        if self.loop.errors:
            error = self.loop.errors[0]
            where = "".join(traceback.format_exception(error))
            raise Violation(f"an unhandled error: {error!r}\n{where}")

    def _end_all(self) -> None:
        """Kill all processes and close their tasks, leaving nothing for the garbage collector."""
        for member in dict.fromkeys([*self.everybody, *self.cluster.members.values()]):
            member.discard()
        self.life.alive = False
        self.life.bury()
        asyncio.set_event_loop(None)
        self.loop.close()
        self._patches.close()

    async def _main(self) -> None:
        cluster, options, loop = self.cluster, self.options, self.loop
        cluster.found(options.members, options.settings)
        for member in cluster.members.values():
            member.start()
        background = [
            loop.create_task(self._watched(self.keeper.keep())),
            loop.create_task(self._watched(self.watchdog.run(5 * options.sweep_seconds))),
        ]
        measuring = loop.create_task(self._watched(self.footprint.run()))
        self._make_clients()
        working = [loop.create_task(self._watched(each.run())) for each in self.clients]
        faults = loop.create_task(self._watched(self.nemesis.run()))
        self.stage = "faults"
        await asyncio.sleep(self.seconds)
        self.stage = "healing"
        faults.cancel()
        await asyncio.gather(faults, return_exceptions=True)
        self.keeper.heal()
        measuring.cancel()
        self.footprint.lift()
        self.journal.note("heal", "nemesis")
        await self._converge("after healing")
        await self.keeper.clear_alarms()
        await self._prove_liveness()
        self.stage = "last words"
        for each in self.clients:
            if not isinstance(each, Watcher):
                each.running = False
        writers = [
            task
            for task, each in zip(working, self.clients, strict=True)
            if not isinstance(each, Watcher)
        ]
        await self._joined(writers)
        await self._leases_end()
        await self._converge("at rest")
        for each in self.clients:
            if isinstance(each, Watcher):
                each.calm = True
        await asyncio.sleep(_CALM_SECONDS if options.watchers or options.listeners else 0)
        for each in self.clients:
            each.running = False
        await self._joined(working)
        self.watchdog.look()
        for member in cluster.living():
            # A compaction pauses for 50 ms after every few rows. With hundreds of rows left, that
            # would only slow the run down.
            member.parts.replica.compactor.pause_seconds = 0.0
        await self._until("all compactions are finished", self._compacted)
        self._compare_states()
        for task in background:
            task.cancel()
        await self._stop_all()
        self.stage = "checkers"
        self._check_history()

    async def _watched(self, coroutine: object) -> None:
        """Fail the run on an error in the simulation itself."""
        try:
            await coroutine  # type: ignore[misc]
        except Exception as error:
            if self.history.violation is None:
                self.history.violation = error if isinstance(error, Violation) else _wrapped(error)
            self.loop.stop()
            raise

    def _make_clients(self) -> None:
        options = self.options
        kinds = (
            ("c", KvClient, options.clients),
            ("b", Ballast, options.ballast_clients),
            ("w", Watcher, options.watchers),
            ("l", LeaseClient, options.lease_clients),
            ("x", Locker, options.lockers),
            ("a", Administrator, options.administrators),
            ("h", Listener, options.listeners),
            ("q", quota_client.QuotaClient, options.quota_clients),
        )
        for letter, kind, count in kinds:
            for number in range(1, count + 1):
                name = f"{letter}{number}"
                self.clients.append(kind(self.cluster, self.history, self.random, name, options))
        if options.administrators:
            self._give_names()

    def _give_names(self) -> None:
        """Assign a user to each client. Most are root; the rest are limited by their roles."""
        for each in self.clients:
            if isinstance(each, Listener):
                each.user = self.random.choice(USERS)
            elif isinstance(each, KvClient | LeaseClient):
                each.user = self.random.choice((ROOT, *USERS))

    async def _joined(self, tasks: list[asyncio.Task[None]]) -> None:
        for task in tasks:
            await task

    async def _converge(self, when: str) -> None:
        """Wait until all members are running and have applied the same entries."""
        await self._until(f"all have one state {when}", self._converged)

    def _converged(self) -> bool:
        members = list(self.cluster.members.values())
        if any(m.life.frozen_until > self.loop.time() for m in members):
            return False  # The leader may be among the paused members.
        leader = self.cluster.leader
        if leader is None or not all(m.serving and m.listening for m in members):
            return False
        present = {each.ID for each in leader.members.list()}
        if self.keeper.broken or present != {m.number for m in members}:
            return False
        applied = {m.parts.consensus.applied_index for m in members}
        close = max(applied) - min(applied) <= (0 if self.stage == "last words" else 20)
        return close and not any(m.parts.replica.installing for m in members)

    async def _prove_liveness(self) -> None:
        """Check that each member serves a write and a linearizable read."""
        prover = KvClient(self.cluster, self.history, self.random, "prover", self.options)
        prover.timeout = 8.0
        members = self.cluster.members
        for member in list(members.values()):
            # A member that was removed during the faults may only find out now.
            await self._until(
                f"{member.name} serves", lambda m=member: m.serving or m.name not in members
            )
            if member.name not in members or member.parts.consensus.is_learner:
                continue
            for attempt in (prover._put, prover._get):
                for _ in range(10):
                    result = await attempt(member)
                    if not isinstance(result, Exception) and hasattr(result, "revision"):
                        break
                    if type(result).__name__ in _REJECTIONS:
                        await self.keeper.clear_alarms()
                        break
                    await asyncio.sleep(0.5)
                    if member.name not in members:
                        break
                else:
                    raise Violation(f"liveness: {member.name} returns {result!r} after healing")

    async def _leases_end(self) -> None:
        """Clients have stopped renewing their leases, so all leases must expire."""
        members = self.cluster.living
        await self._until(
            "no lease is left",
            lambda: not any(m.parts.replica.applier.lessor.all() for m in members()),
        )

    def _compacted(self) -> bool:
        """Whether all compactions have finished and all members have applied the same entries.

        An automatic compaction may not have reached every member yet.
        """
        living = self.cluster.living()
        applied = {member.parts.consensus.applied_index for member in living}
        return len(applied) == 1 and all(member.parts.replica.compactor.idle for member in living)

    def _compare_states(self) -> None:
        living = self.cluster.living()
        first = living[0]
        for table in _TABLES:
            rows = first.parts.replica.backend.rows(table)  # type: ignore[attr-defined]
            for other in living[1:]:
                theirs = other.parts.replica.backend.rows(table)  # type: ignore[attr-defined]
                if theirs != rows:
                    odd = [row for row in rows + theirs if row not in rows or row not in theirs]
                    raise Violation(
                        f"states: table {table} of {first.name} and {other.name} differ: {odd[:4]}"
                    )
        store = first.parts.replica.store
        rows = [key for key, _ in first.parts.replica.backend.rows("key")]  # type: ignore[attr-defined]
        self._compacted_state = checkers.CompactedState(store.current_rev, store.compact_rev, rows)

    async def _stop_all(self) -> None:
        self.stage = "stop"
        members = list(self.cluster.members.values())
        await self._until("no member has a pending request", self._idle)
        for member in members:
            self.keeper.request_stop(member)
        await self._until("all members are down", lambda: all(each.down for each in members))

    def _idle(self) -> bool:
        return not any(
            len(member.parts.replica.proposals) or member.parts.watches.store.status().watchers
            for member in self.cluster.living()
        )

    async def _until(
        self, what: str, holds: Callable[[], bool], seconds: float = _HEALING_SECONDS
    ) -> None:
        def explain() -> str:
            return f"{what}: {[_state(member) for member in self.cluster.members.values()]}"

        await until(holds, 0.1, seconds=seconds, explain=explain)

    def _check_history(self) -> None:
        story = checkers.Story(self.history)
        checkers.check_operations(story)
        logs = [log for each in self.clients if isinstance(each, Watcher) for log in each.logs]
        checkers.check_watches(story, logs, story.model.revision)
        checkers.check_leases(story)
        checkers.check_rows(story, self._compacted_state)
        checkers.check_permissions(story)
        for each in self.clients:
            if isinstance(each, Listener):
                checkers.check_watch_permissions(story, each.audits)


def _state(member: SimMember) -> tuple[object, ...]:
    """Describe a member's state for a failure message."""
    if not member.serving:
        return member.name, "runs" if member.alive else "down", repr(member.failure)
    parts = member.parts
    listed = [(f"{each.ID:x}", each.peerURLs) for each in parts.replica.applier.members.list()]
    return (
        *(member.name, f"{member.number:x}", member.listening, parts.consensus.applied_index),
        *(parts.consensus.term, f"{parts.consensus.leader:x}", parts.replica.installing, listed),
        *(len(parts.replica.proposals), parts.watches.store.status()),
    )


def _wrapped(error: Exception) -> Violation:
    return Violation("the simulation failed: " + "".join(traceback.format_exception(error)))


def run(seed: int, seconds: float = SECONDS, tell: Callable[[str], None] | None = None) -> Report:
    """Run one seed. Failures are returned in the report, not raised."""
    report = Report(seed)
    started = time.process_time()
    simulation: RecipeRun | OperatorRun | Simulation
    if seed >= RECIPE_SEEDS:
        simulation = RecipeRun(seed, tell)
    elif seed >= OPERATOR_SEEDS:
        simulation = OperatorRun(seed, tell)
    else:
        simulation = Simulation(seed, seconds, tell)
    try:
        simulation.run()
    except Violation as violation:
        report.problem = f"{simulation.stage}: {violation}"
    except (Exception, NoEnd) as error:
        report.problem = f"{simulation.stage}: {error!r}"
        report.detail = traceback.format_exc()
    journal = simulation.journal
    if report.problem:
        report.detail += "\n".join(
            [*simulation.lines(), *journal.last(("disk", "message"))[-_LAST_EVENTS:]]
        )
    report.digest = journal.digest
    report.simulated = simulation.loop.time()
    report.took = time.process_time() - started
    report.counts.update({f"event: {kind}": count for kind, count in journal.counts.items()})
    report.counts.update(simulation.counts())
    return report


def run_bounded(seed: int, seconds: float = SECONDS) -> Report:
    """Like `run`, but disables logging and reports an infinite loop as a problem."""
    logging.disable(logging.CRITICAL)

    def give_up(_signal: int, _frame: object) -> None:
        raise NoEnd(f"no end after {_REAL_SECONDS} CPU seconds")

    signal.signal(signal.SIGPROF, give_up)
    signal.setitimer(signal.ITIMER_PROF, _REAL_SECONDS)
    report = run(seed, seconds)
    signal.setitimer(signal.ITIMER_PROF, 0)
    gc.collect()
    return report


def run_many(seeds: range, seconds: float, jobs: int) -> list[Report]:
    """Run many seeds, printing failures as they occur."""
    reports: list[Report] = []
    total: Counter[str] = Counter()
    started = time.monotonic()
    # The concurrent.futures pool can hang when it replaces a worker.
    with multiprocessing.get_context("spawn").Pool(jobs, maxtasksperchild=25) as pool:
        for report in pool.imap(partial(run_bounded, seconds=seconds), seeds):
            reports.append(report)
            total.update(report.counts)
            if report.problem:
                print(f"\nseed {report.seed} FAILED: {report.problem[:2000]}")
                print(replay_hint(report.seed), flush=True)
            if sys.stderr.isatty() or len(reports) % _PROGRESS_SEEDS == 0:
                progress = f"\r{len(reports)}/{len(seeds)} seeds, {_failed(reports)} failed"
                print(progress, end="", file=sys.stderr, flush=True)
    simulated = sum(report.simulated for report in reports)
    cpu = sum(report.took for report in reports)
    print(f"\n{len(reports)} seeds, {_failed(reports)} failed")
    print(f"{simulated / 3600:.2f} simulated hours, {simulated / cpu:.1f} s per CPU second")
    print(f"{time.monotonic() - started:.0f} s")
    for name, count in sorted(total.items()):
        print(f"  {name:32} {count}")
    if failed := [report.seed for report in reports if report.problem]:
        print("failed seeds:", *failed)
    return reports


def _failed(reports: list[Report]) -> int:
    return sum(bool(report.problem) for report in reports)


def replay_hint(seed: int) -> str:
    found = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False
    )
    commit = found.stdout.strip() or "unknown"
    return f"replay: python -m tests.simulation.simulator {seed} --trace   (at commit {commit})"


def _seeds(text: str) -> range:
    first, _, last = text.partition("..")
    return range(int(first), int(last or int(first) + 1))


def main() -> int:
    parser = argparse.ArgumentParser(description="simulate clusters, each decided by its seed")
    parser.add_argument("seed", type=int, nargs="?")
    parser.add_argument("--seeds", type=_seeds, help="A..B: many, B excluded")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="simulated, of faults")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--logs", action="store_true", help="print what the members log")
    parser.add_argument("--digests", type=Path, help="write the digest of each seed's trace here")
    arguments = parser.parse_args()
    if arguments.seeds is not None:
        reports = run_many(arguments.seeds, arguments.seconds, arguments.jobs)
        if arguments.digests:
            arguments.digests.write_text("".join(f"{r.seed} {r.digest}\n" for r in reports))
        return int(_failed(reports) > 0)
    if arguments.logs:
        logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(name)s %(message)s")
    else:
        logging.disable(logging.CRITICAL)
    report = run(arguments.seed or 0, arguments.seconds, print if arguments.trace else None)
    print(f"seed {report.seed}: {report.problem or 'all invariants hold'}")
    print(f"digest {report.digest}, {report.simulated:.1f} simulated s in {report.took:.1f} CPU s")
    if report.problem:
        print(report.detail)
        print(replay_hint(report.seed))
    return int(bool(report.problem))


if __name__ == "__main__":
    sys.exit(main())
