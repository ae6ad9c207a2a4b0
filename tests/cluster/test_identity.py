"""What the simulation cannot show of docs/self-repair.md and docs/restore.md: real files and
ports, the command `esker recover`, and that the commands in a member's log work as printed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from esker.launcher import initial_cluster
from tests.cluster import eskerctl
from tests.cluster.backups import BackupProcess
from tests.cluster.client import ApiError, b64
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member, free_port, wait_until
from tests.cluster.logins import CHEAP, switch_on
from tests.cluster.operating import (
    eventually,
    follow,
    has_writes,
    recover,
    recover_command,
    restore,
    save,
    says,
    use_settings,
    wait_whole,
)
from tests.cluster.storage_faults import FAULTS, write

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def filled(cluster: Cluster) -> Cluster:
    write(cluster[0], "")
    cluster.wait_same_history()
    return cluster


@pytest.mark.gate
def test_a_member_without_its_state_responds_only_to_probes(new_cluster: NewCluster) -> None:
    cluster = new_cluster(**CHEAP).start()
    switch_on(cluster)
    wiped, healthy = cluster.followers()
    wiped.client.put(b"secret", b"v")
    wiped.kill()
    wiped.wipe()
    wiped.start(failpoints="install.before_current=sleep(60000)")
    anyone = wiped.connect()
    anyone.token = ""
    wait_until("it waits for its copy", lambda: b"a copy" in anyone.send("GET", "/readyz")[1])

    pages = {"/livez": 200, "/version": 200, "/readyz": 503, "/health": 503, "/debug/vars": 503}
    assert {page: anyone.send("GET", page)[0] for page in pages} == pages
    assert anyone.metrics()["esker_member_waiting"] == 1
    for path, body in {
        "kv/range": {"key": b64(b"secret"), "serializable": True},
        "maintenance/snapshot": {},
        "cluster/member/remove": {"ID": healthy.id},
    }.items():
        with pytest.raises(ApiError, match="waiting for a copy"):
            anyone.call(path, body)
    assert "is waiting" in eskerctl.run("get", "secret", "--consistency=s", at=wiped.client_url).err
    assert len(healthy.client.members()) == 3


@pytest.mark.gate
def test_a_repair_is_visible_and_keeps_the_name(filled: Cluster) -> None:
    leader, member = filled.wait_leader(), filled.followers()[0]

    def doctor() -> eskerctl.Done:
        # In a shorter sample, the repair's own writes look like growth that will fill the quota.
        return eskerctl.run("doctor", "--seconds=2", at=leader.client_url)

    for failpoints in ("install.before_current=sleep(60000)", ""):
        member.kill()
        member.wipe()
        member.start(failpoints=failpoints)
        if failpoints:
            says(leader, "replaced a member")
            assert sorted(each["name"] for each in leader.client.members()) == ["n1", "n2", "n3"]
            assert (done := doctor()).code == 0 and "[repairing]" in done.out
    wait_whole(filled)
    assert "has needed 2 repairs" in doctor().out


def test_a_member_that_loses_its_log_while_running_repairs_itself(filled: Cluster) -> None:
    leader = filled.wait_leader()
    shutil.rmtree(leader.data_dir / "member/wal")
    says(leader, "moved the old files aside")
    wait_whole(filled)
    assert list(leader.data_dir.glob("member/backend.damaged-1/*/data.mdb"))


def test_directories_that_are_moved_away_leave_time_for_a_restore(filled: Cluster) -> None:
    """The first member is waiting for a repair, and the others are running."""
    snapshot, first = save(filled[0]), filled[0]
    first.client.put(b"after", b"the snapshot")
    first.stop()
    FAULTS["deleted log"](first)
    for member in filled.running():
        member.data_dir.rename(member.directory / "before")
    first.start()
    says(first, "no leader has replaced it")
    first.data_dir.rename(first.directory / "before")
    advice = [says(member, "Move it back") for member in filled]
    assert not any(member.data_dir.exists() for member in filled)
    for line in advice:
        follow(line, "mkdir")
    (first.data_dir / "restoring").mkdir()
    follow(says(first, "has not finished"), "rm")
    restore(first, snapshot, *filled)
    wait_whole(filled)
    assert first.client.get(b"after") is None


def test_the_files_of_a_lone_member_must_belong_together(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster = new_cluster(1, wal_dir=tmp_path / "volume")
    member = cluster.start()[0]
    member.stop()
    earlier = member.data_dir.rename(tmp_path / "earlier")
    member.start()
    assert member.wait_exit() == 1 and not member.data_dir.exists()
    shutil.rmtree(tmp_path / "volume")
    write(cluster.start()[0], "")
    by_hand = Member(member.name, tmp_path / "by hand")
    by_hand.data_dir = member.data_dir
    by_hand.start()
    assert by_hand.wait_exit() == 1 and "in use by another process" in by_hand.log()
    member.stop()
    current = member.data_dir.rename(tmp_path / "current")
    member.data_dir = earlier
    member.start()
    assert member.wait_exit() == 1 and "belong to different clusters" in member.log()
    member.data_dir = current
    assert has_writes(cluster.start()[0])


def test_a_removed_member_exits_as_etcd_does(filled: Cluster) -> None:
    gone, via = filled.followers()
    eventually(via, "cluster/member/remove", gone.id)
    assert gone.wait_exit() == 0
    gone.start()
    assert gone.wait_exit() == 1
    advice = says(gone, "To add it again")
    follow(advice, "mv")
    use_settings(gone, follow(advice, "eskerctl member add", via))
    gone.start()
    wait_until("it has a copy", lambda: has_writes(gone))


def test_a_member_is_replaced_by_hand_if_self_repair_is_off(filled: Cluster) -> None:
    member = filled[0]
    member.kill()
    FAULTS["flipped bit in a value"](member)
    member.flags["self-repair"] = "false"
    member.start()
    assert member.wait_exit() == 1
    advice = says(member, "because --self-repair=false is set")
    follow(advice, "mv")
    use_settings(member, follow(advice, "eskerctl member replace", filled[1]))
    member.start()
    wait_whole(filled)


def test_etcd_s_runbook_for_quorum_loss(filled: Cluster) -> None:
    """A lost member returns with a write of its own, which is then read and given up."""
    survivor, returning, _ = filled
    number = survivor.id
    survivor.stop()
    returning.wait_healthy()
    returning.client.put(b"only", b"there")
    for member in filled:
        member.kill()
    survivor.flags["force-new-cluster"] = "true"
    survivor.start()
    survivor.wait_healthy()
    assert [int(each["ID"]) for each in survivor.client.members()] == [number]
    returning.start()
    advice = says(returning, "may hold the only copy")

    copy = Member("copy", returning.directory / "copy")
    shutil.copytree(returning.data_dir, copy.data_dir)
    copy.flags = {"force-new-cluster": "true"}
    copy.start()
    try:
        copy.wait_healthy()
        assert copy.client.get(b"only")
        both = f"{survivor.client_url},{copy.client_url}"
        assert "2 separate clusters" in eskerctl.run("doctor", "--seconds=0.1", at=both).out
    finally:
        copy.end()

    follow(advice, "mv")
    follow(advice, "eskerctl member add")
    wait_until("it has a copy", lambda: has_writes(returning))


def test_a_member_that_has_moved_says_how_to_update_it(filled: Cluster) -> None:
    member, via = filled.followers()
    member.stop()
    member.peer_url = f"http://127.0.0.1:{free_port()}"
    del member.flags["initial-cluster"]
    member.start()
    follow(says(member, "If it has moved"), "eskerctl member update", via)
    member.wait_healthy()


@pytest.mark.gate
def test_recover_asks_first_and_happens_once(filled: Cluster) -> None:
    survivor, wiped, lost = filled
    lost.kill()
    wiped.kill()
    wiped.wipe()
    wiped.start()
    says(wiped, "asking the cluster to replace")
    assert "--lost n3" in recover(survivor).stderr
    declined = recover(survivor, "--lost=n3")
    assert declined.returncode == 1 and "n3: is lost" in declined.stdout
    assert not (survivor.data_dir / "member/DIVERGED").exists()
    assert "[member-waiting]" in eskerctl.run("doctor", "--seconds=0.1", at=survivor.client_url).out
    assert recover(survivor, "--lost=n3", answer="yes\n").returncode == 0
    wait_until("it serves again", lambda: has_writes(survivor))
    assert "nothing to recover" in recover(survivor, "--lost=n3", "--yes").stdout
    wait_whole(filled.start())


def test_recover_restores_from_the_backup(new_cluster: NewCluster, tmp_path: Path) -> None:
    cluster, address = new_cluster(), f"127.0.0.1:{free_port()}"
    first = cluster[0]
    first.flags["wal-dir"] = str(tmp_path / "wal")
    write(cluster.start()[0], "")
    url, flag = f"http://{address}/snapshot", f"--listen-restore={address}"
    with BackupProcess(tmp_path / "backup", cluster.endpoints, tmp_path / "log", flag) as backup:
        backup.wait_for(point := first.client.revision())
        backup.wait_for(seen := first.client.put(b"mistake", b"v"))
        truncated = save(first)
        os.truncate(truncated, 5000)
        for snapshot in (f"{url}?to=999999", truncated, tmp_path / "missing"):
            refused = recover(first, f"--snapshot={snapshot}", "--yes")
            assert refused.returncode == 1 and "Traceback" not in refused.stderr
        assert "stopping" not in first.log()
        assert recover(first, f"--snapshot={url}?to={point}", "--yes").returncode == 0
    wait_whole(cluster)
    assert first.client.get(b"mistake") is None and first.client.revision() > seen
    assert sorted(os.listdir(tmp_path / "wal")) == ["wal", "wal.damaged-1"]
    assert os.listdir(first.data_dir) == ["member"]


def test_recover_restores_only_its_own_snapshot(new_cluster: NewCluster) -> None:
    (member,) = new_cluster(1).start()
    snapshot, pipe = f"--snapshot={save(member)}", subprocess.PIPE
    member.client.put(b"after", b"the snapshot")
    with ExitStack() as stack:
        runs, command = [], recover_command(member, snapshot)
        for _ in range(2):
            runs.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True))
            assert "Restore" in stack.enter_context(runs[-1]).stdout.readline()
        assert "nothing has changed" in runs[0].communicate("yes\n")[1]
    assert member.client.get(b"after") and os.listdir(member.data_dir) == ["member"]


def test_settings_of_the_last_release_name_their_replacement(new_cluster: NewCluster) -> None:
    (member,) = cluster = new_cluster(1)
    spec = member.directory / "spec.yaml"
    spec.write_text(f"members: {initial_cluster(cluster)}\nsurvivor: n1\n")
    member.flags["cluster-spec"] = str(spec)
    member.start()
    assert member.wait_exit() == 1 and "esker recover" in member.log()
    member.start(environment={"ESKER_VOTERS_FILE": "/tmp/voters.json"})
    assert member.wait_exit() == 2 and "Remove it from the pod" in member.log()
