"""What the simulation cannot show of docs/self-repair.md and docs/restore.md: real files and
ports, the command `esker recover`, and that the commands in a member's log work as printed.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from esker.node.files.restore import revision_by_clock
from esker.process.launcher import initial_cluster
from tests.cluster import eskerctl
from tests.cluster.backups import BackupProcess
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.json_client import ApiError, b64
from tests.cluster.logins import CHEAP, switch_on
from tests.cluster.operating import (
    change_member,
    doctor_finds,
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
from tests.waiting import wait_until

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
    change_member(via, "cluster/member/remove", gone.id)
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
    advice = doctor_finds("member-sealed", survivor, returning)["solution"]
    assert advice.removesuffix(".") in says(returning, "may hold the only copy")
    assert advice.removesuffix(".") in returning.client.send("GET", "/readyz")[1].decode()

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
    follow(doctor_finds("member-waiting", via)["solution"], "eskerctl member update")
    member.wait_healthy()


def test_a_cluster_whose_addresses_have_all_changed_says_how_to_recover(filled: Cluster) -> None:
    for member in filled:
        member.stop()
        member.peer_url, member.client_url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    for member in filled:
        member.flags["initial-cluster"] = initial_cluster(filled)
        member.start()
    output = ""
    for member in filled:
        advice = doctor_finds("member-waiting", member, words="recover")["solution"]
        assert "member update" not in advice
        with suppress(subprocess.CalledProcessError):  # Another member may have more writes.
            output = follow(advice, "esker recover")
            break
    assert all(f"to {member.peer_url}\n" in output for member in filled)
    wait_whole(filled)


@pytest.mark.gate
def test_doctor_passes_on_the_advice_if_all_members_wait(new_cluster: NewCluster) -> None:
    *started, missing = cluster = new_cluster()
    for member in started:
        member.start()
    for member in started:  # Each opens its port in its own time.
        doctor_finds("member-waiting", member)
    found = doctor_finds("member-waiting", *cluster, words="n3 does not respond")
    assert found["severity"] == "critical" and "other initial members" in found["what"]
    assert doctor_finds("member-down", *cluster)["members"] == [missing.client_url]


def test_doctor_needs_no_login_to_find_a_lost_quorum(new_cluster: NewCluster) -> None:
    survivor, wiped, lost = cluster = new_cluster(**CHEAP).start()
    switch_on(cluster)
    lost.kill()
    wiped.kill()
    wiped.wipe()
    wiped.start()
    says(wiped, "` beside n1")
    done = eskerctl.run("doctor", "--user=root:unchecked", at=eskerctl.all_of(cluster))
    assert done.code == 1 and "` beside n1" in done.out
    assert f"[no-leader]\n         Members: {survivor.client_url}\n" in done.out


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
    doctor_finds("member-waiting", survivor, words="` beside n1")
    assert doctor_finds("quorum-lost", survivor)["solution"].startswith(
        f"Start {lost.client_url}. "
    )
    assert recover(survivor, "--lost=n3", answer="yes\n").returncode == 0
    survivor.client.close()
    assert has_writes(survivor)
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


def test_a_snapshot_that_is_foreign_or_open_needs_its_own_flag(new_cluster: NewCluster) -> None:
    """The other cluster ran at the same address, with the same flags."""
    (member,) = cluster = new_cluster(1, **CHEAP).start()
    member.client.put(b"env", b"staging")
    foreign = save(member).rename(member.directory / "foreign.db")
    member.stop()
    member.wipe()
    cluster.start()
    for key in (b"env", b"other"):
        member.client.put(key, b"production")
    own = save(member)
    switch_on(cluster)

    refused = recover(member, f"--snapshot={foreign}", "--yes")
    assert refused.returncode == 1
    assert refused.stderr.endswith("add --allow-other-cluster --allow-no-auth\n")
    rows = [line.split() for line in refused.stdout.splitlines()[2:]]
    assert rows == [
        ["revision", "2", "3"],
        ["keys", "1", "2"],
        ["users", "0", "3"],
        ["authentication", "off", "on"],
    ]
    assert recover(member, f"--snapshot={own}", "--yes").stderr.endswith("add --allow-no-auth\n")
    assert "stopping" not in member.log() and os.listdir(member.data_dir) == ["member"]

    flags = "--allow-other-cluster", "--allow-no-auth"
    assert recover(member, f"--snapshot={foreign}", "--yes", *flags).returncode == 0
    member.token = ""
    wait_until("it serves", lambda: bool(member.connect().get(b"env")))
    assert member.connect().get(b"env").value == b"staging"


def test_a_cluster_that_has_begun_again_takes_its_old_snapshot(new_cluster: NewCluster) -> None:
    (member,) = cluster = new_cluster(1).start()
    write(member, "")
    snapshot = save(member)
    member.stop()
    member.wipe()
    cluster.start()
    assert recover(member, f"--snapshot={snapshot}", "--yes").returncode == 0
    wait_until("it has the data", lambda: has_writes(member))


@pytest.mark.parametrize("how", ["by hand", "recover", "recover, from before the quota"])
def test_a_restore_keeps_the_quota(new_cluster: NewCluster, how: str) -> None:
    (member,) = cluster = new_cluster(1, quota_backend_bytes=1 << 20).start()
    snapshot = save(member)
    eskerctl.ok("quota", "64MiB", at=member.client_url)
    for number in range(4):
        member.client.put(b"%d" % number, b"x" * 500_000)
    if "before" not in how:
        save(member)
    if how == "by hand":
        member.stop()
        member.wipe()
        restore(member, snapshot, member)
    else:
        assert recover(member, f"--snapshot={snapshot}", "--yes").returncode == 0
    cluster.start()
    assert int(member.client.status()["dbSizeQuota"]) == 64 << 20
    assert member.client.put(b"one more", b"x" * 500_000)


def test_restores_in_quick_succession_repeat_no_revision(new_cluster: NewCluster) -> None:
    """No member remembers the revisions before any of these restores."""
    first, _ = cluster = new_cluster(2).start()
    oldest = save(first).rename(first.directory / "oldest.db")
    assert recover(first, "--yes", f"--snapshot={oldest}").returncode == 0
    first.client.close()
    for snapshot in (save(first), oldest, None):
        seen = first.client.revision()
        for member in cluster:
            member.kill()
        for member in cluster:
            member.wipe()
            if snapshot:
                restore(member, snapshot, *cluster)
        cluster.start()
        if not snapshot:
            assert recover(first, "--yes", f"--snapshot={oldest}").returncode == 0
            cluster.wait_healthy()
        (revision,) = {member.client.revision() for member in cluster}
        assert revision > seen


def test_a_restored_member_that_goes_on_alone_is_bumped_once(new_cluster: NewCluster) -> None:
    first, second = cluster = new_cluster(2).start()
    assert recover(first, "--yes", f"--snapshot={save(first)}").returncode == 0
    first.client.close()
    snapshot = save(first)
    for member in cluster:
        member.kill()
        member.wipe()
    restore(first, snapshot, *cluster)
    restore(second, snapshot, second)
    first.start()
    second.start()
    wait_until("it goes on alone", lambda: recover(first, "--yes", "--lost=n2").returncode == 0)
    assert first.client.revision() <= revision_by_clock()


def test_a_restore_does_not_keep_a_lower_quota(alone: Member) -> None:
    for number in range(4):
        alone.client.put(b"%d" % number, b"x" * 500_000)
    snapshot = save(alone)
    alone.client.delete(b"\0", b"\0")
    eskerctl.ok("quota", "1MiB", at=alone.client_url)
    assert recover(alone, f"--snapshot={snapshot}", "--yes").returncode == 0
    wait_until("it takes writes", lambda: bool(alone.connect().put(b"one more", b"")))


@pytest.mark.parametrize("line", ["Go ahead?", "Stopping n1", "Starting the new cluster"])
def test_an_interrupted_restore_kills_no_member(filled: Cluster, line: str) -> None:
    first, pipe = filled[0], subprocess.PIPE
    command = recover_command(
        first, f"--snapshot={save(first)}", *["--yes"] * (line != "Go ahead?")
    )
    first.client.put(b"after", b"the snapshot")
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        printed = ""
        while line not in printed:
            printed += (character := process.stdout.read(1))
            assert character, printed
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 1 and "interrupted" in process.stderr.read()
    wait_until("it has ended", lambda: recover(first, "--yes").returncode == 0, 60)
    wait_whole(filled)
    assert first.client.get(b"after") or line == "Starting the new cluster"
    assert os.listdir(first.data_dir) == ["member"]
