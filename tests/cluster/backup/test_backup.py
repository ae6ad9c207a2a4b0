"""`eskerctl backup` against real clusters, esker's and etcd's."""

from __future__ import annotations

import json
import os
import random
import re
import shlex
import shutil
import signal
import stat
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path

import pytest

from esker.backup.auth import ROOT_ADVICE
from esker.backup.catalog import Catalog, Point
from esker.backup.rebuild import snapshot_auth, write_snapshot
from esker.bbolt.reader import BboltFile
from esker.client import connect_blocking, rpcs
from esker.node.codec.protobuf_reader import reader
from esker.node.files.etcd_files.rows import EtcdLease
from esker.protocol.messages import AuthUserChangePasswordRequest
from tests.cluster.backups import (
    BackupProcess,
    ModelWriter,
    keys_in,
    new_backup,
    restore_into,
    served,
)
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_programs import (
    ANY_ETCD,
    ON_ANY_ETCD,
    ON_ESKER,
    Programs,
    needs_etcd,
    on_each_server,
)
from tests.cluster.harness import Cluster
from tests.cluster.json_client import NO_RESPONSE, ApiError, b64
from tests.waiting import wait_until

ESKER = Programs()
NewServers = Callable[[Programs, int], Cluster]


@pytest.fixture
def new_servers(new_cluster: NewCluster) -> NewServers:
    """Create a cluster of esker or etcd without starting it."""

    def make(server: Programs, size: int) -> Cluster:
        cluster = new_cluster(size)
        for member in cluster if server.etcd else ():
            member.command = (server.etcd,)
        return cluster

    return make


def commands_in(text: str) -> list[list[str]]:
    """The arguments of the commands that a message suggests, in backticks or on indented lines."""
    found = re.findall(r"`eskerctl ([^`]+)`|^ +eskerctl (.+)$", text, re.MULTILINE)
    return [shlex.split(quoted or indented) for quoted, indented in found]


def backed_up_at(backup: BackupProcess) -> float:
    return time.time() - backup.metric("esker_backup_age_seconds")


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("server", "seconds"),
    [
        pytest.param(ESKER, 15, id="esker"),
        pytest.param(ANY_ETCD, 15, id="etcd", marks=ON_ANY_ETCD.marks),
    ],
)
def test_restores_equal_a_model_after_faults(
    new_servers: NewServers, tmp_path: Path, server: Programs, seconds: int
) -> None:
    """Two backups share the destination. One is killed repeatedly, and so is the leader."""
    cluster, chance = new_servers(server, 3).start(), random.Random(seconds)
    for lease in (7, 8):
        cluster[0].client.call("lease/grant", {"ID": lease, "TTL": 1000 + lease})
    steady, killed = (new_backup(tmp_path, cluster, "--snapshot-interval=7s") for _ in range(2))
    with steady:
        steady.wait_for(1)
        with killed, ModelWriter(cluster, seconds, [7, 8]) as writer:
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                time.sleep(chance.uniform(1, 2))
                leader = cluster.wait_leader()
                with suppress(ApiError, *NO_RESPONSE):
                    leader.client.compact(max(1, writer.revision - chance.choice((0, 50, 500))))
                killed.kill()
                killed.start()
                leader.kill()
                time.sleep(chance.uniform(0, 2))
                cluster.start()
            steady_revision = writer.revision + 1
            wait_until("a backup", lambda: steady.metric("esker_backup_revision") > steady_revision)
            killed.kill()
            destroyed = time.time()
            cluster.end()
        safe = max(revision for revision, at in writer.acknowledged.items() if at < destroyed - 2)
        failures = steady.metric("esker_backup_failures_total")
        wait_until("a retry", lambda: steady.metric("esker_backup_failures_total") > failures + 1)

    catalog, file = Catalog.read(steady.destination), tmp_path / "restored.db"
    assert len(catalog.epochs) == 1, "a false alarm that the cluster went backwards"
    points = [
        Point(generation, revision)
        for generation in catalog.generations
        for span in generation.spans()
        for revision in range(span.first, span.last + 1)
    ]
    for point in chance.sample(points, min(40, len(points))):
        write_snapshot(catalog, point, str(file), bump=0)
        assert keys_in(file) == writer.state_at(point.revision), point
    file.unlink()

    facts = json.loads(
        ok(
            "backup",
            "restore",
            steady.destination,
            str(file),
            "--bump-revision=0",
            "-w",
            "json",
            at="",
        )
    )
    print(f"{len(points)} points; restored {facts['revision']} of {writer.revision} revisions")
    assert facts["revision"] >= safe
    for target in dict.fromkeys((ESKER, server)):
        restored = new_servers(target, 1)
        restore_into(restored, file, target.etcdutl)
        client = restored.start()[0].client
        assert client.revision() == facts["revision"]
        assert served(client) == writer.state_at(facts["revision"])
        assert client.call("lease/timetolive", {"ID": 8})["grantedTTL"] == "1008"


@pytest.mark.gate
def test_restore_to_a_time_keeps_history_and_leases(
    new_servers: NewServers, tmp_path: Path
) -> None:
    cluster, file = new_servers(ESKER, 1).start(), tmp_path / "restored.db"
    client, at = cluster[0].client, all_of(cluster)
    client.put(b"color", b"red")
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(2)
        client.call("lease/grant", {"ID": 5, "TTL": 777})
        client.put(b"color", b"green")
        client.compact(3)
        backup.wait_for(client.put(b"color", b"blue"))
        backup.wait_for(client.put(b"lock", b"mine", lease=5))
        expected, moment = served(client), datetime.now(UTC).isoformat()
        client.delete(b"\0", b"\0")
        backup.wait_for(6)
        wait_until("the metric", lambda: backup.metric("esker_backup_revision") == 6)
        report = ok("backup", "verify", backup.destination, at=at)
        assert re.search(r"cluster: ok: .*\b0 keys.*revision 6\b", report)
        backup.process.terminate()
        assert backup.process.wait(20) == 0

    for path in (tmp_path / "backup", *(tmp_path / "backup").rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) in (0o600, 0o700), path
    assert "revisions 2 to 6" in ok("backup", "list", backup.destination, at="")
    ok(
        "backup",
        "restore",
        backup.destination,
        str(file),
        "--to",
        moment,
        "--bump-revision=0",
        at="",
    )
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    cluster.end()
    restore_into(cluster, file)
    client = cluster.start()[0].client
    assert served(client) == expected
    assert served(client, revision=3)[b"color"].value == b"green"
    with pytest.raises(ApiError, match="compacted"):
        client.get(b"color", revision=2)
    assert client.call("lease/timetolive", {"ID": 5})["grantedTTL"] == "777"


def test_a_compaction_that_overtakes_the_backup(new_servers: NewServers, tmp_path: Path) -> None:
    cluster = new_servers(ESKER, 1).start()
    client = cluster[0].client
    client.put(b"lasting", b"")
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(client.put(b"a", b"1"))
        backup.kill()
        client.put(b"a", b"2")
        backup.start()
        backup.wait_for(4)
        backup.kill()
        client.delete(b"a")
        client.compact(client.put(b"b", b"1"))
        in_the_gap = datetime.now(UTC).isoformat()
        backup.start()
        backup.wait_for(6)
        ok("backup", "verify", backup.destination, at=all_of(cluster))
    spans = json.loads(ok("backup", "list", backup.destination, "-w", "json", at=""))
    assert [(span["first_revision"], span["last_revision"]) for span in spans] == [(3, 4), (6, 6)]
    done = run("backup", "restore", backup.destination, str(tmp_path / "db"), "--to", in_the_gap)
    assert done.code == 1 and "outside the backup" in done.err
    assert re.search("up to 6 .*compacted", backup.log())


@on_each_server
def test_a_cluster_that_is_restored_underneath(
    new_servers: NewServers, tmp_path: Path, server: Programs
) -> None:
    """etcd comes back with the same cluster ID, and here also with a higher revision and term."""
    cluster, file = new_servers(server, 1).start(), tmp_path / "old.db"
    cluster[0].client.put(b"shared", b"")
    ok("snapshot", "save", str(file), at=all_of(cluster))
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(2)
        backup.wait_for(cluster[0].client.put(b"lost", b""))
        backup.process.send_signal(signal.SIGSTOP)
        cluster.end()
        restore_into(cluster, file, server.etcdutl)
        cluster.start()[0].client.put(b"new", b"")
        cluster[0].client.put(b"newer", b"")
        backup.process.send_signal(signal.SIGCONT)
        backup.wait_for(4)
    file.unlink()
    choices = commands_in(run("backup", "restore", backup.destination, str(file)).err)
    for command, keys in zip(choices, ({b"lost"}, {b"new", b"newer"}), strict=True):
        ok(*command, at="")
        assert keys_in(file).keys() == {b"shared", *keys}
        file.unlink()


@pytest.mark.timeout(180)
def test_the_drill(
    new_servers: NewServers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only member loses its disk, and nobody notices for longer than the retention. Apart from
    `verify`, every command is one that eskerctl has printed.
    """
    cluster = new_servers(ESKER, 1).start()
    member, at = cluster[0], all_of(cluster)
    monkeypatch.setattr("tests.cluster.eskerctl.ROOT", tmp_path)
    with new_backup(tmp_path, cluster, "--snapshot-interval=1s", "--retention=1s") as backup:
        backup.wait_for(max(member.client.put(b"/data/%d" % n, b"precious") for n in range(50)))
        expected = served(member.client)
        member.kill()
        member.wipe()
        cluster.start()
        wait_until("the alarm", lambda: backup.metric("esker_backup_epochs") == 2)
        snapshots = backup.log().count("saved")
        wait_until("the retention", lambda: backup.log().count("saved") > snapshots + 3)
        assert re.search("ERROR .*backwards", backup.log())

        done = run("backup", "verify", backup.destination, at=at)
        assert done.code == 1
        done = run(*commands_in(done.out)[0])
        assert done.code == 1 and not (tmp_path / "restored.db").exists()
        assert re.findall(r"(\d+) keys at", done.err) == ["50", "0"]
        (restore_member,) = commands_in(ok(*commands_in(done.err)[0], at=""))
        member.stop()
        ok(*restore_member, at="")
        member.flags["data-dir"] = str(tmp_path / f"{member.name}.restored-51")
        assert served(cluster.start()[0].client) == expected

        wait_until("the third history", lambda: backup.metric("esker_backup_epochs") == 3)
        backup.wait_for(member.client.put(b"after", b""))
        done = run("backup", "verify", backup.destination, at=at)
        ok(*commands_in(done.out)[1], at="", stdin="y\n")
        wait_until("the all-clear", lambda: backup.metric("esker_backup_epochs") == 1)
        assert "all 51 keys equal the cluster" in ok("backup", "verify", backup.destination, at=at)


@pytest.mark.parametrize("server", [ON_ESKER, ON_ANY_ETCD])
@pytest.mark.parametrize(("writes", "compact"), [(0, False), (9, True)])
def test_a_cluster_that_comes_back_empty_while_the_backup_is_down(
    new_servers: NewServers, tmp_path: Path, server: Programs, writes: int, compact: bool
) -> None:
    """It has the same ID, term and first key, and may have compacted past the old revision."""
    keys = (b"a", b"b", b"c", b"d", b"e")
    cluster = new_servers(server, 1).start()
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(max(cluster[0].client.put(key, b"precious") for key in keys))
        backup.kill()
        cluster.end()
        cluster[0].wipe()
        client = cluster.start()[0].client
        for _ in range(writes):
            client.put(b"a", b"default")
        if compact:
            client.compact(client.revision())
        if not writes:
            assert (
                "gone backwards"
                in run("backup", "verify", backup.destination, at=all_of(cluster)).out
            )
        backup.start()
        wait_until("the alarm", lambda: re.search("ERROR .*backwards", backup.log()))
    assert run("backup", "restore", backup.destination, str(tmp_path / "restored.db")).code == 1


@pytest.mark.parametrize(
    ("lost", "compact"), [("new keys", True), ("one new key", False), ("one overwrite", True)]
)
def test_a_cluster_that_starts_from_an_old_copy(
    new_servers: NewServers, tmp_path: Path, lost: str, compact: bool
) -> None:
    """It even repeats the backup's last revision, which is a heartbeat."""
    cluster, old = new_servers(ESKER, 1).start(), tmp_path / "old"
    member = cluster[0]

    def put(first: int, last: int) -> int:
        for start in range(first, last, 100):
            keys = (b64(b"%05d" % number) for number in range(start, start + 100))
            member.client.txn([], [{"request_put": {"key": key}} for key in keys])
        return member.client.revision()

    put(0, 1200)
    member.stop()
    shutil.copytree(member.data_dir, old)
    cluster.start()
    with new_backup(tmp_path, cluster) as backup:
        key = b"01199" if lost == "one overwrite" else b"new"
        revision = put(1200, 1400) if lost == "new keys" else member.client.put(key, b"")
        backup.wait_for(member.client.put(b"00000", b""))
        backup.kill()
        member.stop()
        shutil.rmtree(member.data_dir)
        old.rename(member.data_dir)
        while cluster.start()[0].client.revision() < revision:
            member.client.put(b"00001", b"")
        for _ in range(5):
            member.client.put(b"00000", b""), member.client.put(b"00001", b"")
            time.sleep(0.4)  # The member has been up for a while when the backup starts.
        if compact:
            member.client.compact(member.client.revision())
        backup.start()
        wait_until("the alarm", lambda: re.search("ERROR .*backwards", backup.log()))
        undo = "undo", "--all", f"--to={revision}", "--backup", backup.destination, "--dry-run"
        wait_until("the new epoch", lambda: len(Catalog.read(backup.destination).epochs) == 2)
        done = run(*undo, at=all_of(cluster))
        assert done.code == 1 and "choose one with --generation" in done.err


@contextmanager
def unreadable_snapshot(destination: str) -> Iterator[None]:
    """Make reads of the newest snapshot fail with EIO. If it is deleted meanwhile, it stays so."""
    path = Path(destination, Catalog.read(destination).generations[-1].snapshots[-1].name)
    content, link = path.read_bytes(), Path(destination).with_name("unreadable")
    link.symlink_to("/proc/self/mem")
    link.replace(path)
    yield
    if path.is_symlink():
        path.unlink()
        path.write_bytes(content)


@pytest.mark.parametrize(("other_key", "readable"), [(b"lost", True), (b"other", False)])
def test_a_cluster_that_is_reverted_without_a_restart(
    new_servers: NewServers, tmp_path: Path, other_key: bytes, readable: bool
) -> None:
    """As with a virtual machine. Its uptime, its term and the backup's last revision all fit."""
    cluster, reverted = new_servers(ESKER, 1).start(), new_servers(ESKER, 1)
    cluster[0].stop()
    shutil.copytree(cluster[0].data_dir, reverted[0].data_dir, dirs_exist_ok=True)
    reverted.start()[0].client.put(other_key, b"")
    # Otherwise it would stop as a clone once the original is back.
    own = ok("member", "list", at=all_of(reverted)).partition(",")[0]
    ok("member", "update", own, f"--peer-urls={reverted[0].peer_url}", at=all_of(reverted))
    reverted[0].client.put(b"heartbeat", b"")
    cluster.start()[0].client.put(b"lost", b"precious")
    with new_backup(tmp_path, cluster, "--snapshot-interval=1s") as backup:
        backup.wait_for(2)
        backup.wait_for(cluster[0].client.put(b"heartbeat", b""))
        wait_until("some snapshots", lambda: backup.log().count("saved") > 2)
    snapshots = backup.log().count("saved")
    with (
        nullcontext() if readable else unreadable_snapshot(backup.destination),
        new_backup(tmp_path, reverted, "--snapshot-interval=1s", "--retention=1s") as backup,
    ):
        wait_until("the retention", lambda: backup.log().count("saved") > snapshots + 3, 40)

    oldest = Catalog.read(backup.destination).generations[0].name
    undo = "undo", "lost", "--to=3", "--backup", backup.destination, "--generation", oldest
    ok(*undo, at=all_of(reverted), stdin="y\n")
    assert ok("get", "lost", "--print-value-only", at=all_of(reverted)) == "precious\n"
    assert bool(re.search("ERROR .*backwards", backup.log())) == readable


@on_each_server
@pytest.mark.parametrize("restart", [False, True])
def test_the_state_before_a_gap_outlives_the_retention(
    new_servers: NewServers, tmp_path: Path, server: Programs, restart: bool
) -> None:
    """A key goes missing in the gap. It is no alarm if the cluster has been running all the time,
    or if it has a later write.
    """
    cluster = new_servers(server, 1).start()
    member, at = cluster[0], all_of(cluster)
    for key in (b"missing", b"lasting") if restart else (b"lasting", b"missing"):
        member.client.put(key, b"precious")
    with new_backup(tmp_path, cluster, "--snapshot-interval=1s", "--retention=1s") as backup:
        wait_until("some snapshots", lambda: backup.log().count("saved") > 2)
        backup.kill()
        if restart:
            cluster.end()
        cluster.start()[0].client.delete(b"missing")
        member.client.compact(member.client.put(b"other", b""))
        snapshots = backup.log().count("saved")
        backup.start()
        wait_until("the retention", lambda: backup.log().count("saved") > snapshots + 3)
    compare, delete = commands_in(ok("backup", "verify", backup.destination, at=at))
    assert "restore    missing" in ok(*compare, at=at)
    ok(*delete, at="", stdin="y\n")
    assert "warning" not in ok("backup", "verify", backup.destination, at=at)


@pytest.mark.parametrize("server", [ON_ESKER, ON_ANY_ETCD])
def test_a_compacted_delete_is_no_alarm(
    new_servers: NewServers, tmp_path: Path, server: Programs
) -> None:
    cluster = new_servers(server, 1).start()
    client = cluster[0].client
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        client.put(b"a", b""), client.delete(b"a")
        backup.wait_for(3)
        backup.kill()
        client.compact(3, physical=True)
        backup.start()
        backup.wait_for(client.put(b"b", b""))
    assert len(Catalog.read(backup.destination).epochs) == 1


@on_each_server
@pytest.mark.parametrize(("remaining", "epochs"), [(9, 1), (1, 2)])
def test_keys_that_get_a_lease_in_a_gap_are_not_lost(
    new_servers: NewServers, tmp_path: Path, server: Programs, remaining: int, epochs: int
) -> None:
    cluster = new_servers(server, 1).start()
    client, keys = cluster[0].client, [b"%d" % number for number in range(9)]
    client.call("lease/grant", {"ID": 5, "TTL": 777})
    for key in keys:
        client.put(key, b"")
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(client.put(b"lasting", b""))
        backup.kill()
        for key in keys[:remaining]:
            client.put(key, b"", lease=5)
        for key in keys[remaining:]:
            client.delete(key)
        client.compact(revision := client.revision())
        backup.start()
        backup.wait_for(revision)
    assert len(Catalog.read(backup.destination).epochs) == epochs
    assert ("shrunk by 8 keys" in backup.log()) == (epochs == 2)


def test_compactions_do_not_fail_verify(new_servers: NewServers, tmp_path: Path) -> None:
    cluster = new_servers(ESKER, 1).start()
    client = cluster[0].client
    with new_backup(tmp_path, cluster) as backup, ThreadPoolExecutor() as pool:
        backup.wait_for(client.put(b"a", b"1"))
        verifying = pool.submit(ok, "backup", "verify", backup.destination, at=all_of(cluster))
        while not verifying.done():
            client.compact(client.put(b"a", b"2") - 1)
            time.sleep(0.02)
        assert "restore: ok" in verifying.result()


@pytest.mark.parametrize("loss", ["unmounted", "one file"])
def test_a_gap_is_healed(new_servers: NewServers, tmp_path: Path, loss: str) -> None:
    cluster, mount = new_servers(ESKER, 1).start(), tmp_path / "backup"
    client = cluster[0].client

    def put(key: bytes) -> None:
        revision = client.put(key, b"")
        wait_until("a change file", lambda: any(mount.glob(f"*/changes/*-{revision}_*")))

    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        put(b"before")
        if loss == "unmounted":
            mount.rename(tmp_path / "volume")
        put(b"meanwhile")
        backup.process.send_signal(signal.SIGSTOP)
        if loss == "unmounted":
            mount.rename(tmp_path / "hidden")
            (tmp_path / "volume").rename(mount)
        else:
            next(mount.glob("*/changes/*_2-3_*")).unlink()
        backup.process.send_signal(signal.SIGCONT)
        backup.wait_for(client.put(b"after", b""))
        report = ok("backup", "verify", backup.destination, at=all_of(cluster))
        assert "cluster: ok: all 3 keys" in report and "has lost files" in backup.log()
        wait_until("the metric", lambda: backup.metric("esker_backup_revision") == 4)
        assert backup.metric("esker_backup_epochs") == 1


@on_each_server
@pytest.mark.parametrize("has_password", [True, False])
def test_authentication_is_enabled_under_a_backup(
    new_servers: NewServers, tmp_path: Path, server: Programs, has_password: bool
) -> None:
    cluster, file = new_servers(server, 1).start(), tmp_path / "restored.db"
    at, root = all_of(cluster), "--user=root:secret"
    for command in ("user add root:secret", "role add root", "user grant-role root root"):
        ok(*command.split(), at=at)
    with new_backup(tmp_path, cluster, *([root] if has_password else [])) as backup:
        backup.wait_for(1)
        ok("auth", "enable", at=at)
        ok("put", "secret", "hunter2", root, at=at)
        if not has_password:
            wait_until("advice", lambda: "needs a --user" in backup.log())
            wait_until("a retry", lambda: backup.metric("esker_backup_failures_total") > 2)
            done = run("backup", "restore", backup.destination, str(file))
            assert re.search("anyone.*--old-auth", done.err) and not file.exists()
            assert run("backup", "verify", backup.destination, root, at=at).code == 1
            return
        wait_until("the secret is safe", lambda: backup.metric("esker_backup_revision") == 2)
        ok("backup", "verify", backup.destination, root, at=at)
    ok("backup", "restore", backup.destination, str(file), at="")
    restored = new_servers(ESKER, 1)
    restore_into(restored, file)
    at = all_of(restored.start())
    assert "user name is empty" in run("get", "secret", at=at).err
    assert "hunter2" in ok("get", "secret", root, at=at)


@on_each_server
def test_authentication_comes_and_goes_during_an_outage(
    new_servers: NewServers, tmp_path: Path, server: Programs
) -> None:
    cluster = new_servers(server, 1).start()
    at, root = all_of(cluster), "--user=root:secret"
    for command in ("user add root:secret", "user grant-role root root", "put a 1"):
        ok(*command.split(), at=at)
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(2)
    ok("auth", "enable", at=at)
    for command in ("put secret hunter2", "del secret", "auth disable"):
        ok(*command.split(), root, at=at)
    with new_backup(tmp_path, cluster):
        ok("backup", "verify", backup.destination, at=at)
    before, during, after = (
        run("backup", "restore", backup.destination, str(tmp_path / f"{to}.db"), f"--to={to}")
        for to in (2, 3, 4)
    )
    assert (before.code, during.code, after.code) == (0, 1, 0)
    assert re.search(r"--old-auth.*revision 3\b", during.err)


@on_each_server
def test_users_are_followed_with_a_client_certificate(
    new_servers: NewServers, tmp_path: Path, server: Programs
) -> None:
    """No request is anonymous then, and etcd 3.4 has no AuthStatus."""
    cluster, authority = new_servers(server, 1), Authority(tmp_path / "tls")
    member, (certificate, key) = cluster[0], authority.issue("root")
    member.client_url = at = member.client_url.replace("http:", "https:")
    member.flags |= {
        "cert-file": str(certificate),
        "key-file": str(key),
        "trusted-ca-file": str(authority.certificate),
        "client-cert-auth": "true",
    }
    root = f"--cacert={authority.certificate}", f"--cert={certificate}", f"--key={key}"
    member.start()
    wait_until("it serves", lambda: run("get", "a", *root, at=at).code == 0)
    for command in ("user add root:secret", "user grant-role root root", "user add guest:secret"):
        ok(*command.split(), *root, at=at)

    def restored_after(command: str) -> BboltFile:
        ok(*command.split(), *root, at=at)
        ok("backup", "verify", backup.destination, *root, at=at)
        ok("backup", "restore", backup.destination, str(tmp_path / command), at="")
        return BboltFile(BytesIO((tmp_path / command).read_bytes()))

    with new_backup(tmp_path, cluster, *root) as backup:
        backup.wait_for(1)
        assert snapshot_auth(restored_after("auth enable")).enabled
        (users,) = restored_after("user delete guest").leaves(b"authUsers")
        assert [name for name, _ in users.rows] == [b"root"]


@on_each_server
def test_a_changed_password_locks_the_backup_out(
    new_servers: NewServers, tmp_path: Path, server: Programs
) -> None:
    """The old password may have leaked, so a restore must not bring it back unasked."""
    cluster, file = new_servers(server, 1).start(), tmp_path / "restored.db"
    at, old, new = all_of(cluster), "--user=root:old", "--user=root:new"
    for command in ("user add root:old", "user grant-role root root", "auth enable"):
        ok(*command.split(), at=at)
    with new_backup(tmp_path, cluster, old) as backup:
        backup.wait_for(1)
        with connect_blocking(at, user="root", password="old") as client:
            client.call(rpcs.USER_CHANGE_PASSWORD, AuthUserChangePasswordRequest("root", "new"))
        wait_until("a retry", lambda: backup.metric("esker_backup_failures_total") > 2)
    assert ROOT_ADVICE in backup.log()
    assert "add --old-auth" in run("backup", "restore", backup.destination, str(file)).err
    ok("put", "a", "1", new, at=at)
    with new_backup(tmp_path, cluster, new):
        ok("backup", "verify", backup.destination, new, at=at)
    assert "Warning" not in run("backup", "restore", backup.destination, str(file), "--to=1").err
    restored = new_servers(ESKER, 1)
    restore_into(restored, file)
    ok("get", "a", new, at=all_of(restored.start()))


@pytest.mark.timeout(600)
def test_every_lease_is_looked_up_eventually(new_servers: NewServers, tmp_path: Path) -> None:
    """There are more than one round has time for, and the backup is killed again halfway."""
    cluster, file, leases = new_servers(ESKER, 1).start(), tmp_path / "restored.db", range(1, 3001)

    def grant(lease: int) -> None:
        with closing(cluster[0].connect()) as client:
            client.call("lease/grant", {"ID": lease, "TTL": 999_999})
            client.put(b"%d" % lease, b"", lease=lease)

    def known() -> int:
        time.sleep(1)  # Leave the CPU to the lookups.
        catalog = Catalog.read(backup.destination)
        write_snapshot(catalog, catalog.locate(None), str(file), bump=0, lease_ttl=1)
        rows = BboltFile(BytesIO(file.read_bytes())).rows(b"lease")
        ttls = [reader(EtcdLease)(row).TTL for _, row in rows]
        assert len(ttls) == len(leases)
        return ttls.count(999_999)

    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        backup.kill()
        with ThreadPoolExecutor(32) as pool:  # One fsync per write takes minutes on a busy disk.
            list(pool.map(grant, leases))
        backup.start()
        backup.wait_for(len(leases) + 1)
        backup.kill()
        backup.start()
        # A round has a time limit, so a busy machine needs more of them. The restarted backup may
        # repeat its predecessor's lookups first.
        while (before := known()) < len(leases):
            wait_until("more TTLs are known", lambda: known() > before, 60)


def test_snapshots_come_from_a_follower(new_servers: NewServers, tmp_path: Path) -> None:
    cluster = new_servers(ESKER, 3).start()
    members = [cluster.wait_leader(), *cluster.followers()]
    at = ",".join(each.client_url for each in members)
    with BackupProcess(tmp_path / "backup", at, tmp_path / "backup.log") as backup:
        backup.wait_for(1)
    ok("snapshot", "save", str(tmp_path / "saved.db"), at=at)
    taken = "etcd_disk_backend_snapshot_duration_seconds_count"
    assert [each.client.metrics()[taken] for each in members] == [0, 2, 0]


@pytest.mark.timeout(300)
def test_whatever_verify_accepts_starts_and_serves(new_servers: NewServers, tmp_path: Path) -> None:
    """Each cluster is restored from a backup of the one before, with a random mix of revision
    bumps, a replay and a step of the backup's clock. All have a prefix quota.
    """
    chance, cluster = random.Random(0), new_servers(ESKER, 1).start()
    ok("quota", "set", "/app/", "1MB", at=all_of(cluster))
    for number in range(3):
        cluster[0].client.put(b"/lasting/%d" % number, b"")

    def write() -> int:
        client = cluster[0].client
        for _ in range(chance.choice((0, 1, 30))):
            key = b"/app/%d" % chance.randrange(8)
            client.delete(key) if chance.random() < 0.3 else client.put(key, chance.randbytes(99))
        if chance.random() < 0.3:
            with suppress(ApiError):  # It is already compacted.
                client.compact(client.revision())
        return client.revision()

    for round_, bump in enumerate(chance.sample(["backup", "snapshot", "snapshot", "replay"], 4)):
        file, target = tmp_path / f"{round_}.db", new_servers(ESKER, 1)
        destination, at = tmp_path / f"backup{round_}", all_of(cluster)
        with BackupProcess(destination, at, tmp_path / "log") as backup:
            backup.wait_for(cluster[0].client.revision())
            backup.wait_for(write())
            backup.kill()
            write()
            backup.start(clock_error=chance.choice((0, -200_000, 200_000)))
            backup.wait_for(write())
            flag = f"--bump-revision={1000 if bump == 'backup' else 0}"
            ok("backup", "restore", str(destination), str(file), flag, at="")
            ok("snapshot", "verify", str(file), at="")
            options = ("--bump-revision=1000", "--mark-compacted") if bump == "snapshot" else ()
            restore_into(target, file, "", *options)
            if bump == "replay":
                backup.wait_for(write())
                ok("backup", "replay", str(destination), f"--data-dir={target[0].data_dir}", at="")
            ok("backup", "verify", str(destination), at=at)
        ok("snapshot", "verify", str(target[0].data_dir), at="")
        expected = served(cluster[0].client)
        cluster.end()
        cluster = target.start()
        assert served(cluster[0].client) == expected
        assert cluster[0].client.metrics()["etcd_debugging_mvcc_keys_total"] == len(expected)
    ok("del", "--prefix", "/app/", at=all_of(cluster))
    cluster[0].client.put(b"/app/large", bytes(900_000))


def test_a_destination_that_fails_for_a_while(new_servers: NewServers, tmp_path: Path) -> None:
    cluster, unfinished = new_servers(ESKER, 1).start(), tmp_path / "backup" / "unfinished"
    client = cluster[0].client
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        unfinished.rename(tmp_path / "aside")
        unfinished.touch()
        client.put(b"a", b"1")
        wait_until("a failure", lambda: backup.metric("esker_backup_failures_total"))
        wait_until("a growing age", lambda: backup.metric("esker_backup_age_seconds") > 3)
        client.compact(client.put(b"a", b"2"))
        unfinished.unlink()
        backup.wait_for(3)
        wait_until("a small age", lambda: backup.metric("esker_backup_age_seconds") < 3)
    assert "revisions 1 to 3" in ok("backup", "list", backup.destination, at="")
    assert backup.log().count("destination failed") == 1


def test_an_unreadable_snapshot_is_replaced(new_servers: NewServers, tmp_path: Path) -> None:
    """The next one cannot be compared with it, and is needed all the more."""
    cluster = new_servers(ESKER, 1).start()
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(cluster[0].client.put(b"key", b""))
        at, verify = all_of(cluster), ("backup", "verify", backup.destination)
        with unreadable_snapshot(backup.destination):
            ok("role", "add", "needs-a-snapshot", at=at)
            wait_until("the next snapshot", lambda: backup.log().count("saved") == 2, 40)
            ok("backup", "restore", backup.destination, str(tmp_path / "restored.db"), at="")
        _, delete = commands_in(ok(*verify, at=at))
        ok(*delete, at="", stdin="y\n")
        assert "warning" not in ok(*verify, at=at)
    assert "cannot be compared" in backup.log() and "backwards" not in backup.log()


def test_a_restart_does_not_hide_that_there_is_no_snapshot(
    new_servers: NewServers, tmp_path: Path
) -> None:
    cluster = new_servers(ESKER, 1).start()
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        started = time.time()
        wait_until("a later backup time", lambda: backed_up_at(backup) > started + 1)
        backup.wait_for(cluster[0].client.put(b"a", b"1"))
        backup.kill()
        (snapshots,) = (tmp_path / "backup").glob("*/snapshots")
        shutil.rmtree(snapshots)
        snapshots.symlink_to("nowhere")  # No snapshot can be stored from now on.
        backup.start()
        wait_until("a failure", lambda: backup.metric("esker_backup_failures_total") > 0)
        assert backed_up_at(backup) <= started


@pytest.mark.compat
@needs_etcd
def test_moving_from_etcd_by_replaying_the_tail(new_servers: NewServers, tmp_path: Path) -> None:
    source, target = new_servers(ANY_ETCD, 1).start(), new_servers(ESKER, 3)
    client, file = source[0].client, tmp_path / "early.db"
    with new_backup(tmp_path, source) as backup:
        backup.wait_for(1)
        backup.wait_for(client.put(b"early", b"1"))
        ok("backup", "restore", backup.destination, str(file), "--bump-revision=0", at="")
        restore_into(target, file)
        client.call("lease/grant", {"ID": 5, "TTL": 777})
        client.put(b"lock", b"mine", lease=5)
        client.delete(b"early")
        client.compact(3)
        for number in range(40):
            client.put(b"large/%d" % (number % 30), os.urandom(500_000))
        backup.wait_for(44)
    for member in target:
        out = ok("backup", "replay", backup.destination, f"--data-dir={member.data_dir}", at="")
        assert "from revision 2 to revision 44" in out
    target.start().wait_same_history()
    for revision in (3, 44):
        assert served(target[0].client, revision=revision) == served(client, revision=revision)
    assert target[0].client.call("lease/timetolive", {"ID": 5})["grantedTTL"] == "777"

    replay = ("backup", "replay", backup.destination, f"--data-dir={target[0].data_dir}")
    assert re.search(f"{target[0].data_dir}.*in use", run(*replay).err)
    target.end()
    assert "has already run" in run(*replay).err


def test_a_replay_recounts_the_prefix_quotas(new_servers: NewServers, tmp_path: Path) -> None:
    """Unlike a snapshot, a member's own database has the usage as well as the limits."""
    source, target = new_servers(ESKER, 1).start(), new_servers(ESKER, 1)
    ok("quota", "set", "/app/", "1MB", at=all_of(source))
    source[0].client.put(b"/app/early", b"1")
    with new_backup(tmp_path, source) as backup:
        backup.wait_for(2)
        source[0].stop()
        (database,) = source[0].data_dir.glob("member/backend/*/data.mdb")
        restore_into(target, database, "", "--skip-hash-check")
        backup.wait_for(source.start()[0].client.put(b"/app/late", bytes(5000)))
    ok("backup", "replay", backup.destination, f"--data-dir={target[0].data_dir}", at="")
    client = target.start()[0].client

    def used_bytes() -> float:
        return client.metrics()['esker_prefix_quota_used_bytes{prefix="/app/"}']

    wait_until("both keys are counted", lambda: used_bytes() == 5020, 10)
    ok("del", "--prefix", "/app/", at=all_of(target))
    assert used_bytes() == 0


def test_a_quota_that_is_newer_than_the_snapshot_is_restored(
    new_servers: NewServers, tmp_path: Path
) -> None:
    source, target = new_servers(ESKER, 1).start(), new_servers(ESKER, 1)
    file = tmp_path / "early.db"
    with new_backup(tmp_path, source) as backup:
        backup.wait_for(source[0].client.put(b"key", b"early"))
        ok("backup", "restore", backup.destination, str(file), "--bump-revision=0", at="")
        ok("quota", "3GiB", at=all_of(source))
        backup.wait_for(source[0].client.put(b"key", b"late"))
    restore_into(target, file)
    ok("backup", "replay", backup.destination, f"--data-dir={target[0].data_dir}", at="")
    assert int(target.start()[0].client.status()["dbSizeQuota"]) == 3 << 30


def test_a_stopped_backup_confirms_its_last_changes(
    new_servers: NewServers, tmp_path: Path
) -> None:
    cluster = new_servers(ESKER, 1).start()
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        with ModelWriter(cluster, 1, [0]) as writer:
            wait_until("some writes", lambda: writer.revision > 30)
            backup.process.terminate()
            assert backup.process.wait(30) == 0
    restore = run("backup", "restore", backup.destination, str(tmp_path / "restored.db"))
    assert restore.code == 0 and "--old-auth" not in restore.err


def test_verify_fails_once_the_backup_is_behind(new_servers: NewServers, tmp_path: Path) -> None:
    cluster = new_servers(ESKER, 1).start()
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(cluster[0].client.put(b"a", b"1"))
    ok("backup", "verify", backup.destination, at=all_of(cluster))
    cluster[0].client.put(b"a", b"2")
    done = run("backup", "verify", backup.destination, at=all_of(cluster))
    assert done.code == 1 and re.search(r"cluster: FAILED: .*revision 3\b.*revision 2\b", done.out)
