"""`esker rehearse` beside a running etcd says what the switch then does."""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from esker.node.storage import adoption
from esker.process.launcher import COMMAND, initial_cluster
from esker.rehearsal.verdicts import RESULTS
from tests.cluster.adopting import (
    also_in_the_gate,
    digests,
    has_color,
    hash_of,
    on_each_etcd,
    overwrite,
    switch,
)
from tests.cluster.backups import ModelWriter, restore_into
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, environment, ok
from tests.cluster.etcd_programs import (
    ANY_ETCD,
    REFERENCE,
    Programs,
    needs_etcd,
    needs_reference,
    started,
)
from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.operating import newcomer, save, says, use_settings
from tests.cluster.secure import secure_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(240), needs_etcd]

REHEARSE = (COMMAND[0], "-m", "esker", "rehearse")
UNPRIVILEGED = ("setpriv", "--bounding-set=-dac_override") if os.geteuid() == 0 else ()


def start_rehearsal(member: Member, *options: str, prefix=()) -> subprocess.Popen[str]:
    (scratch := member.directory / "scratch").mkdir(exist_ok=True)
    return subprocess.Popen(
        [*prefix, *REHEARSE, *member.options(), *options],
        env=environment(TMPDIR=str(scratch)),
        stdin=subprocess.DEVNULL,
        start_new_session=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def rehearse(member: Member, status: int, *options: str, prefix=()) -> str:
    with start_rehearsal(member, *options, prefix=prefix) as process:
        output = process.communicate()[0]
    assert process.returncode == status and "Traceback" not in output, output
    assert not os.listdir(member.directory / "scratch")
    return output


def serving(new_cluster: NewCluster, size: int = 1, **flags: object) -> Cluster:
    cluster = started(new_cluster(size, **flags), ANY_ETCD)
    cluster[0].client.put(b"color", b"red")
    return cluster


@also_in_the_gate
def test_a_busy_cluster_is_ready_and_then_switches(new_cluster: NewCluster, etcd: Programs) -> None:
    cluster = started(new_cluster(snapshot_count=50, max_wals=7), etcd)
    with ModelWriter(cluster, 1, []) as writer:
        wait_until("some writes", lambda: writer.revision > 100, 60)
        cluster[0].client.compact(50)
        output = rehearse(cluster[1], 0)
    assert output.startswith("n2 is ready")
    results = re.findall(r"(?m)^\w+: (\w+): ", output)
    assert results == sorted(results, key=RESULTS.index) and {"ok", "note"} <= {*results}
    assert "--max-wals has no effect" in output and "Writes will pause for about" in output
    found = re.search(r"has (\d+) at revision (\d+), like etcd on n1, n2, n3", output)
    assert found, output
    assert sorted(os.listdir(cluster[1].data_dir)) == ["member"]
    switch(cluster)
    cluster.wait_healthy()
    assert hash_of(cluster[1], f"--rev={found[2]}") == int(found[1])
    assert output.splitlines()[-1] in says(cluster[1], "To go back to etcd")


@on_each_etcd
def test_an_idle_cluster_is_not_changed(new_cluster: NewCluster, etcd: Programs) -> None:
    """It has compacted its last revision, a delete. etcd treats the hash of that specially."""
    cluster = new_cluster(2)
    cluster[0].flags["wal-dir"] = str(cluster[0].directory / "wal")
    member, _ = started(cluster, etcd)
    for command in ("put a 1", "put b 2", "del a", "compaction 4 --physical"):
        ok(*command.split(), at=member.client_url)
    index, log = member.client.status()["raftIndex"], digests(member.directory / "wal")
    assert "like etcd on n1, n2" in rehearse(member, 0)
    assert member.client.status()["raftIndex"] == index
    assert digests(member.directory / "wal").keys() == log.keys()


@on_each_etcd
def test_with_tls_and_users(tmp_path: Path, etcd: Programs) -> None:
    authority = Authority(tmp_path / "tls")
    certificate, key = authority.issue("root")
    tls = f"--cacert={authority.certificate}", f"--cert={certificate}", f"--key={key}"
    with secure_cluster(tmp_path, authority) as cluster:
        at = all_of(started(cluster, etcd))
        for command in ("user add root:secret", "user grant-role root root", "auth enable"):
            ok(*command.split(), *tls, at=at)
        assert "root role" in rehearse(cluster[0], 2)
        assert "authentication failed" in rehearse(cluster[0], 2, "--user=root:wrong")
        assert "certificates: ok" in rehearse(cluster[0], 0, "--user=root:secret")
        assert "like etcd on n1, n2, n3" in rehearse(cluster[1], 0, *tls)


def test_a_certificate_that_only_etcd_accepts(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "tls")
    weak = str(tmp_path / "weak.crt"), str(tmp_path / "weak.key")
    command = ["openssl", "req", "-x509", "-newkey", "rsa:1024", "-nodes", "-subj", "/CN=weak"]
    subprocess.run([*command, "-out", weak[0], "-keyout", weak[1]], check=True, capture_output=True)
    with secure_cluster(tmp_path, authority, 1, clients=False) as cluster:
        (member,) = cluster
        member.flags |= {"peer-cert-file": weak[0], "peer-key-file": weak[1]}
        started(cluster, ANY_ETCD)
        assert f"certificates: FAILED: --peer-cert-file {weak[0]}" in rehearse(member, 1)
        switch(cluster)
        assert member.wait_exit() == 1 and "cannot load the certificate" in member.log()


def test_a_peer_certificate_for_another_address(tmp_path: Path) -> None:
    """The members listen on the addresses in their certificates, but connect from 127.0.0.1."""
    authority, skip = Authority(tmp_path / "tls"), "experimental-peer-skip-client-san-verification"
    usage = subprocess.run([ANY_ETCD.etcd, "--help"], capture_output=True, check=False)
    if f"--{skip}".encode() not in usage.stdout + usage.stderr:
        skip = skip.removeprefix("experimental-")
    with secure_cluster(tmp_path, authority, 2, clients=False) as cluster:
        for member in cluster:
            member.peer_url = member.peer_url.replace("127.0.0.1", "127.0.0.2")
            authority.issue(member.name, host="", address="127.0.0.2")
        for member in cluster:
            member.flags |= {"initial-cluster": initial_cluster(cluster), skip: "true"}
        first, _ = started(cluster, ANY_ETCD)
        rehearse(first, 0)
        for member in cluster:
            del member.flags[skip]
        (failure,) = re.findall("FAILED: .*", rehearse(first, 1))
        assert "from 127.0.0.1" in failure
        switch(cluster)
        says(first, "rejected 127.0.0.1")


def test_v2_keys_must_be_given_up(new_cluster: NewCluster) -> None:
    usage = subprocess.run([ANY_ETCD.etcd, "--help"], capture_output=True, check=False)
    if b"--enable-v2" not in usage.stdout + usage.stderr:
        pytest.skip("this etcd has no v2 API")
    (member,) = serving(new_cluster, enable_v2="true")
    rehearse(member, 0)
    urlopen(Request(f"{member.client_url}/v2/keys/old", b"value=1", method="PUT")).close()
    assert "--drop-v2-keys" in rehearse(member, 1)
    rehearse(member, 0, "--drop-v2-keys")


# -- Each way in which the adoption refuses. These faults leave etcd running.


def link_the_wal(member: Member) -> None:
    link = member.data_dir / "member/wal"
    link.symlink_to(link.rename(member.directory / "disk"))


def grow_the_database(member: Member) -> None:
    database = member.data_dir / "member/snap/db"
    os.truncate(database, shutil.disk_usage(database).free)  # The file is sparse.


def accuse(member: Member) -> None:
    member.client.call("maintenance/alarm", {"action": 1, "memberID": member.id, "alarm": 2})


def interrupt_an_adoption(member: Member) -> None:
    for name in ("etcd", "member"):
        (member.data_dir / "adopting" / name).mkdir(parents=True)


def damage_the_wal(member: Member) -> None:
    member.client.put(b"later", b"x" * 2000)
    overwrite(next(member.data_dir.glob("member/wal/*.wal")), b"color", b"colon")


def damage_a_row(member: Member) -> None:
    path = member.data_dir / "member/snap/db"
    wait_until("etcd has stored it", lambda: b"\x05color" in path.read_bytes())
    with path.open("r+b") as file:  # etcd has mapped it, so it must not shrink.
        for found in re.finditer(b"\x05color", file.read()):
            os.pwrite(file.fileno(), b"\x7f", found.start())


REFUSALS: dict[str, Callable[[Member], object]] = {
    "has both etcd's database and esker's": lambda m: (m.data_dir / "member/backend").mkdir(),
    "CORRUPT alarm for this member": accuse,
    "cannot write to": lambda m: m.data_dir.chmod(0o500),
    "has etcd's WAL, but": lambda m: (m.data_dir / "member/snap/db").unlink(),
    "is a link or a mount point": link_the_wal,
    "of free space in": grow_the_database,
    "an adoption was interrupted": interrupt_an_adoption,
    "is damaged at byte": damage_the_wal,
    "there is no WAL": lambda m: shutil.rmtree(m.data_dir / "member/wal"),
    "'key' is damaged": damage_a_row,
}
NOT_PREDICTED = {
    "etcd is running in": "that is how a rehearsal begins",
    "an adoption has lost": "etcd cannot be running in such a directory",
    "cannot adopt etcd's data": "it only wraps the errors of damaged files",
}


@pytest.mark.parametrize("refusal", REFUSALS)
def test_it_predicts_a_refusal(new_cluster: NewCluster, refusal: str) -> None:
    member, *_ = serving(new_cluster, 2 if "CORRUPT" in refusal else 1)
    REFUSALS[refusal](member)
    output = rehearse(member, 1, prefix=UNPRIVILEGED)
    assert "NOT ready" in output and str(member.directory / "scratch") not in output
    (predicted,) = re.findall(r"FAILED: (.*)", output)
    member.kill()
    member.command = (*UNPRIVILEGED, *COMMAND)
    member.start()
    assert member.wait_exit() == 1
    actual = json.loads(says(member, "exiting on error").partition(" error=")[2])
    assert refusal in actual
    assert re.sub(r"[\d.]+ .B", "", predicted) == re.sub(r"[\d.]+ .B", "", actual)


def test_every_refusal_has_a_case() -> None:
    """A new one needs a fault in REFUSALS."""
    tree = ast.parse(Path(adoption.__file__).read_text())
    raised = [ast.unparse(n.exc) for n in ast.walk(tree) if isinstance(n, ast.Raise) and n.exc]
    known = [*REFUSALS, *NOT_PREDICTED]
    texts = [text.replace("\\'", "'") for text in raised]
    assert texts and [text for text in texts if not any(each in text for each in known)] == []


def test_it_predicts_a_wait_for_a_member_that_is_down(new_cluster: NewCluster) -> None:
    *rest, gone = serving(new_cluster, 3)
    gone.kill()
    assert f"n3 cannot be reached at its peer URL ({gone.peer_url}" in rehearse(rest[0], 1)
    switch(rest)
    says(rest[0], "n3 still runs etcd or is down")


def test_it_predicts_a_wait_for_a_member_that_has_moved(new_cluster: NewCluster) -> None:
    moved, *_ = cluster = serving(new_cluster, 3)
    moved.stop()
    moved.peer_url = f"http://127.0.0.1:{free_port()}"
    moved.start()
    cluster.wait_healthy()
    assert "n1 cannot be reached at its peer URL" in rehearse(moved, 1)
    switch([moved])
    says(moved, "cannot be reached at")


def test_it_predicts_what_the_flags_do(new_cluster: NewCluster) -> None:
    member, _ = cluster = serving(new_cluster, 2)
    assert "--force-new-cluster is set" in rehearse(member, 1, "--force-new-cluster")
    assert "flags: FAILED: --proxy" in rehearse(member, 1, "--proxy=on")
    assert "has no files of etcd" in rehearse(member, 2, f"--data-dir={member.directory}")
    assert "n1 is not at" in rehearse(member, 2, f"--endpoints={cluster[1].client_url}")
    rehearse(member, 2, f"--data-dir={cluster[1].data_dir}")
    switch(cluster)
    assert has_color(cluster)
    assert "has no files of etcd" in rehearse(member, 2)


def test_it_predicts_a_start_that_fails(new_cluster: NewCluster) -> None:
    (member,) = serving(new_cluster)
    for flag in ("--audit-log", "--log-outputs"):
        assert f"FAILED: {flag}" in rehearse(member, 1, f"{flag}={member.directory}/no/log")
    twice = f"--listen-client-urls={member.client_url},http://localhost:{member.port}"
    assert "the same address" in rehearse(member, 1, "--socket-reuse-port", twice)
    peers = f"--listen-peer-urls={member.peer_url},http://localhost:{member.peer_port}"
    assert "the same address" in rehearse(member, 1, peers)
    rehearse(member, 0, twice.replace("http://localhost", "unix://localhost"))
    rehearse(member, 2, "--user=root")  # Nobody types a password.


@needs_reference
def test_a_restore_with_a_bump_changes_only_the_hash(new_cluster: NewCluster) -> None:
    """etcd hashes the empty row that holds the bumped revision, and esker drops it."""
    original = started(new_cluster(1), REFERENCE)
    original[0].client.put(b"color", b"red")
    bump = "--bump-revision=1000", "--mark-compacted"
    restore_into(cluster := new_cluster(2), save(original[0]), REFERENCE.etcdutl, *bump)
    member, _ = started(cluster, REFERENCE)
    member.client.put(b"later", b"x")
    found = re.search(r"the copy has (\d+) at revision 1003", output := rehearse(member, 0))
    assert found and "the hash will change" in output
    switch(cluster)
    assert has_color(cluster) and hash_of(member) == int(found[1])


@on_each_etcd
def test_a_learner(new_cluster: NewCluster, etcd: Programs) -> None:
    (voter,) = cluster = started(new_cluster(1, strict_reconfig_check="false"), etcd)
    learner = newcomer(cluster, "learner", voter.directory.parent)
    add = "member", "add", "learner", "--learner", f"--peer-urls={learner.peer_url}"
    use_settings(learner, ok(*add, at=voter.client_url))
    rehearse(voter, 0)
    learner.command = voter.command
    cluster.members.append(learner)
    learner.start()
    says(learner, "ready to serve client requests")
    assert "a voter's" in rehearse(learner, 2)
    rehearse(learner, 0, f"--endpoints={all_of(cluster)}")


def test_a_member_whose_data_differs(new_cluster: NewCluster) -> None:
    first, second, _ = cluster = serving(new_cluster, 3)
    first.client.put(b"account", b"BALANCE=1000")
    wait_until("it has the key", lambda: bool(second.client.get(b"account")))
    second.stop()
    overwrite(second.data_dir / "member/snap/db", b"BALANCE=1000", b"BALANCE=9000")
    second.start()
    cluster.wait_healthy()
    assert "differs from etcd's on n2." in rehearse(first, 1)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_an_interruption_leaves_no_copy(new_cluster: NewCluster, number: int) -> None:
    (member,) = serving(new_cluster)
    with start_rehearsal(member) as process:
        wait_until("it has a copy", lambda: any(member.directory.glob("scratch/*/copy")))
        process.send_signal(number)
        output = process.communicate()[0]
    assert not os.listdir(member.directory / "scratch")
    assert process.returncode == 2 or "is ready" in output


def test_a_kill_leaves_no_copy(new_cluster: NewCluster) -> None:
    (member,) = serving(new_cluster)
    scratch = member.directory / "scratch"
    with start_rehearsal(member) as process:
        wait_until("it starts a member on the copy", lambda: any(scratch.glob("*/copy/log")))
        process.kill()
    wait_until("the copy is deleted", lambda: not os.listdir(scratch))
