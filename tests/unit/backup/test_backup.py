"""Reading a backup: what can be restored, what expires, and how damage is reported."""

from __future__ import annotations

import errno
import os
import random
import re
import shlex
import time
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.backup import verification
from esker.backup.catalog import Catalog
from esker.backup.destination import Directory
from esker.backup.errors import BackupError, DestinationError
from esker.backup.files import (
    NO_USERS_YET,
    Auth,
    Changes,
    new_generation,
)
from esker.backup.keeper import delete_expired
from esker.backup.rebuild import Tail, snapshot_auth, snapshot_revisions
from esker.bbolt.reader import BboltFile
from esker.ctl.cli import run
from esker.node.api.timeline import Timeline
from esker.node.codec.protobuf_reader import reader
from esker.node.files.etcd_files.rows import EtcdLease
from esker.protocol.codec.protobuf import writer
from esker.snapshots.reporter import SILENT
from tests.cluster.backups import keys_in
from tests.unit.backup.backup_fixture import START, Backup, at, flip_a_bit
from tests.unit.mvcc.backends import quick_folder


@pytest.fixture
def backup() -> Iterator[Backup]:
    with quick_folder() as folder:
        yield Backup(folder / "backup")


def restore(backup: Backup, *flags: str) -> tuple[int, Path]:
    file = backup.path.parent / "restored.db"
    command = ["backup", "restore", str(backup.path), str(file), "--bump-revision=0", *flags]
    return run(command), file


revisions = st.integers(1, 20)


@settings(max_examples=25, deadline=None)
@given(
    st.sets(revisions, min_size=1, max_size=3), st.sets(st.tuples(revisions, revisions), max_size=8)
)
def test_any_set_of_files_restores_exactly_the_revisions_it_covers(snapshots, pairs) -> None:
    ranges = {tuple(sorted(pair)) for pair in pairs}
    covered: set[int] = set()
    for revision in range(1, 21):
        shipped = any(after < revision <= last for after, last in ranges)
        if revision in snapshots or (shipped and revision - 1 in covered):
            covered.add(revision)
    with quick_folder() as directory:
        backup = Backup(directory)
        for after, last in ranges:
            backup.add_changes(after, last)
        for revision in snapshots:
            backup.add_snapshot(revision)
        spans = Catalog.read(str(directory)).generations[0].spans()
        assert {r for span in spans for r in range(span.first, span.last + 1)} == covered
        for revision in range(1, 21):
            if revision in covered:
                assert backup.restored(revision) == backup.state(revision)
            else:
                with pytest.raises(BackupError):
                    backup.restored(revision)


def test_a_time_never_includes_a_later_write(backup: Backup) -> None:
    backup.fill()
    assert backup.restored(at(29.9)) == backup.state(20)
    assert backup.restored(at(30)) == backup.state(30)


@pytest.mark.parametrize("is_new_generation", [False, True])
def test_a_time_that_the_clock_showed_twice_means_the_first(
    backup: Backup, is_new_generation: bool
) -> None:
    """After revision 60, the clock steps back by 45 seconds."""
    backup.fill()
    if is_new_generation:
        backup.generation = new_generation(0xABC, START + 15)
        backup.add_snapshot(60)
    for after in range(60, 120, 10):
        backup.add_changes(after, after + 10, delay=-45)
    assert backup.restored(at(27)) == backup.state(20)
    assert backup.restored(at(59)) == backup.state(50)
    assert backup.restored(at(66)) == backup.state(110)

    catalog = Catalog.read(str(backup.path))
    assert catalog.locate(20).generation.time_of(30) == START + 30
    timeline = Timeline(catalog.times())  # For `undo`.
    assert timeline.at(START + 27) == (None if is_new_generation else (START + 20, 20))
    assert timeline.at(START + 66) == (START + 65, 110)


@pytest.mark.parametrize("seconds", [-900, 100])
def test_a_time_that_the_clock_skipped_before_it_stepped_back(backup: Backup, seconds: int) -> None:
    backup.fill()
    backup.add_changes(60, 60, delay=1000)
    backup.add_changes(60, 70, delay=seconds - 70)
    backup.add_changes(70, 80, delay=seconds - 70)
    with pytest.raises(BackupError, match=r"clock stepped back.* revision 70"):
        backup.restored(at(seconds + 5))


def test_a_time_at_which_the_backup_was_behind_is_rejected(backup: Backup) -> None:
    backup.fill()
    backup.add_changes(60, 150, late=True)
    backup.add_changes(150, 200)
    with pytest.raises(BackupError, match=r"not up to date .* revision 60 .* and revision 200"):
        backup.restored(at(160))
    assert backup.restored(160) == backup.state(160)


@pytest.mark.parametrize("moment", ["61", at(61).isoformat(), at(0).isoformat()])
def test_a_point_outside_the_backup_gets_one_line(backup: Backup, moment: str, capsys) -> None:
    backup.fill()
    assert restore(backup, "--to", moment)[0] == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "outside" in line
    assert "(revisions 1 to 60)" in line
    assert list(backup.path.parent.iterdir()) == [backup.path]


@pytest.mark.parametrize(
    ("flags", "revisions"),
    [((), (60, 60)), (("--to=15",), (15, 15)), (("--to", at(125).isoformat()), (60, 20))],
)
def test_with_two_epochs_a_restore_demands_a_choice(
    backup: Backup, flags, revisions, capsys
) -> None:
    later = Backup(backup.path, start=100, prefix=b"new", epoch=1)
    backup.fill(), later.fill()
    code, file = restore(backup, *flags, "--bump-revision=0")
    err = capsys.readouterr().err
    assert (code, file.exists()) == (1, False)
    commands = [shlex.split(line)[1:] for line in err.splitlines() if line.startswith("    ")]
    for each, revision, command in zip((backup, later), revisions, commands, strict=True):
        assert f"{each.generation}: 7 keys at revision {revision} " in err
        assert "--bump-revision" in command and run(command) == 0
        assert keys_in(file).keys() == each.state(revision).keys()
        file.unlink()
    assert backup.restored(at(25)) == backup.state(20)


def test_generations_are_ordered_by_revision_whatever_the_clock_did(backup: Backup) -> None:
    backup.fill()
    Backup(backup.path, start=-5000).add_snapshot(100)
    assert Catalog.read(str(backup.path)).locate(None).revision == 100
    assert spans_after_retention(backup, 10_000) == [(40, 60), (100, 100)]


def test_another_history_never_stands_in_for_a_missing_file(backup: Backup) -> None:
    backup.fill()
    Backup(backup.path, start=100, epoch=1).fill()["10-20"].unlink()
    with pytest.raises(BackupError, match="ambiguous"):
        backup.restored(15)


def test_a_time_next_to_a_missing_file_is_rejected(backup: Backup) -> None:
    (missing := backup.fill()["20-30"]).unlink()
    with pytest.raises(BackupError, match=f"{missing.name} is missing .* revision 20 "):
        backup.restored(at(35))


def test_a_bump_passes_the_generations_that_were_not_chosen(backup: Backup) -> None:
    backup.fill()
    Backup(backup.path, start=100).add_changes(1060, 1070)
    _, file = restore(backup, "--generation", backup.generation, "--bump-revision=1000")
    assert snapshot_revisions(BboltFile(BytesIO(file.read_bytes()))) == (2070, 2070)


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


DAMAGE = pytest.mark.parametrize("damage", [Path.unlink, truncate, flip_a_bit])


@DAMAGE
def test_a_bad_change_file_is_named_with_the_alternatives(backup: Backup, damage, capsys) -> None:
    damage(bad := backup.fill()["20-30"])
    assert restore(backup, "--to=35")[0] == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert bad.name in line
    assert re.search("before.*revision 20 .*next.*revision 40 ", line)
    assert list(backup.path.parent.iterdir()) == [backup.path]
    assert backup.restored(60) == backup.state(60)


@DAMAGE
def test_an_earlier_snapshot_stands_in_for_a_bad_one(backup: Backup, damage, capsys) -> None:
    files = backup.fill()
    damage(files["40"])
    assert backup.restored(55) == backup.state(55)
    damage(files["1"])
    with pytest.raises(BackupError, match=f"{files['1'].name} is "):
        backup.restored(5)


def verify(backup: Backup, capsys) -> tuple[int, str]:
    command = ["backup", "verify", str(backup.path), "--generation", backup.generation]
    return run(command), capsys.readouterr().out


def test_without_the_cluster_verify_needs_a_recent_file(
    backup: Backup, capsys, monkeypatch
) -> None:
    monkeypatch.setattr("esker.ctl.options.parse_endpoints", lambda text: ("127.0.0.1:1",))
    backup.fill()
    assert run(["backup", "verify", str(backup.path)]) == 1
    assert "Is `backup run` running?" in capsys.readouterr().out
    backup.add_changes(60, 60, delay=time.time() - START - 60)
    assert run(["backup", "verify", str(backup.path)]) == 0


def test_files_that_expire_during_verify_are_not_missing(backup: Backup) -> None:
    backup.fill()
    catalog = Catalog.read(str(backup.path))
    delete_expired(catalog.destination, backup.generation, START + 45)
    verdicts = verification.verify(catalog, None, SILENT, cluster_required=False)
    assert [each for each in verdicts if each.result == verification.FAILED] == []


@pytest.mark.parametrize(
    ("name", "damage"),
    [("1", flip_a_bit), ("20-30", truncate), ("40", Path.unlink), ("1", Path.unlink)],
)
def test_verify_names_any_bad_file(backup: Backup, damage, name: str, capsys) -> None:
    damage(bad := backup.fill()[name])
    code, report = verify(backup, capsys)
    assert code == 1
    assert f"files: FAILED: {bad.relative_to(backup.path)} is " in report
    assert re.search("restore: ok: .*revision 60 ", report)


def test_verify_compares_the_changes_with_the_next_snapshot(backup: Backup, capsys) -> None:
    files = backup.fill()
    code, report = verify(backup, capsys)
    assert code == 0 and re.search(r"replay: ok: .*\b7 keys.*revision 40\b", report)
    files["30-40"].unlink()
    other = Backup(backup.path, start=2)
    other.generation = backup.generation
    other.add_changes(30, 40)
    code, report = verify(backup, capsys)
    assert (code, "replay: FAILED: 7 keys differ" in report) == (1, True)


@pytest.mark.parametrize(
    ("flags", "clock", "expected"),
    [
        ((), 10**12, (10**12, 10**12)),
        ((), 0, (60 + 10**9, 60 + 10**9)),
        (("--bump-revision=0",), 10**12, (0, 15)),
    ],
)
def test_a_restore_is_bumped_past_the_whole_backup(
    backup: Backup, *, flags, clock, expected, capsys, monkeypatch
) -> None:
    monkeypatch.setattr("esker.ctl.commands.backup.revision_by_clock", lambda: clock)
    backup.fill()
    file = backup.path.parent / "restored.db"
    assert run(["backup", "restore", str(backup.path), str(file), "--to=15", *flags]) == 0
    assert ("was bumped" in capsys.readouterr().out) == (not flags)
    assert snapshot_revisions(BboltFile(BytesIO(file.read_bytes()))) == expected
    assert sorted(kv.mod_revision for kv in keys_in(file).values()) == list(range(9, 16))


def spans_after_retention(backup: Backup, cutoff: float) -> list[tuple[int, int]]:
    delete_expired(Directory(str(backup.path)), backup.generation, START + cutoff)
    generations = Catalog.read(str(backup.path)).generations
    return [span[:2] for generation in generations for span in generation.spans()]


def test_retention_keeps_what_the_cutoff_needs(backup: Backup, capsys) -> None:
    backup.fill()
    (foreign := backup.path / backup.generation / "notes.txt").touch()
    assert spans_after_retention(backup, 39) == [(1, 60)]
    assert spans_after_retention(backup, 45) == [(40, 60)]
    assert spans_after_retention(backup, 10_000) == [(40, 60)]
    assert backup.restored(at(45)) == backup.state(40)
    assert verify(backup, capsys)[0] == 0
    assert foreign.exists()


def test_a_shared_directory_keeps_what_others_wrote(backup: Backup, monkeypatch) -> None:
    backup.fill()
    with monkeypatch.context() as killed:
        killed.setattr(os, "replace", Mock())
        backup.add_changes(60, 70)
    (abandoned,) = (unfinished := backup.path / "unfinished").iterdir()
    (unfinished / "folder").mkdir(), (unfinished / "tmp12345678").touch()
    (backup.path / "loop").symlink_to("loop")
    for path in (paths := set(unfinished.iterdir())):
        os.utime(path, (START, START))
    assert spans_after_retention(backup, 45) == [(40, 60)]
    assert set(unfinished.iterdir()) == paths - {abandoned}


def test_a_share_that_cannot_sync_folders(backup: Backup, monkeypatch) -> None:
    failure = OSError(errno.EINVAL, "Invalid argument")
    monkeypatch.setattr("esker.snapshots.files.sync_path", Mock(side_effect=failure))
    assert backup.add_snapshot(1).exists()
    failure.errno = errno.EIO
    with pytest.raises(DestinationError):
        backup.add_snapshot(2)


def test_a_full_tmpdir_is_not_blamed_on_the_destination(backup: Backup) -> None:
    name = str(backup.add_snapshot(1).relative_to(backup.path))
    with open("/dev/full", "wb", buffering=0) as full, pytest.raises(OSError, match="No space"):
        Directory(str(backup.path)).read(name, full)


def test_an_old_generation_keeps_its_last_state(backup: Backup) -> None:
    backup.fill()
    (later := Backup(backup.path, start=1000)).add_snapshot(100)
    assert spans_after_retention(later, 10_000) == [(40, 60), (100, 100)]
    assert backup.restored(60) == backup.state(60)


def test_verify_reports_a_generation_that_is_kept_without_a_missed_change(backup: Backup) -> None:
    backup.fill()
    (later := Backup(backup.path, start=1000)).add_snapshot(60)
    assert spans_after_retention(later, 10_000) == [(40, 60), (60, 60)]
    first, *_ = verification.verify(
        Catalog.read(str(backup.path)), None, SILENT, cluster_required=False
    )
    assert first[:2] == ("generations", verification.WARNING)


def test_a_generation_that_another_one_continues_expires(backup: Backup) -> None:
    backup.fill()
    other = Backup(backup.path, start=2)
    other.add_snapshot(50), other.add_changes(50, 70), other.add_snapshot(70)
    assert spans_after_retention(other, 10_000) == [(70, 70)]


def test_changes_that_no_snapshot_has_confirmed_do_not_expire(backup: Backup) -> None:
    """One of two processes could not read the generation, and the other has gone on for a while."""
    backup.fill()
    other = Backup(backup.path)
    other.generation = new_generation(0xABC, START + 50)
    other.add_snapshot(50), other.add_changes(50, 70), other.add_snapshot(70)
    assert spans_after_retention(other, 10_000) == [(40, 60), (70, 70)]


def test_two_generations_before_one_gap_do_not_expire_each_other(backup: Backup) -> None:
    backup.fill(), Backup(backup.path, start=2).fill()
    (later := Backup(backup.path, start=1000)).add_snapshot(100)
    assert (40, 60) in spans_after_retention(later, 10_000)


def test_a_generation_without_a_snapshot_expires(backup: Backup) -> None:
    backup.add_changes(1, 10)
    (later := Backup(backup.path, start=1000)).add_snapshot(100)
    for cutoff, is_kept in ((1098, True), (1100, False)):
        assert spans_after_retention(later, cutoff) == [(100, 100)]
        assert (backup.path / backup.generation).exists() == is_kept


def test_only_a_person_deletes_another_epoch(backup: Backup, capsys) -> None:
    backup.fill()
    (later := Backup(backup.path, start=1000, epoch=1)).add_snapshot(100)
    assert spans_after_retention(later, 10_000) == [(1, 60), (100, 100)]
    later.add_changes(100, 100, delay=time.time() - START - 1099)
    delete = ["backup", "delete", str(backup.path), "--yes", "--generation"]
    assert run([*delete, later.generation]) == 1
    assert "is in use" in capsys.readouterr().err
    assert run([*delete, backup.generation]) == 0
    assert f"delete  {backup.generation}: 7 keys at revision 60" in capsys.readouterr().err
    assert spans_after_retention(later, 0) == [(100, 100)]


def test_a_generation_is_in_use_although_the_clock_has_stepped_back(backup: Backup) -> None:
    backup.fill()
    for ahead in (3600, 0):
        backup.add_changes(60, 60, delay=time.time() + ahead - START - 60)
    assert run(["backup", "delete", str(backup.path), "-y", "--generation", backup.generation]) == 1
    assert backup.restored(60) == backup.state(60)


def test_a_generation_that_is_written_meanwhile_is_not_deleted(backup: Backup, monkeypatch) -> None:
    backup.fill()
    monkeypatch.setattr("esker.ctl.commands.backup.confirm", lambda _: backup.add_changes(60, 70))
    assert run(["backup", "delete", str(backup.path), "--generation", backup.generation]) == 1


def test_a_snapshot_with_a_slow_clock_does_not_expire_recent_files(backup: Backup) -> None:
    backup.fill()
    slow = Backup(backup.path, start=-5000)
    slow.generation = backup.generation
    slow.add_changes(60, 70), slow.add_snapshot(70)
    assert spans_after_retention(backup, 0) == [(1, 70)]


def test_stray_files_of_an_earlier_epoch_are_no_candidate(backup: Backup) -> None:
    backup.add_changes(100, 110)
    Backup(backup.path, epoch=1).fill()
    assert restore(backup)[0] == 0


def test_deleting_is_not_advised_without_the_cluster(backup: Backup, capsys) -> None:
    backup.fill(), Backup(backup.path, start=1000, epoch=1).add_snapshot(1)
    run(["backup", "list", str(backup.path)])
    run(["backup", "verify", str(backup.path), "--endpoints=127.0.0.1:1"])
    out, err = capsys.readouterr()
    assert "gone backwards" in out and "gone backwards" in err and "backup delete" not in out + err


def test_a_lease_may_have_been_renewed_since_its_checkpoint() -> None:
    nearly_expired = writer(EtcdLease)(EtcdLease(9, TTL=600, RemainingTTL=5))
    ((_, row),), _ = Tail(BytesIO(), 1, 1).lease_rows({bytes(8): nearly_expired}, 0)
    assert reader(EtcdLease)(row) == EtcdLease(9, TTL=600)


def ttl_after_restore(backup: Backup, *flags: str) -> int:
    _, file = restore(backup, *flags)
    (leaf,) = BboltFile(BytesIO(file.read_bytes())).leaves(b"lease")
    file.unlink()
    return reader(EtcdLease)(leaf.rows[0][1]).TTL


def test_a_ttl_counts_whenever_it_was_looked_up(tmp_path: Path) -> None:
    backup = Backup(tmp_path / "backup", lease=9)
    backup.add_snapshot(1), backup.add_changes(1, 10, more_ttls=True)
    assert ttl_after_restore(backup) == 30 * 24 * 3600
    backup.add_changes(10, 20, more_ttls=True), backup.add_changes(20, 20, ttls={9: 77})
    assert ttl_after_restore(backup) == ttl_after_restore(backup, "--to=5") == 77


def auth_after_restore(backup: Backup, *flags: str) -> Auth | None:
    code, file = restore(backup, *flags)
    if code:
        return None
    auth = snapshot_auth(BboltFile(BytesIO(file.read_bytes())))
    file.unlink()
    return auth


@pytest.mark.parametrize("before", [Auth(3, enabled=False), Auth(2, enabled=True)])
def test_a_restore_never_has_older_users_unasked(backup: Backup, before: Auth, capsys) -> None:
    after, backup.auth = Auth(3, enabled=True), before
    backup.add_snapshot(1), backup.add_changes(1, 10)
    backup.add_changes(10, 20, auth_confirmed=False)
    backup.auth = after
    backup.add_changes(20, 30)
    assert auth_after_restore(backup, "--to=10") == before
    assert auth_after_restore(backup, "--to=15") is auth_after_restore(backup) is None
    assert "add --old-auth" in capsys.readouterr().err
    assert auth_after_restore(backup, "--old-auth") == before
    assert "Warning: authentication is" in capsys.readouterr().err
    backup.add_snapshot(30)
    assert auth_after_restore(backup, "--to=15") == auth_after_restore(backup) == after


@pytest.mark.parametrize("auth", [NO_USERS_YET, Auth(3), Auth(3, enabled=True)])
def test_changes_whose_users_are_unknown_are_left_out(backup: Backup, auth: Auth, capsys) -> None:
    """The cluster died before the backup could ask, and a secret may have followed a revocation."""
    backup.auth = auth
    backup.add_snapshot(1), backup.add_changes(1, 10)
    backup.add_changes(10, 20, auth_confirmed=False)
    assert auth_after_restore(backup)
    out, err = capsys.readouterr()
    assert "Restored revision 10 " in out and "add --old-auth" in err
    assert auth_after_restore(backup, "--to=15") is None
    assert auth_after_restore(backup, "--old-auth")
    assert "Restored revision 20 " in capsys.readouterr().out
    assert re.search(r"--old-auth.*revision 20\b", verify(backup, capsys)[1])


def test_disabling_authentication_opens_no_earlier_point(backup: Backup, capsys) -> None:
    """The backup learns of it at revision 35, and needs several files to catch up."""
    backup.auth = before = Auth(3, enabled=True)
    backup.add_snapshot(1), backup.add_changes(1, 10)
    backup.add_changes(10, 15, auth_confirmed=False)
    backup.auth = after = Auth(4)
    backup.add_changes(15, 20, auth_since=35), backup.add_changes(20, 30, auth_since=35)
    assert auth_after_restore(backup) == before
    assert "Restored revision 10 " in capsys.readouterr().out
    backup.add_changes(30, 40, auth_since=35), backup.add_snapshot(40)
    for revision in (11, 20, 25, 34):
        assert auth_after_restore(backup, f"--to={revision}") is None
        assert auth_after_restore(backup, f"--to={revision}", "--old-auth") == before
    assert auth_after_restore(backup, "--to=35") is not None
    assert auth_after_restore(backup) == after


@pytest.mark.parametrize("fields", [{"auth_since": 40}, {"auth_confirmed": False}])
def test_what_only_one_of_two_processes_saw_counts(backup: Backup, fields: dict[str, Any]) -> None:
    backup.add_snapshot(1), backup.add_changes(1, 10), backup.add_changes(1, 30, delay=9, **fields)
    backup.auth = Auth(3, enabled=True)
    backup.add_changes(10, 20), backup.add_changes(20, 30), backup.add_changes(30, 30)
    for revision in (15, 20, 30):
        assert auth_after_restore(backup, f"--to={revision}") is None


@pytest.mark.parametrize("seed", range(3))
def test_a_restore_is_open_only_if_the_cluster_was(backup: Backup, seed: int) -> None:
    """Authentication comes and goes while two processes take turns, and some rounds are cut off."""
    chance, auth, revision, was_open = random.Random(seed), Auth(), 1, {1}
    processes = [Changes(after=1, last=1), Changes(after=1, last=1)]
    backup.add_snapshot(1)
    for step in range(60):
        action = chance.choice(["write", "write", "toggle", "ship", "ship"])
        if action == "write":
            revision += 1
        elif action == "toggle":
            auth = Auth(auth.revision + auth.enabled, not auth.enabled)
        else:
            own, is_confirmed = chance.choice(processes), chance.random() < 0.7
            own.after, own.last = own.last, chance.randint(own.last, revision)
            if is_confirmed and auth != own.auth:
                own.auth, own.auth_since = auth, own.auth_since if auth.enabled else revision
            backup.auth = own.auth
            fields: dict[str, Any] = {"auth_confirmed": is_confirmed, "auth_since": own.auth_since}
            backup.add_changes(own.after, own.last, delay=step, **fields)
        if not auth.enabled:
            was_open.add(revision)
        if chance.random() < 0.05:
            backup.auth = auth
            backup.add_snapshot(revision)
    restored = {each: auth_after_restore(backup, f"--to={each}") for each in range(1, revision + 1)}
    assert any(restored.values())
    assert {each for each, found in restored.items() if found and not found.enabled} <= was_open


def test_a_replay_heeds_the_users_of_a_snapshot(backup: Backup, tmp_path: Path, capsys) -> None:
    backup.add_snapshot(2)
    data_dir = f"--data-dir={tmp_path / 'member'}"
    assert run(["snapshot", "restore", str(restore(backup)[1]), data_dir]) == 0
    backup.add_changes(2, 10, auth_confirmed=False)
    backup.auth = Auth(3, enabled=True)
    backup.add_snapshot(10)
    assert run(["backup", "replay", str(backup.path), data_dir, "--to=10"]) == 1
    assert re.search("anyone.*--old-auth", capsys.readouterr().err)


@pytest.mark.parametrize(("to", "quota"), [(10, None), (20, b"5000000"), (30, None)])
def test_a_restore_has_the_quota_of_its_point(backup: Backup, to: int, quota: bytes | None) -> None:
    backup.add_snapshot(1)
    backup.add_changes(1, 10)
    backup.add_changes(10, 20, quota=5_000_000)
    backup.add_changes(20, 30, quota=0)
    _, file = restore(backup, f"--to={to}")
    assert dict(BboltFile(BytesIO(file.read_bytes())).rows(b"eskerCluster")).get(b"quota") == quota


def test_a_later_snapshot_confirms_no_users(backup: Backup) -> None:
    backup.add_snapshot(1), backup.add_changes(1, 10, auth_confirmed=False)
    backup.auth = Auth(3, enabled=True)
    backup.add_snapshot(10)
    assert auth_after_restore(backup, "--to=9") is None
    assert auth_after_restore(backup) == backup.auth


def test_a_damaged_file_confirms_no_users(backup: Backup) -> None:
    backup.add_snapshot(1), backup.add_changes(1, 10, auth_confirmed=False)
    later = backup.add_changes(10, 20)
    assert auth_after_restore(backup, "--to=10") is not None
    later.write_bytes(b"damaged")
    assert auth_after_restore(backup, "--to=10") is None


def test_a_time_has_its_own_users_even_if_no_key_has_changed_since(backup: Backup) -> None:
    backup.auth = Auth(3, enabled=True)
    backup.add_snapshot(1), backup.add_changes(1, 10)
    backup.auth = Auth(4, enabled=False)
    backup.add_changes(10, 10, delay=5)
    assert auth_after_restore(backup, "--to", at(12).isoformat()) == Auth(3, enabled=True)


@pytest.mark.parametrize(("url", "error"), [("none", "has no backup"), ("gs://b", "neither")])
def test_a_wrong_destination(url: str, error: str, capsys) -> None:
    assert run(["backup", "list", url]) == 1
    assert error in capsys.readouterr().err


@pytest.mark.parametrize(
    "command", [["status"], ["restore"], ["restore", "--skip-hash-check"], ["convert", "new.db"]]
)
def test_a_backups_own_snapshot_is_not_called_damaged(
    backup: Backup, command: list[str], capsys, monkeypatch
) -> None:
    file = backup.fill()["40"]
    monkeypatch.chdir(backup.path.parent)
    assert run(["snapshot", command[0], str(file), *command[1:]]) == 1
    assert "eskerctl backup restore" in capsys.readouterr().err


def test_errors_say_what_to_do(backup: Backup, capsys) -> None:
    backup.fill()
    assert restore(backup, "--generation", "1")[0] == 1
    assert "eskerctl backup list" in capsys.readouterr().err
    assert restore(backup)[0] == 0
    assert restore(backup)[0] == 1
    assert "already exists" in capsys.readouterr().err
    with pytest.raises(BackupError, match=f"--generation {backup.generation}"):
        Catalog.read(str(backup.path)).locate(5, cluster_id=0xDEF)
