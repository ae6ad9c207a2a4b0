"""One run: start members and clients, inject faults in turn, heal, and check the history."""

from __future__ import annotations

import logging
import random
import time
import traceback
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from esker.node.runtime.failpoint import FAILPOINTS
from tests.chaos.arena import Arena
from tests.chaos.faults import (
    DEATHS,
    FAULTS,
    LINKS,
    MEANWHILE,
    Fault,
    FaultUnsupported,
    die_at,
    together,
)
from tests.chaos.history import FinalState, History, now
from tests.chaos.load import LEASE_TTL_SECONDS, Load
from tests.chaos.model import Row
from tests.chaos.namespaces import NoNamespaces
from tests.chaos.report import Injected, Report
from tests.chaos.verdict import LEASED, judge
from tests.cluster.json_client import NO_RESPONSE, ApiError, Client
from tests.waiting import wait_until

log = logging.getLogger("chaos")

RECOVERY_SECONDS = 30.0
QUIET_SECONDS = 60.0
SETTLED_CALL_SECONDS = 15.0


@dataclass(frozen=True)
class Settings:
    """`only` restricts the faults; empty means all. The seed fixes schedule and workload."""

    seconds: float = 60.0
    seed: int = 1
    rate: float = 120.0
    writers: int = 6
    hold_seconds: tuple[float, float] = (1.0, 5.0)
    only: tuple[str, ...] = ()
    namespaces: bool = False


def run(settings: Settings, root: Path) -> tuple[Report, History]:
    """Run the members in directories under `root`. Errors are reported, not raised."""
    report = Report(settings.seed, settings.seconds)
    history = History()
    arena = Arena(root, seed=settings.seed, namespaces=settings.namespaces)
    for member in arena.cluster:
        member.allowed_exits.add(1)  # `complaints` looks at the reason.
    try:
        arena.start()
        addresses, seed = arena.addresses(), settings.seed
        load = Load(addresses, history, seed=seed, writers=settings.writers, rate=settings.rate)
        arena.watched_revision = load.watched_revision
        load.start()
        try:
            _faults(arena, load, settings, report)
            load.stop_writing()
            arena.links.heal()
            arena.wait_healthy()
            settle(load, history)
        finally:
            load.stop()
    except (AssertionError, ApiError, *NO_RESPONSE) as error:
        report.failure = f"{error!r}\n{traceback.format_exc()}{arena.cluster.report()}"
    finally:
        try:
            arena.close()
        except AssertionError as error:
            report.failure = report.failure or str(error)
    report.findings = judge(history)
    for member in arena.cluster:
        for line in complaints(member.log(), arena.due):
            report.findings.add("crash", f"{member.name}: {line}")
    return report, history


FULL = ("No space left", "mdb_txn_commit: Input/output error")
"""What a member logs last on a full disk. The second is LMDB's error for a short write."""


def complaints(log: str, due: Collection[str] = ()) -> list[str]:
    """The fatal lines of members that exited for any reason but a full disk or a line in `due`."""
    return [
        line
        for line in log.splitlines()
        if "level=fatal" in line or line.startswith("Traceback")
        if line not in due and not any(words in line for words in FULL)
    ]


def schedule(settings: Settings, arena: Arena) -> Iterator[tuple[str, Fault]]:
    """Yield all faults in random order, reshuffling after each round.

    Every third fault is followed by a crash at the next failpoint and a pair of faults.
    """
    chance = random.Random(f"{settings.seed} schedule")
    points = [f"die-at {name}" for name in FAILPOINTS]
    unknown = {each for each in settings.only if not _chosen([*FAULTS, *points], [each])}
    assert not unknown, f"no such fault: {unknown}; there are {', '.join([*FAULTS, *points])}"
    names, points = _chosen(FAULTS, settings.only), _chosen(points, settings.only)
    places: list[str] = []
    while True:
        for number, name in enumerate(chance.sample(names, len(names))):
            yield name, FAULTS[name]
            if points and number % 3 == 2:
                places = places or chance.sample(points, len(points))
                place = places.pop()
                yield place, die_at(place.removeprefix("die-at "))
            if number % 3 == 2 and not settings.only:
                one, other = chance.choice(LINKS), chance.choice(DEATHS)
                yield f"{one} + {other}", together(FAULTS[one], FAULTS[other])
        if not names:
            for place in chance.sample(points, len(points)):
                yield place, die_at(place.removeprefix("die-at "))


def _chosen(names: Iterable[str], only: Collection[str]) -> list[str]:
    """The names that `only` matches, in full or by first word; all names if it is empty."""
    return [name for name in names if not only or name in only or name.split()[0] in only]


def _faults(arena: Arena, load: Load, settings: Settings, report: Report) -> None:
    deadline = time.monotonic() + settings.seconds
    chance = random.Random(f"{settings.seed} times")
    _wait_write(load, now())
    with ThreadPoolExecutor(1) as pool:
        for name, fault in schedule(settings, arena):
            if time.monotonic() >= deadline:
                return
            entry = Injected(name)
            report.faults.append(entry)
            hold = chance.uniform(*settings.hold_seconds)
            word = chance.choice([*MEANWHILE, ""])
            try:
                _inject(arena, entry, fault(arena), pool, hold=hold, word=word)
            except (FaultUnsupported, NoNamespaces) as error:
                entry.skipped = str(error)
                log.info("%s: not injected: %s", name, error)
            _wait_write(load, now())
            arena.wait_healthy()
            time.sleep(chance.uniform(0.2, 1.0))


def _inject(
    arena: Arena,
    entry: Injected,
    steps: Iterator[str],
    pool: ThreadPoolExecutor,
    *,
    hold: float,
    word: str,
) -> None:
    """Inject a fault, hold it for a while, and repair it.

    The request named `word`, if any, is sent during the fault.
    """
    entry.detail = next(steps)
    entry.injected = now()
    log.info("%s: %s, for %.1f s", entry.name, entry.detail, hold)
    pending = pool.submit(MEANWHILE[word], arena) if word else None
    time.sleep(hold)
    for _ in steps:
        raise AssertionError(f"{entry.name} yields twice")
    entry.healed = now()
    entry.meanwhile = f"{word}: {_outcome(pending)}" if pending else ""
    log.info("%s: healed; meanwhile %s", entry.name, entry.meanwhile or "nothing")


def _outcome(pending: Future[str]) -> str:
    """The outcome of a request sent during a fault. A rejection or a timeout is not an anomaly."""
    try:
        return pending.result(QUIET_SECONDS)
    except (ApiError, *NO_RESPONSE) as error:
        return repr(error)


def _wait_write(load: Load, since: int) -> None:
    """Wait until a write issued after `since` is acknowledged."""

    def written() -> bool:
        operations = load.history.operations
        return any(
            operation.called >= since and operation.outcome == "ok" and operation.request.writes
            for operation in operations[-1000:]
        )

    wait_until("a write is acknowledged", written, RECOVERY_SECONDS)


# -- the end of a run


def settle(load: Load, history: History) -> None:
    """Wait for leases to expire, members to converge and watchers to catch up, then record each
    member's rows.
    """
    urls = load.addresses.urls
    clients = {name: Client(url, SETTLED_CALL_SECONDS) for name, url in urls.items()}
    first = next(iter(clients.values()))
    wait_until(
        "all leases have ended",
        lambda: not first.prefix(LEASED, keys_only=True).kvs,
        QUIET_SECONDS + LEASE_TTL_SECONDS,
    )
    wait_until(
        "equal HashKV on all members",
        lambda: len({client.hash_kv() for client in clients.values()}) == 1,
        QUIET_SECONDS,
    )
    revision = first.revision()
    wait_until(
        "the watchers have caught up", lambda: load.watched_revision() >= revision, QUIET_SECONDS
    )
    # A write that timed out can still arrive, for example when TCP retransmits it after a
    # partition. So the members are read at the last revision that any watcher has seen.
    load.stop()
    last = max(watcher.log.due for watcher in load.watchers) - 1
    wait_until(
        f"all members have revision {last}",
        lambda: all(client.revision() >= last for client in clients.values()),
        QUIET_SECONDS,
    )
    history.final_states += [final_state(name, client, last) for name, client in clients.items()]
    for client in clients.values():
        client.close()


def final_state(name: str, client: Client, revision: int) -> FinalState:
    rows = tuple(
        (kv.key, Row(kv.value, kv.version, kv.create_revision, kv.mod_revision))
        for kv in client.everything(serializable=True, revision=revision)
    )
    alarms = tuple(each["alarm"] for each in client.alarms())
    checksum, compacted, _ = client.hash_kv(revision)
    return FinalState(name, revision, rows, (checksum, compacted, revision), alarms)
