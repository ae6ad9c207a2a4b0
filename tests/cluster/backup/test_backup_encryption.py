"""`--key-file`: nothing is stored in the clear, and a wrong key changes nothing."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from esker.backup.catalog import Catalog
from esker.encryption import is_encrypted
from tests.age_keys import new_key, public_key
from tests.cluster.backups import BackupProcess, keys_in, new_backup, restore_into, served
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background, all_of, ok, run
from tests.cluster.harness import Cluster, free_port
from tests.cluster.operating import recover
from tests.cluster.storage_faults import database
from tests.waiting import wait_until


@pytest.fixture
def lone(new_cluster: NewCluster) -> Cluster:
    cluster = new_cluster(1).start()
    cluster[0].client.put(b"color", b"red")
    return cluster


def flag(path: Path, *keys: str) -> str:
    path.write_text("".join(keys) or new_key())
    return f"--key-file={path}"


def files_of(backup: BackupProcess) -> list[Path]:
    return sorted(filter(Path.is_file, Path(backup.destination).glob("2*/*/*")))


def back_up(tmp_path: Path, cluster: Cluster, color: bytes, *flags: str) -> BackupProcess:
    """Run the backup until it has a new color, and a snapshot with its own key."""
    with new_backup(tmp_path, cluster, *flags) as backup:
        saved = backup.log().count("saved ")
        wait_until("a snapshot", lambda: backup.log().count("saved ") > saved)
        cluster[0].client.put(b"color", color)
        backup.wait_for(cluster[0].client.revision())
    return backup


def color_at(backup: BackupProcess, revision: int, key: str) -> bytes:
    file = Path(backup.destination).with_name(f"{revision}.db")
    arguments = backup.destination, str(file), f"--to={revision}", "--plain", key
    ok("backup", "restore", *arguments, at="")
    return keys_in(file)[b"color"].value


def test_from_the_backup_to_a_restored_cluster(lone: Cluster, tmp_path: Path) -> None:
    key, at, (member,) = flag(tmp_path / "key"), all_of(lone), lone
    backup = back_up(tmp_path, lone, b"green", key)
    assert all(is_encrypted(str(file)) for file in files_of(backup))
    assert "encryption: ok" in ok("backup", "verify", backup.destination, key, at=at)

    member.client.put(b"color", b"blue")
    member.client.compact(4)
    undo = "undo", "color", "--to=3", f"--backup={backup.destination}", "--yes"
    assert "--key-file" in run(*undo, at=at).err
    ok(*undo, key, at=at)
    assert served(member.client)[b"color"].value == b"green"

    file = tmp_path / "restored.db"
    printed = ok("backup", "restore", backup.destination, str(file), "--to=2", key, at="")
    assert is_encrypted(str(file)) and f"esker recover --snapshot {file} {key}" in printed
    for wrong in ((), (flag(tmp_path / "other"),)):
        refused = recover(member, f"--snapshot={file}", "--yes", *wrong)
        assert refused.returncode == 1 and str(file) in refused.stderr, refused.stderr
    certificate, tls_key = Authority(tmp_path).issue("member")
    tls = f"--cert-file={certificate}", f"--key-file={tls_key}"
    done = recover(member, f"--snapshot={file}", "--yes", key, *tls)
    assert done.returncode == 0, done.stderr
    member.wait_healthy()
    assert served(member.client)[b"color"].value == b"red"
    assert os.listdir(member.data_dir) == ["member"]

    back_up(tmp_path, lone, b"yellow", key)
    choice = run("backup", "restore", backup.destination, str(tmp_path / "again.db"), key)
    command = next(line for line in choice.err.splitlines() if "eskerctl backup" in line)
    ok(*shlex.split(command)[1:], at="")


def test_a_missing_or_wrong_key_changes_nothing(
    lone: Cluster, new_cluster: NewCluster, tmp_path: Path
) -> None:
    key = flag(tmp_path / "key")
    backup = back_up(tmp_path, lone, b"green", key)
    files, url = files_of(backup), backup.destination
    lone[0].client.put(b"color", b"blue")
    lone[0].client.compact(4)  # With the key, this would start a generation.
    stranger = new_cluster(1).start()
    for wrong in ((), (flag(tmp_path / "other"),)):
        for cluster in (lone, stranger):
            done = run("backup", "run", url, *wrong, at=all_of(cluster))
            assert done.code == 1 and "key age1" in done.err, done.err
        for command in (("verify", url), ("restore", url, str(tmp_path / "new.db"))):
            done = run("backup", *command, *wrong, at=all_of(lone))
            assert done.code == 1 and "key age1" in done.err, done.err
    assert run("backup", "run", url, "--key-file=", at=all_of(lone)).code == 128
    assert files_of(backup) == files and not (tmp_path / "new.db").exists()


def test_a_new_destination_needs_a_key_or_plain(lone: Cluster, tmp_path: Path) -> None:
    url, key, at = str(tmp_path / "backup"), new_key(), all_of(lone)
    private, public = flag(tmp_path / "key", key), flag(tmp_path / "public", public_key(key))
    for flags in ((), (public,), (private, "--plain")):
        assert run("backup", "run", url, *flags, at=at).code
    assert not os.path.exists(url)

    back_up(tmp_path, lone, b"green")
    lone[0].client.put(b"color", b"blue")
    with Background("backup", "run", url, at=at):
        wait_until("it continues", lambda: Catalog.read(url).highest == lone[0].client.revision())


@pytest.mark.parametrize("name", ["ESKERCTL_KEYFILE", "ESKER_KEY_FILE"])
def test_a_misspelled_variable_saves_no_snapshot(lone: Cluster, tmp_path: Path, name: str) -> None:
    (key := tmp_path / "key").write_text(new_key())
    program = "env", f"{name}={key}", sys.executable, "-m", "esker.ctl"
    refused = run("snapshot", "save", str(tmp_path / "a.db"), at=all_of(lone), program=program)
    assert refused.code and name in refused.err and not (tmp_path / "a.db").exists()


def test_a_writer_needs_only_the_public_key(lone: Cluster, tmp_path: Path) -> None:
    key, at = new_key(), all_of(lone)
    private, public = flag(tmp_path / "key", key), flag(tmp_path / "public", public_key(key))
    saved, restored, converted = (str(tmp_path / name) for name in ("a.db", "b.db", "c.db"))
    ok("snapshot", "save", saved, public, at=at)
    ok("backup", "restore", back_up(tmp_path, lone, b"green").destination, restored, public, at="")
    lone[0].stop()
    ok("snapshot", "convert", str(database(lone[0])), converted, public, at="")
    for file in (saved, restored, converted):
        assert run("snapshot", "verify", file, public).code == 1
        ok("snapshot", "verify", file, private, at="")
    ok("snapshot", "convert", str(database(lone[0])), converted, private, "--plain", at="")
    assert keys_in(Path(converted))[b"color"].value == b"green"
    assert run("snapshot", "convert", *[str(database(lone[0]))] * 2).code


def test_a_backup_gets_a_key_and_later_another(lone: Cluster, tmp_path: Path) -> None:
    old, new, at = new_key(), new_key(), all_of(lone)
    back_up(tmp_path, lone, b"clear")
    back_up(tmp_path, lone, b"old", flag(tmp_path / "old", old))
    backup = back_up(tmp_path, lone, b"new", both := flag(tmp_path / "both", new, old))
    assert len(Catalog.read(backup.destination).generations) == 1
    assert [color_at(backup, n, both) for n in (3, 4, 5)] == [b"clear", b"old", b"new"]
    report = ok("backup", "verify", backup.destination, both, at=at)
    assert "files are not encrypted" in report and report.count("files need the key") == 2

    only_new = flag(tmp_path / "new", new)
    early = run("backup", "verify", backup.destination, only_new, at=at)
    assert early.code == 1 and "encryption: FAILED" in early.out and "cluster: ok" in early.out
    assert "files: FAILED" not in early.out and "(the current one)" in report
    with new_backup(tmp_path, lone, only_new, "--retention=1s", "--snapshot-interval=1s"):
        verify = "backup", "verify", backup.destination, only_new
        wait_until("the old files expire", lambda: run(*verify, at=at).code == 0)
    assert len(Catalog.read(backup.destination).generations) == 1


def test_an_idle_cluster_needs_only_its_new_key(lone: Cluster, tmp_path: Path) -> None:
    """The old key's last files have the same revision as the new key's snapshot."""
    old, new = new_key(), new_key()
    for keys in ((old,), (new, old)):
        with new_backup(tmp_path, lone, flag(tmp_path / "key", *keys)) as backup:
            wait_until("a snapshot", lambda keys=keys: backup.log().count("saved ") == len(keys))
    assert color_at(backup, 2, flag(tmp_path / "new", new)) == b"red"
    only_old = flag(tmp_path / "old", old)
    assert run("backup", "restore", backup.destination, str(tmp_path / "x.db"), only_old).code == 1


def test_going_back_to_a_key_and_losing_its_only_snapshot(lone: Cluster, tmp_path: Path) -> None:
    old, new = new_key(), new_key()
    for keys in ((old,), (new, old), (old, new)):
        backup = back_up(tmp_path, lone, b"green", flag(tmp_path / "key", *keys))
    *earlier, _, newest = sorted(Path(backup.destination).glob("*/snapshots/*"))
    for file in earlier:
        file.unlink()
    os.truncate(newest, 100)
    with new_backup(tmp_path, lone, key := flag(tmp_path / "old", old), "--snapshot-interval=1s"):
        restore = "backup", "restore", backup.destination, str(tmp_path / "again.db"), key
        wait_until("it can be restored", lambda: run(*restore).code == 0)
    assert color_at(backup, lone[0].client.revision(), key) == b"green"


def test_nothing_is_decrypted_outside_tmpdir(lone: Cluster, tmp_path: Path) -> None:
    key, file = flag(tmp_path / "key"), str(tmp_path / "saved.db")
    ok("snapshot", "save", file, key, at=all_of(lone))
    program = "env", f"TMPDIR={tmp_path}/not-mounted", sys.executable, "-m", "esker.ctl"
    done = run("snapshot", "verify", file, key, program=program)
    assert done.code == 6 and "TMPDIR" in done.err


def test_a_single_snapshot(lone: Cluster, new_cluster: NewCluster, tmp_path: Path) -> None:
    key, file = flag(tmp_path / "key"), tmp_path / "saved.db"
    ok("snapshot", "save", str(file), key, at=all_of(lone))
    opened = f"age -d -i key {file} | zstd -d -o plain.db"
    subprocess.run(opened, shell=True, cwd=tmp_path, check=True, capture_output=True)
    assert keys_in(tmp_path / "plain.db")[b"color"].value == b"red"
    for command in (
        "snapshot status",
        "snapshot verify",
        "hashkv",
        "space --from",
        "space explain color --from",
    ):
        assert "is encrypted" in run(*command.split(), str(file)).err
        ok(*command.split(), str(file), key, at="")
    ok("snapshot", "save", str(tmp_path / "for-etcd.db"), key, "--plain", at=all_of(lone))
    assert not is_encrypted(str(tmp_path / "for-etcd.db"))
    restore_into(copy := new_cluster(1), file, "", key)
    assert served(copy.start()[0].client)[b"color"].value == b"red"


def test_members_get_a_snapshot_without_the_key(lone: Cluster, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    flags = flag(tmp_path / "key"), f"--listen-restore={address}"
    with new_backup(tmp_path, lone, *flags) as backup:
        backup.wait_for(2)
        urllib.request.urlretrieve(f"http://{address}/snapshot", tmp_path / "served.db")
    assert keys_in(tmp_path / "served.db")[b"color"].value == b"red"


def test_etcdctls_old_variable_is_not_a_backups_key(
    lone: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from esker.ctl.cli import run as in_process

    save = ["snapshot", "save", file := str(tmp_path / "saved.db"), f"--endpoints={all_of(lone)}"]
    flag(tmp_path / "key")
    for prefix, is_used in (("ETCDCTL", False), ("ESKERCTL", True)):
        monkeypatch.setenv(f"{prefix}_KEY_FILE", str(tmp_path / "key"))
        assert in_process(save) == 0 and is_encrypted(file) == is_used
