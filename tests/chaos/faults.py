"""The faults. Each is a generator that injects its fault, yields, and then heals it."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from tests.chaos import disks
from tests.chaos.arena import HEALTHY_SECONDS, Arena
from tests.chaos.faulty_disk import (
    FOREVER,
    PLACES,
    SYNCS,
    WRITES,
    FaultyDisk,
    NoLibrary,
    last_words,
)
from tests.cluster.harness import ROOT, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError
from tests.waiting import Overdue, wait_until

DEAD_AT_FAILPOINT = 77
DIE_SECONDS = 12.0
LEAD_SECONDS = 20.0

Fault = Callable[[Arena], Iterator[str]]
"""Yields once: a description of the injected fault."""

FAULTS: dict[str, Fault] = {}


class FaultUnsupported(Exception):
    """This machine cannot inject the fault. The message says why."""


def fault(function: Fault) -> Fault:
    FAULTS[function.__name__.replace("_", "-")] = function
    return function


# -- processes


def _kill(arena: Arena, members: list[Member]) -> Iterator[str]:
    for member in members:
        assert member.process is not None
        member.process.kill()
    for member in members:
        member.wait_exit()
    yield ", ".join(member.name for member in members)
    for member in arena.chance.sample(members, len(members)):
        member.start()


@fault
def kill_one(arena: Arena) -> Iterator[str]:
    yield from _kill(arena, [arena.follower()])


@fault
def kill_leader(arena: Arena) -> Iterator[str]:
    yield from _kill(arena, [arena.leader()])


@fault
def kill_majority(arena: Arena) -> Iterator[str]:
    yield from _kill(arena, arena.chance.sample(arena.cluster.members, 2))


@fault
def kill_all(arena: Arena) -> Iterator[str]:
    yield from _kill(arena, arena.cluster.members)


def _pause(members: list[Member]) -> Iterator[str]:
    for member in members:
        member.pause()
    yield ", ".join(member.name for member in members)
    for member in members:
        member.resume()


@fault
def pause_one(arena: Arena) -> Iterator[str]:
    yield from _pause([arena.follower()])


@fault
def pause_leader(arena: Arena) -> Iterator[str]:
    yield from _pause([arena.leader()])


@fault
def pause_all(arena: Arena) -> Iterator[str]:
    yield from _pause(arena.cluster.members)


@fault
def rolling_restart(arena: Arena) -> Iterator[str]:
    """Do a rolling restart, as in an upgrade."""
    order = arena.chance.sample(arena.cluster.members, len(arena.cluster))
    for member in order:
        code = member.stop()
        assert code == 0, f"{member.name} exited with {code} when it was asked to stop"
        member.start()
        member.wait_healthy(HEALTHY_SECONDS)
    yield ", ".join(member.name for member in order)


# -- the network


def _heal(arena: Arena) -> None:
    arena.links.heal(late=arena.chance.random() < 0.5)


@fault
def isolate_leader(arena: Arena) -> Iterator[str]:
    name = arena.leader().name
    arena.links.cut(arena.both_ways([name], arena.names))
    yield name
    _heal(arena)


@fault
def isolate_one(arena: Arena) -> Iterator[str]:
    name = arena.follower().name
    arena.links.cut(arena.both_ways([name], arena.names))
    yield name
    _heal(arena)


@fault
def isolate_all(arena: Arena) -> Iterator[str]:
    arena.links.cut(arena.both_ways(arena.names, arena.names))
    yield "no member can reach another"
    _heal(arena)


@fault
def deaf_leader(arena: Arena) -> Iterator[str]:
    """The leader's messages arrive, but it receives none."""
    name = arena.leader().name
    arena.links.cut(arena.pairs(arena.names, [name]))
    yield name
    _heal(arena)


@fault
def mute_leader(arena: Arena) -> Iterator[str]:
    """The leader receives all messages, but none of its own arrive."""
    name = arena.leader().name
    arena.links.cut(arena.pairs([name], arena.names))
    yield name
    _heal(arena)


@fault
def deaf_one(arena: Arena) -> Iterator[str]:
    name = arena.follower().name
    arena.links.cut(arena.pairs(arena.names, [name]))
    yield name
    _heal(arena)


@fault
def bridge(arena: Arena) -> Iterator[str]:
    """The link between the leader and one follower is cut; the third member reaches both."""
    one, other = arena.leader().name, arena.follower().name
    arena.links.cut(arena.both_ways([one], [other]))
    yield f"{one} and {other} apart"
    _heal(arena)


@fault
def ring(arena: Arena) -> Iterator[str]:
    """Each member receives messages from one other, which receives none from it."""
    names = arena.chance.sample(arena.names, len(arena.names))
    arena.links.cut(zip(names, [*names[1:], names[0]], strict=True))
    yield " > ".join(names)
    _heal(arena)


@fault
def resets(arena: Arena) -> Iterator[str]:
    """Drop all peer connections simultaneously, several times."""
    total = 0
    for _ in range(5):
        total += arena.links.reset()
        with suppress(ApiError, *NO_RESPONSE):
            arena.call(arena.random_member(), "maintenance/status", {}, 0.5)
    yield f"{total} connections"


@fault
def slow_links(arena: Arena) -> Iterator[str]:
    seconds = arena.chance.choice((0.02, 0.1, 0.25))
    arena.links.slow(arena.both_ways(arena.names, arena.names), seconds)
    yield f"up to {seconds * 1e3:g} ms one way"
    arena.links.heal()


@fault
def lossy_links(arena: Arena) -> Iterator[str]:
    arena.links.lose(arena.both_ways(arena.names, arena.names), 0.1, 0.01)
    yield "1 of 10 comes late, 1 of 100 ends its connection"
    arena.links.heal()


# -- disks


@fault
def slow_disk(arena: Arena) -> Iterator[str]:
    member = arena.random_member()
    _restart(member, "wal.before_sync=sleep(60);backend.before_commit=sleep(300)")
    yield f"{member.name}: 60 ms per sync, 300 ms per batch of the store"
    _restart(member)


@fault
def full_disk(arena: Arena) -> Iterator[str]:
    """Fill the first member's disk. It may keep running or exit, but must not return wrong data."""
    if arena.small_disk is None:
        raise FaultUnsupported("only root may mount a small file system")
    member = arena.cluster[0]
    ballast = arena.small_disk / "ballast"
    with suppress(OSError), ballast.open("wb", buffering=0) as file:
        while file.write(bytes(1 << 16)):
            continue
    # A running member has already preallocated its space. A starting one must free some.
    if arena.chance.random() < 0.5:
        _restart(member)
    yield f"{member.name}, {shutil.disk_usage(arena.small_disk).free} bytes left"
    ballast.unlink()


def _faulty_disk(arena: Arena, member: Member) -> FaultyDisk:
    """Restart a member on a fault-injecting disk that is still healthy."""
    try:
        disk = FaultyDisk(arena.root, member)
    except NoLibrary as error:
        raise FaultUnsupported(str(error)) from error
    member.kill()
    member.start(environment=disk.environment)
    with suppress(Overdue):
        member.wait_healthy(20)
    return disk


def _failing(arena: Arena, calls: int, errors: tuple[int, ...]) -> Iterator[str]:
    """Fail the next call, or all further calls.

    Either way the member must exit, because it cannot know what reached the disk.
    """
    member, place, error = (
        arena.random_member(),
        arena.chance.choice(PLACES),
        arena.chance.choice(errors),
    )
    passes = arena.chance.choice((0, 1, 5, 70))
    times = arena.chance.choice((1, FOREVER))
    disk = _faulty_disk(arena, member)
    before = len(member.log())
    where = member.data_dir / "member" / place
    disk.fail(calls, where, error, passes=passes, times=times)
    try:
        code = member.wait_exit(DIE_SECONDS)
    except Overdue as overdue:
        assert not disk.met, f"{member.name} is still running after its disk failed"
        _restart(member)
        raise FaultUnsupported(f"{member.name} did not write to {place}") from overdue
    assert code == 1, f"{member.name} exited with {code}: {member.log()[-2000:]}"
    arena.due |= set(last_words(member.log()[before:], where, error))
    assert not disk.retried, f"{member.name} kept using a file after its fsync failed"
    disk.repair()
    yield f"{member.name}, {place}: {errno.errorcode[error]} after {passes} that went well"
    member.start()


@fault
def failing_sync(arena: Arena) -> Iterator[str]:
    """An fsync fails, and the data it should have flushed is lost."""
    yield from _failing(arena, SYNCS, (errno.EIO,))


@fault
def failing_write(arena: Arena) -> Iterator[str]:
    """A write fails halfway through."""
    yield from _failing(arena, WRITES, (errno.EIO, errno.ENOSPC))


@fault
def delayed_disk(arena: Arena) -> Iterator[str]:
    """Delay every WAL and database fsync. The member must stay up."""
    member = arena.random_member()
    disk = _faulty_disk(arena, member)
    disk.delay(SYNCS, member.data_dir, 50, 500)
    yield f"{member.name}: 50 to 500 ms per sync"
    disk.repair()
    assert member.running, f"{member.name} exited unexpectedly: {member.log()[-2000:]}"
    assert disk.met, f"{member.name} synced nothing"


@fault
def torn_tail(arena: Arena) -> Iterator[str]:
    """Cut the power before an fsync, leaving a torn write."""
    member = arena.random_member()
    _restart(member, f"wal.before_sync=exit@{arena.chance.randrange(2, 30)}")
    _wait_death(member)
    yield f"{member.name}, {disks.tear(member.data_dir)}"
    member.start()


@fault
def garbage_tail(arena: Arena) -> Iterator[str]:
    member = arena.random_member()
    member.kill()
    yield f"{member.name}, {disks.append_garbage(member.data_dir, arena.chance)}"
    member.start()


# -- failpoints


def _restart(member: Member, failpoints: str = "") -> None:
    member.kill()
    member.start(failpoints=failpoints)


def _wait_death(member: Member) -> None:
    try:
        code = member.wait_exit(DIE_SECONDS)
    except Overdue as error:
        _restart(member)
        raise FaultUnsupported(f"{member.name} did not come to its failpoint") from error
    assert code == DEAD_AT_FAILPOINT, f"{member.name} exited with {code}: {member.log()[-2000:]}"


def die_at(name: str) -> Fault:
    """Drive the cluster to a failpoint, and kill a member there."""
    area = name.partition(".")[0]
    if area in ("install", "snapshot"):
        return _die_of_a_snapshot(name)

    def at_failpoint(arena: Arena) -> Iterator[str]:
        if name.startswith("wal.") and name.endswith("_cut"):
            raise FaultUnsupported(
                "a segment takes megabytes to fill; see cluster/node/storage/test_failpoints.py"
            )
        victim = arena.random_member()
        times = arena.chance.randrange(1, 20) if area in ("apply", "backend", "wal") else 1
        _restart(victim, f"{name}=exit@{times}")
        _reach(arena, victim, area)
        _wait_death(victim)
        yield f"{victim.name}, at hit {times}"
        victim.start()

    return at_failpoint


def _die_of_a_snapshot(name: str) -> Fault:
    """Start a member with no data, and kill the sender or the receiver of its snapshot."""

    def at_failpoint(arena: Arena) -> Iterator[str]:
        armed = f"{name}=exit"
        newcomer = arena.follower()
        peer = arena.others(newcomer)[0]
        number = newcomer.id
        newcomer.kill()
        newcomer.wipe()
        remove(arena, peer, number)
        if name.startswith("install"):
            victim = newcomer
            join(arena, peer, newcomer, failpoints=armed)
        else:
            victim = arena.others(newcomer)[1]
            _restart(victim, armed)
            with suppress(Overdue):
                wait_until(f"{victim.name} leads", lambda: _led(arena, victim), LEAD_SECONDS)
            join(arena, peer, newcomer)
        _wait_death(victim)
        yield victim.name
        victim.start()

    return at_failpoint


def _led(arena: Arena, member: Member) -> bool:
    """Whether `member` is the leader. If not, request a leadership transfer."""
    leader = arena.known_leader()
    if leader is not None and leader is not member:
        arena.call(leader, "maintenance/transfer-leadership", {"targetID": member.id}, 5.0)
    return leader is member


def _reach(arena: Arena, victim: Member, area: str) -> None:
    """Send the request that triggers the failpoint. The member may die, or already be dead."""
    if area not in ("compaction", "defrag"):
        return
    with suppress(AssertionError):
        victim.wait_healthy(20)
    with suppress(ApiError, *NO_RESPONSE):
        if area == "compaction":
            compact(arena)
        else:
            arena.call(victim, "maintenance/defragment", {})


# -- membership


@fault
def replace_member(arena: Arena) -> Iterator[str]:
    """Replace a member that lost its disk: remove it, re-add it under a new ID, and let it catch up
    from a snapshot.
    """
    member = arena.random_member()
    peer = arena.others(member)[0]
    number = member.id
    member.kill()
    member.wipe()
    yield member.name
    remove(arena, peer, number)
    join(arena, peer, member)


@fault
def learner(arena: Arena) -> Iterator[str]:
    """Remove a member, add it as a learner, and promote it."""
    member = arena.random_member()
    peer = arena.others(member)[0]
    number = member.id
    remove(arena, peer, number)
    member.kill()
    member.wipe()
    yield member.name
    number = join(arena, peer, member, learner=True)
    arena.call_with_retry(
        peer, "cluster/member/promote", {"ID": number}, f"{member.name} is promoted"
    )


def ids(arena: Arena, peer: Member) -> dict[int, list[str]]:
    """The peer URLs of all members, by member id."""
    listed = arena.call_with_retry(peer, "cluster/member/list", {}, "a member list")["members"]
    return {int(each["ID"]): each["peerURLs"] for each in listed}


def remove(arena: Arena, peer: Member, number: int) -> None:
    """Remove a member. If the response is lost, check the member list for the outcome."""

    def gone() -> bool:
        if number in ids(arena, peer):
            arena.call(peer, "cluster/member/remove", {"ID": number})
        return number not in ids(arena, peer)

    wait_until(f"member {number:x} is removed", gone, HEALTHY_SECONDS)


def join(
    arena: Arena, peer: Member, member: Member, *, learner: bool = False, failpoints: str = ""
) -> int:
    """Add a member, and start it on an empty disk. Returns its new id."""
    url = arena.peer_urls[member.name]
    found: list[int] = []

    def added() -> bool:
        found[:] = [number for number, urls in ids(arena, peer).items() if urls == [url]]
        if not found:
            arena.call(peer, "cluster/member/add", {"peerURLs": [url], "isLearner": learner})
        return bool(found)

    wait_until(f"{member.name} is added", added, HEALTHY_SECONDS)
    member.flags["initial-cluster-state"] = "existing"
    member.start(failpoints=failpoints)
    return found[0]


# -- clocks


@fault
def clock_steps(arena: Arena) -> Iterator[str]:
    """Set a member's wall clock one hour ahead, and then two hours back."""
    member = arena.random_member()
    arena.clock_file.write_text("0")
    path = f"{Path(__file__).with_name('clock')}:{ROOT}"
    environment = {"PYTHONPATH": path, "ESKER_TEST_CLOCK": str(arena.clock_file)}
    member.kill()
    member.start(environment=environment)
    with suppress(Overdue):
        member.wait_healthy(20)
    arena.clock_file.write_text("3600")
    yield f"{member.name}: an hour ahead, then an hour behind"
    arena.clock_file.write_text("-3600")


# -- two at a time

LINKS = ("bridge", "ring", "isolate-one", "deaf-leader", "slow-links", "lossy-links", "slow-disk")
DEATHS = ("kill-one", "kill-leader", "kill-majority", "kill-all", "pause-leader", "garbage-tail")
"""Faults that can overlap, because none needs a healthy cluster to be injected or repaired."""


def together(one: Fault, other: Fault) -> Fault:
    """Inject the second fault while the first is active."""

    def both(arena: Arena) -> Iterator[str]:
        outer, inner = one(arena), other(arena)
        yield f"{next(outer)}; {next(inner)}"
        for steps in (inner, outer):
            for _ in steps:
                raise AssertionError("a fault yields twice")

    return both


# -- requests during a fault


def compact(arena: Arena) -> str:
    """Compact physically, up to the revision that every watcher has received."""
    revision = arena.watched_revision()
    arena.call(arena.random_member(), "kv/compaction", {"revision": revision, "physical": True})
    return f"to {revision}"


def defragment(arena: Arena) -> str:
    member = arena.random_member()
    arena.call(member, "maintenance/defragment", {})
    return member.name


def snapshot(arena: Arena) -> str:
    member = arena.random_member()
    client = member.connect()
    try:
        return f"{sum(map(len, client.snapshot()))} bytes from {member.name}"
    finally:
        client.close()


def move_leader(arena: Arena) -> str:
    leader = arena.leader()
    target = arena.chance.choice(arena.others(leader))
    number = int(arena.call(target, "maintenance/status", {}, 1.0)["header"]["member_id"])
    arena.call(leader, "maintenance/transfer-leadership", {"targetID": number})
    return f"{leader.name} to {target.name}"


MEANWHILE: dict[str, Callable[[Arena], str]] = {
    "compact": compact,
    "defragment": defragment,
    "snapshot": snapshot,
    "move-leader": move_leader,
}
