"""Damage to real files: repaired if the other members have a quorum, and explained otherwise.

`ERRORS` shows that every kind is found, and `CASES` what follows. simulation/test_identity.py has
the longer scenarios.
"""

from __future__ import annotations

import random
import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.chaos import disks
from tests.cluster import eskerctl
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.operating import use_settings, wait_whole
from tests.cluster.secure import secure_cluster
from tests.cluster.storage_faults import (
    BLOCK_BYTES,
    FAULTS,
    OLDER,
    WIPED,
    WRITES,
    crash,
    database,
    fatal_error,
    log_directory,
    read,
    restart,
    segment,
    write,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)

VALUE, LOG, TAIL = "flipped bit in a value", "flipped bit in the log", "zeroed tail of the log"
INTACT = "The database is intact"

# Outcomes. Each damages a stopped member that has all WRITES, and starts it.


def repaired(cluster: Cluster, victim: Member, fault: str) -> None:
    """The victim rejoins by itself, and keeps its damaged files."""
    damaged = FAULTS[fault](victim)
    contents = damaged.read_bytes() if damaged.is_file() else None
    survivors = [*victim.directory.glob("**/*.wal"), *victim.data_dir.glob("**/data.mdb")]
    outcome = restart(cluster, victim, fault, 90)
    assert outcome.seconds is not None and outcome.wrong_reads == 0, outcome
    assert "Traceback" not in victim.log()
    # Under a new leader, an older copy just catches up.
    if fault != OLDER or "damaged" in victim.log():
        for path in survivors:
            kept = Path(re.sub(r"/(wal|backend)/", r"/\1.damaged-1/", str(path)))
            assert kept.exists()
            assert path != damaged or kept.read_bytes() == contents
    next(member for member in cluster if member is not victim).kill()
    wait_until("its vote counts", lambda: bool(victim.client.put(b"after", b"the repair")))
    assert read(victim) == WRITES


def replaced_by_hand(cluster: Cluster, victim: Member, fault: str) -> None:
    """The victim exits without touching its files, and `eskerctl member replace` brings it back."""
    victim.flags["self-repair"] = "false"
    damaged = FAULTS[fault](victim)
    contents = damaged.is_file() and damaged.read_bytes()
    for _ in range(2):
        error = fatal_error(victim)
        assert ("has started before" if fault == WIPED else damaged.name) in error
        assert "eskerctl member replace" in error
        assert contents == (damaged.is_file() and damaged.read_bytes())
    cluster.wait_leader().client.put(b"during", b"the outage")
    others = ",".join(member.client_url for member in cluster.running())
    unknown = eskerctl.run("member", "replace", "n9", at=others)
    assert unknown.code != 0 and re.search("'n9'.*member list", unknown.err)
    victim.wipe()
    use_settings(victim, eskerctl.ok("member", "replace", victim.name, at=others))
    victim.start()
    wait_whole(cluster)
    cluster.wait_same_history()
    assert victim.client.alarms() == []
    assert {each["name"] for each in victim.client.members()} == {"n1", "n2", "n3"}
    next(member for member in cluster if member is not victim).kill()
    wait_until("its vote counts", lambda: bool(victim.client.put(b"after", b"the repair")))


def exits(_cluster: Cluster, victim: Member, fault: str) -> None:
    """The victim exits, and the restore that it advises works."""
    damaged = FAULTS[fault](victim)
    fatal_error(victim)
    assert not (victim.data_dir / "member" / "DAMAGED").exists()
    follow_advice(victim, victim.log_tail(1), damaged, fault)


def waits(_cluster: Cluster, victim: Member, fault: str) -> None:
    """The victim waits for a quorum, and the restore that it advises works."""
    damaged = FAULTS[fault](victim)
    wait_for_advice(victim)
    advice = victim.log_tail(1)
    assert victim.stop() == 0
    assert not list(victim.data_dir.glob("member/*.damaged-*"))
    follow_advice(victim, advice, damaged, fault)


def wait_for_advice(member: Member) -> None:
    member.start()
    wait_until("it gives advice", lambda: "no leader has replaced it" in member.log_tail(1))


def follow_advice(member: Member, advice: str, damaged: Path, fault: str) -> None:
    """Run the restore command in `advice`, and start the member from its result."""
    assert "Traceback" not in member.log()
    assert str(damaged) in advice
    assert (INTACT in advice) == ("log" in fault)
    (command,) = re.findall(r"`eskerctl (snapshot restore .*?)`", advice)
    names = {"BACKUP": "backup.db", "NEW_DIRECTORY": "new", "NEW_WAL_DIRECTORY": "new wal"}
    paths = {word: str(member.directory / name) for word, name in names.items()}
    eskerctl.ok(*(paths.get(word, word) for word in shlex.split(command)), at=member.client_url)
    member.flags["data-dir"] = paths["NEW_DIRECTORY"]
    if "wal-dir" in member.flags:
        member.flags["wal-dir"] = paths["NEW_WAL_DIRECTORY"]
    member.start()
    member.wait_healthy()
    assert read(member) == WRITES
    assert [each["peerURLs"] for each in member.client.members()] == [[member.peer_url]]
    member.client.put(b"after", b"the restore")


def case(
    fault: str, victim: str, outcome: Callable[..., None], setup: str = "", *, gate: bool = False
) -> object:
    name = f"{fault} {victim} {setup} {outcome.__name__}"
    marks = [pytest.mark.gate] if gate else []
    return pytest.param(fault, victim, outcome, setup, id="-".join(name.split()), marks=marks)


CASES = [
    case(VALUE, "leader", repaired),
    case(LOG, "follower", repaired, "wal-dir"),
    case(TAIL, "follower", repaired),
    case("deleted database", "follower", repaired),
    case("deleted log", "leader", repaired, "lists only itself"),
    case(WIPED, "follower", repaired, gate=True),
    case(WIPED, "leader", repaired, "TLS"),
    case(OLDER, "leader", repaired),
    case(WIPED, "follower", replaced_by_hand),
    case(TAIL, "only member", exits),
    case(LOG, "only member", exits, "wal-dir"),
    case(LOG, "only member", exits, "force-new-cluster"),
    case("deleted log", "last survivor", waits),
    case("deleted database", "last survivor", waits),
]


@pytest.mark.parametrize(("fault", "role", "outcome", "setup"), CASES)
def test_storage_fault(
    new_cluster: NewCluster, fault: str, role: str, outcome: Callable[..., None], setup: str
) -> None:
    cluster = new_cluster(1 if role == "only member" else 3)
    with ExitStack() as stack:
        if setup == "TLS":
            root = cluster[0].directory.parent
            root.mkdir(exist_ok=True)
            cluster = secure_cluster(root / "tls", Authority(root), clients=False)
            stack.enter_context(cluster)
        if setup == "wal-dir":
            for member in cluster:
                member.flags["wal-dir"] = str(member.directory / "other disk")
        if role in ("leader", "follower"):
            victim = crash(cluster, role, fault)
        else:
            victim = cluster.start()[0]
            write(victim, fault)
            (victim.directory / "backup.db").write_bytes(b"".join(victim.client.snapshot()))
            for member in cluster:
                (member.stop if role == "only member" else member.kill)()
        victim.flags |= {
            "lists only itself": {"initial-cluster": f"{victim.name}={victim.peer_url}"},
            "force-new-cluster": {"force-new-cluster": "true"},
        }.get(setup, {})
        outcome(cluster, victim, fault)


# Error messages. Each costs only one start, because all share the files of one member.


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("template"), 1) as cluster:
        (member,) = cluster.start()
        write(member, "")
        assert member.stop() == 0
        member.data_dir.rename(member.directory / "intact")
        yield member


@pytest.fixture
def stopped(template: Member) -> Iterator[Member]:
    """The only member of a cluster, with all WRITES."""
    shutil.copytree(template.directory / "intact", template.data_dir)
    yield template
    template.kill()
    template.wipe()


def backend(member: Member) -> Path:
    return member.data_dir / "member" / "backend"


def current(member: Member) -> Path:
    return backend(member) / "CURRENT"


def rewrite(
    locate: Callable[[Member], Path], change: Callable[[bytes], bytes]
) -> Callable[[Member], Path]:
    def damage(member: Member) -> Path:
        path = locate(member)
        path.write_bytes(change(path.read_bytes()))
        return path

    return damage


def randomize(is_hit: Callable[[int, bytes], bool]) -> Callable[[Member], Path]:
    """Overwrite the database pages for which `is_hit(number, page)` is true."""

    def change(data: bytes) -> bytes:
        noise = random.Random(1).randbytes
        pages = enumerate(data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))
        return b"".join(noise(BLOCK_BYTES) if is_hit(n, page) else page for n, page in pages)

    return rewrite(database, change)


def flip_everywhere(data: bytes) -> bytes:
    return bytes(byte ^ (at % 512 == 0) << at // 512 % 8 for at, byte in enumerate(data))


def skip_segments(member: Member) -> Path:
    shutil.copy(segment(member), log_directory(member) / f"{7:016x}-{1000:016x}.wal")
    return log_directory(member)


def delete_backend(member: Member) -> Path:
    shutil.rmtree(backend(member))
    return backend(member)


def delete_current(member: Member) -> Path:
    current(member).unlink()
    return current(member)


ERRORS: dict[str, tuple[Callable[[Member], Path], list[str]]] = {
    **{fault: (FAULTS[fault], []) for fault in FAULTS if fault not in (WIPED, OLDER)},
    LOG: (FAULTS[LOG], ["at offset", "checksum mismatch"]),
    "deleted log": (FAULTS["deleted log"], ["member/backend"]),
    "empty log": (rewrite(segment, lambda _: b""), ["offset 0"]),
    "gap in the log": (skip_segments, ["the segment before it is missing"]),
    "deleted backend": (delete_backend, ["is missing, but there is a WAL", "from a backup"]),
    "random meta pages": (randomize(lambda number, _: number < 2), []),
    "random other pages": (randomize(lambda number, _: number >= 2), []),
    "random rows": (randomize(lambda _, page: b"BALANCE" in page), []),
    "flipped bits in every page": (rewrite(database, flip_everywhere), ["is damaged"]),
    "truncated meta pages": (rewrite(database, lambda data: data[: BLOCK_BYTES + 10]), []),
    "dangling CURRENT": (rewrite(current, lambda _: b"00000007\n"), []),
    "malformed CURRENT": (rewrite(current, lambda _: b"nonsense"), []),
    "empty CURRENT": (rewrite(current, lambda _: b""), []),
    "deleted CURRENT": (delete_current, ["is missing"]),
}


@pytest.mark.parametrize("fault", ERRORS, ids=lambda fault: fault.replace(" ", "-"))
def test_the_error_names_the_damaged_file(stopped: Member, fault: str) -> None:
    damage, words = ERRORS[fault]
    damaged = damage(stopped)
    error = fatal_error(stopped)
    assert [each for each in (str(damaged), *words) if each not in error] == [], error
    assert (INTACT in error) == ("log" in fault or "CURRENT" in fault), error
    assert not (stopped.data_dir / "member" / "DAMAGED").exists()


@pytest.mark.parametrize("share", [0.0, 0.9])
def test_the_error_locates_damage_in_the_log(stopped: Member, share: float) -> None:
    path = segment(stopped)
    flipped = int(share * disks.end_of_data(path)) + 8
    disks.flip(path, flipped, bit=2)
    contents = path.read_bytes()
    (offset,) = re.findall(rf"{path.name} at offset (\d+)", fatal_error(stopped))
    assert int(offset) <= flipped
    assert path.read_bytes() == contents


def test_the_database_of_another_cluster(stopped: Member, new_cluster: NewCluster) -> None:
    (other,) = new_cluster(1).start()
    write(other, "")
    assert other.stop() == 0
    shutil.copytree(backend(other), delete_backend(stopped))
    error = fatal_error(stopped)
    assert str(backend(stopped)) in error and str(log_directory(stopped)) in error
    assert "belongs to cluster" in error


def test_the_scrub_finds_damage_in_a_row_that_nobody_reads(new_cluster: NewCluster) -> None:
    (member,) = new_cluster(1, scrub_interval="200ms").start()
    write(member, VALUE)
    wait_until("a scrub", lambda: member.client.metrics()["esker_scrubs_total"] > 0)
    damaged = FAULTS[VALUE](member)
    assert member.wait_exit() == 1
    assert f"{damaged} is damaged: row" in member.log()
    assert "Traceback" not in member.log()
