"""Every storage fault: repaired if the others have a quorum, and explained if they do not."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.cluster import eskerctl
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member, wait_until
from tests.cluster.storage_faults import (
    FAULTS,
    OLDER,
    WIPED,
    WRITES,
    all_vote,
    crash,
    read,
    restart,
    write,
)
from tests.cluster.test_tls import secure_cluster

pytestmark = pytest.mark.timeout(180)

VALUE, LOG, TAIL = "flipped bit in a value", "flipped bit in the log", "zeroed tail of the log"
VISIBLE = [fault for fault in FAULTS if fault not in (WIPED, OLDER)]
"""The faults that a member can notice without a peer."""


def cases(all_cases: Iterable[str], *, gate: Iterable[str] = ()) -> list[object]:
    return [
        pytest.param(
            case, id=case.replace(" ", "-"), marks=[pytest.mark.gate] if case in gate else []
        )
        for case in all_cases
    ]


def check_repair(cluster: Cluster, victim: Member, fault: str) -> None:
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


@pytest.mark.parametrize("fault", cases(FAULTS, gate=[WIPED]))
def test_a_follower_is_repaired(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster()
    check_repair(cluster, crash(cluster, "follower", fault), fault)


@pytest.mark.parametrize("fault", cases(FAULTS, gate=[VALUE]))
def test_a_leader_is_repaired(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster()
    check_repair(cluster, crash(cluster, "leader", fault), fault)


@pytest.mark.parametrize("fault", cases([WIPED]))
def test_repair_over_tls(tmp_path: Path, fault: str) -> None:
    with secure_cluster(tmp_path / "cluster", Authority(tmp_path), clients=False) as cluster:
        check_repair(cluster, crash(cluster, "follower", fault), fault)


@pytest.mark.parametrize("fault", cases([LOG, WIPED]))
def test_repair_with_a_separate_log_directory(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster()
    for member in cluster:
        member.flags["wal-dir"] = str(member.directory / "other disk")
    check_repair(cluster, crash(cluster, "follower", fault), fault)


@pytest.mark.parametrize("fault", cases([WIPED]))
def test_repair_of_a_member_that_once_joined(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster()
    victim = crash(cluster, "follower", fault)
    victim.flags["initial-cluster-state"] = "existing"
    check_repair(cluster, victim, fault)


@pytest.mark.parametrize("fault", cases([VALUE, "deleted log"]))
def test_repair_of_a_member_that_lists_only_itself(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster()
    victim = crash(cluster, "leader", fault)
    victim.flags["initial-cluster"] = f"{victim.name}={victim.peer_url}"
    check_repair(cluster, victim, fault)


def test_repeated_repairs_back_off(new_cluster: NewCluster) -> None:
    cluster = new_cluster()
    victim = crash(cluster, "follower", LOG)
    repairs = 0
    while "it was just repaired; waiting" not in "".join(member.log() for member in cluster):
        victim.kill()
        FAULTS["deleted log"](victim)
        assert restart(cluster, victim, LOG, 90).seconds is not None
        repairs += 1
    kept = {path.suffix for path in victim.data_dir.glob("member/*.damaged-*")}
    assert kept == {f".damaged-{repairs}"}
    metric = f'esker_member_repairs_total{{peer="{victim.peer_url}"}}'
    assert [member.client.metrics()[metric] for member in cluster] == [repairs] * 3


# Without a quorum


def check_advice(member: Member, damaged: Path, fault: str) -> list[str]:
    """Check the last line of the log, and return the arguments of the restore that it advises."""
    assert "Traceback" not in member.log()
    line = member.log_tail(1)
    assert str(damaged) in line
    assert ("The database is intact" in line) == ("log" in fault)
    (command,) = re.findall(r"`eskerctl (snapshot restore .*?)`", line)
    return shlex.split(command)


def follow(member: Member, restore: list[str]) -> None:
    """Run the restore, and start the member from its result."""
    names = {"BACKUP": "backup.db", "NEW_DIRECTORY": "new", "NEW_WAL_DIRECTORY": "new wal"}
    paths = {word: str(member.directory / name) for word, name in names.items()}
    eskerctl.ok(*(paths.get(word, word) for word in restore), at=member.client_url)
    member.flags["data-dir"] = paths["NEW_DIRECTORY"]
    if "wal-dir" in member.flags:
        member.flags["wal-dir"] = paths["NEW_WAL_DIRECTORY"]
    member.start()
    member.wait_healthy()
    assert read(member) == WRITES
    assert [each["peerURLs"] for each in member.client.members()] == [[member.peer_url]]
    member.client.put(b"after", b"the restore")


def back_up(member: Member) -> None:
    (member.directory / "backup.db").write_bytes(b"".join(member.client.snapshot()))


def check_lone_member(member: Member, fault: str, **flags: str) -> None:
    write(member, fault)
    back_up(member)
    member.stop()
    damaged = FAULTS[fault](member)
    member.flags |= flags
    member.start()
    assert member.wait_exit(60) == 1
    assert not (member.data_dir / "member" / "DAMAGED").exists()
    follow(member, check_advice(member, damaged, fault))


@pytest.mark.parametrize("fault", cases(VISIBLE, gate=[TAIL]))
def test_a_lone_member_exits_with_advice(new_cluster: NewCluster, fault: str) -> None:
    check_lone_member(new_cluster(1).start()[0], fault)


def test_the_advice_covers_a_separate_log_directory(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    check_lone_member(new_cluster(1, wal_dir=tmp_path / "other disk").start()[0], LOG)


def test_a_new_cluster_cannot_be_forced_from_damaged_data(new_cluster: NewCluster) -> None:
    check_lone_member(new_cluster(1).start()[0], LOG, **{"force-new-cluster": "true"})


def wait_for_advice(member: Member) -> None:
    member.start()
    wait_until("it gives advice", lambda: "no leader has replaced it" in member.log_tail(1))


@pytest.mark.parametrize("fault", cases(VISIBLE))
def test_the_last_member_waits_with_advice(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster().start()
    last = cluster[0]
    write(last, fault)
    back_up(last)
    for member in cluster:
        member.kill()
    damaged = FAULTS[fault](last)
    wait_for_advice(last)
    restore = check_advice(last, damaged, fault)
    assert last.stop() == 0
    assert not list(last.data_dir.glob("member/*.damaged-*"))
    follow(last, restore)


@pytest.mark.parametrize("fault", cases([VALUE, WIPED]))
def test_a_repair_continues_when_the_quorum_returns(new_cluster: NewCluster, fault: str) -> None:
    cluster = new_cluster()
    victim = crash(cluster, "follower", fault)
    away = cluster.wait_leader()
    away.kill()
    FAULTS[fault](victim)
    wait_for_advice(victim)
    assert victim.stop() == 0, "SIGTERM ends the wait"
    away.start()
    outcome = restart(cluster, victim, fault, 90)
    assert outcome.seconds is not None and outcome.wrong_reads == 0, outcome


def test_the_only_intact_member_starts_a_new_cluster(new_cluster: NewCluster) -> None:
    cluster = new_cluster()
    victim = crash(cluster, "follower", LOG)
    intact = cluster.wait_leader()
    for member in cluster:
        member.kill()
    FAULTS[LOG](victim)
    wait_for_advice(victim)
    assert "--force-new-cluster" in victim.log_tail(1)
    intact.flags["force-new-cluster"] = "true"
    intact.start()
    intact.wait_healthy()
    victim.stop()
    victim.data_dir.rename(victim.directory / "kept")
    intact.client.call("cluster/member/add", {"peerURLs": [victim.peer_url]})
    cluster.members[:] = intact, victim
    victim.flags["initial-cluster"] = ",".join(f"{m.name}={m.peer_url}" for m in cluster)
    victim.flags["initial-cluster-state"] = "existing"
    cluster.start()
    wait_until("both vote", lambda: all_vote(cluster))
    assert read(victim) == WRITES
