"""`eskerctl undo` against esker and against etcd."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import time
from _thread import interrupt_main
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from esker.backup.catalog import Catalog
from esker.backup.errors import BackupError
from esker.client import Client
from esker.ctl.cli import run
from esker.undo.plan import Reason
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background, Done, all_of
from tests.cluster.etcd_programs import ON_ANY_ETCD, ON_ESKER
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import b64, prefix_end
from tests.cluster.workloads import contents, fill_and_delete
from tests.waiting import wait_until

Ctl = Callable[..., Done]
Start = Callable[..., Member]


@pytest.fixture(params=[ON_ESKER, ON_ANY_ETCD])
def start(request: pytest.FixtureRequest, new_cluster: NewCluster) -> Start:
    """Start one server with these flags."""

    def started(**flags: object) -> Member:
        member = new_cluster(1, **flags)[0]
        if request.param.etcd:
            member.command = (request.param.etcd,)
        member.start()
        member.wait_healthy()
        return member

    return started


@pytest.fixture
def ctl(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Ctl:
    """Run a command in this process."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def command(member: Member, line: str) -> Done:
        code = run([f"--endpoints={member.client_url}", *shlex.split(line)])
        return Done(code, *capsys.readouterr())

    return command


def before_request(
    monkeypatch: pytest.MonkeyPatch, path: str, number: int, act: Callable[[], object]
) -> None:
    """Call `act` just before eskerctl's request to `path` with this number, counting from 1."""
    original, paths = Client.call, []

    async def call(client: Client, rpc: Any, *arguments: Any, **options: Any) -> Any:
        paths.append(rpc.path[1:])
        if paths[-1] == path and paths.count(path) == number:
            act()
            if act is interrupt_main:
                await asyncio.Event().wait()  # Until the interrupted thread cancels the call.
        return await original(client, rpc, *arguments, **options)

    monkeypatch.setattr(Client, "call", call)


@pytest.mark.gate
def test_preview_undo_and_revert(start: Start, ctl: Ctl) -> None:
    member = start()
    for key in (b"/app/gone\x1b\xff", b"/app/edited", b"/app/same", b"/app0"):
        revision = member.client.put(key, b"hunter2")
    old = contents(member)
    member.client.delete(b"/app/gone\x1b\xff")
    for key in (b"/app/edited", b"/app/new", b"/app0"):
        member.client.put(key, b"")
    new = contents(member)

    title, *changes, total, advice = ctl(
        member, f"undo /app/ --to {revision} --dry-run"
    ).out.splitlines()
    assert re.search(r"/app/.*revision 5\b", title)
    assert changes == [
        r"  restore    /app/gone\x1b\xff",
        "  overwrite  /app/edited",
        "  delete     /app/new",
    ]
    assert re.findall(r"\d+", total) == ["1", "1", "1"] and "one transaction" in total
    assert advice.endswith(f" eskerctl --endpoints={member.client_url} undo /app/ --to 5")
    with Background("undo", "/app/", "--to", "5", at=member.client_url) as prompt:
        prompt.type("n")
        assert "nothing was changed" in prompt.wait().err
    assert contents(member) == new

    done = ctl(member, "undo /app/ --to 5 --yes -w json")
    result = json.loads(done.out)
    assert (done.code, result["done"], result["skipped"]) == (0, 3, [])
    assert "hunter2" not in done.err and b64(b"hunter2") not in done.out
    assert contents(member) == old | {b"/app0": b""}
    assert member.client.revision() == result["revert_revision"] + 1
    assert ctl(member, "undo /app/ --to 5").out.startswith("Nothing to undo")

    assert ctl(member, f"undo --all --to {result['revert_revision']} -y").code == 0
    assert contents(member) == new
    assert ctl(member, "undo /app/ --exact --to 5").out.startswith("Nothing to undo")
    assert ctl(member, "undo /app/edited --exact --to 5 -y").code == 0
    assert contents(member) == new | {b"/app/edited": b"hunter2"}

    assert "--all for all keys" in ctl(member, "undo '' --to 5 -y").err
    assert "is in the future" in ctl(member, "undo /app/ --to 99 -y").err


def test_changed_keys_and_expired_leases_are_skipped(
    start: Start, ctl: Ctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = start()
    for lease, key in enumerate((b"/app/alive", b"/app/expired", b"/app/expiring"), 1):
        member.client.call("lease/grant", {"ID": lease, "TTL": 600})
        member.client.put(key, b"v", lease)
    revision = fill_and_delete(member, 2)
    member.client.call("lease/revoke", {"ID": 2})

    def interfere() -> None:
        member.client.put(b"/app/000000", b"newer")
        member.client.call("lease/revoke", {"ID": 3})

    before_request(monkeypatch, "kv/txn", 1, interfere)
    done = ctl(member, f"undo /app/ --to {revision} -y --leased-keys")
    assert (done.code, done.err.splitlines()[-1]) == (1, "Error: skipped 3 keys")
    assert f"skip       /app/expired: {Reason.EXPIRED}" in done.out
    assert f"skipped    /app/expiring: {Reason.EXPIRED}" in done.out
    assert f"skipped    /app/000000: {Reason.CHANGED}" in done.out
    assert contents(member) == {b"/app/000000": b"newer", b"/app/000001": b"v", b"/app/alive": b"v"}

    assert ctl(member, f"undo /app/ --to {revision} -y --drop-leases").code == 0
    assert [pair.lease for pair in member.client.everything()] == [0, 0, 1, 0, 0]


def test_a_released_lock_comes_back_only_on_request(start: Start, ctl: Ctl) -> None:
    member = start()
    for lease in (1, 2):
        member.client.call("lease/grant", {"ID": lease, "TTL": 600})
    for key in (b"/app/released", b"/app/taken"):
        member.client.put(key, b"first", 1)
    revision = fill_and_delete(member, 1)
    member.client.put(b"/app/taken", b"second", 2)
    done = ctl(member, f"undo /app/ --to {revision} -y")
    assert contents(member) == {b"/app/000000": b"v", b"/app/taken": b"second"}
    assert (done.code, done.err.splitlines()[-1]) == (1, "Error: skipped 2 keys")
    assert f"/app/released: {Reason.LEASED}" in done.out
    assert "--leased-keys" in done.out

    assert ctl(member, f"undo /app/ --to {revision} -y --leased-keys").code == 0
    assert [pair.lease for pair in member.client.everything()] == [0, 1, 1]


def test_a_held_lock_is_deleted_only_on_request(start: Start, ctl: Ctl) -> None:
    member = start()
    member.client.call("lease/grant", {"ID": 1, "TTL": 600})
    member.client.put(b"/app/held", b"v", 1)
    done = ctl(member, "undo /app/ --to 1 -y")
    assert (done.code, contents(member)) == (1, {b"/app/held": b"v"})
    assert Reason.HELD in done.out and "--leased-keys" in done.out
    done = ctl(member, "undo /app/ --to 1 -y --leased-keys")
    assert "undo /app/ --to 2 --leased-keys\n" in done.out and not contents(member)
    done = ctl(member, "undo /app/ --to 2 --leased-keys -y")
    assert done.code == 0 and "undo /app/ --to 3 --leased-keys\n" in done.out
    assert contents(member) == {b"/app/held": b"v"}


def test_lower_limits_than_the_defaults(start: Start, ctl: Ctl) -> None:
    member = start(max_txn_ops=8, max_request_bytes=20_000)
    huge = b"/app/" + b"k" * 9000  # It fits a put, but not three times into a transaction.
    member.client.put(huge, b"v")
    revision = fill_and_delete(member, 200, b"v" * 6000, batch=2)
    done = ctl(member, f"undo /app/ --to {revision} -y")
    assert "partly done" in done.out
    assert Reason.TOO_LARGE in done.out
    assert done.err.count("splitting into more transactions") == 1
    assert (done.code, len(contents(member))) == (1, 200)


def test_a_compaction_overtakes_the_preview(
    start: Start, ctl: Ctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = start()
    revision = fill_and_delete(member, 30)
    member.client.put(b"other", b"")
    monkeypatch.setattr("esker.client.keys.ranges.PAGE_KEYS", 2)
    before_request(monkeypatch, "kv/range", 8, lambda: member.client.compact(revision + 1))
    done = ctl(member, f"undo /app/ --to {revision} -y")
    assert re.search(rf"compacted.* {revision + 1}\b.*--backup", done.err)
    assert (done.code, contents(member)) == (1, {b"other": b""})


def test_a_backup_stands_in_for_compacted_history(start: Start, ctl: Ctl, tmp_path: Path) -> None:
    member, flag = start(), f"--backup {tmp_path / 'backup'}"
    member.client.call("lease/grant", {"ID": 7, "TTL": 600})
    member.client.put(b"/app/leased", b"v", 7)

    def is_backed_up(revision: int) -> bool:
        try:
            return Catalog.read(str(tmp_path / "backup")).locate(revision).revision == revision
        except BackupError:
            return False

    with Background("backup", "run", str(tmp_path / "backup"), "--plain", at=member.client_url):
        wait_until("there is a snapshot", lambda: is_backed_up(2))
        revision = member.client.put(b"/app/\xff", b"")
        old = contents(member)
        preview = f"undo /app/ --to 1s --dry-run {flag}"
        wait_until("the put has a time", lambda: "Nothing to undo" in ctl(member, preview).out)
        moment = datetime.now(UTC).isoformat()
        member.client.delete(b"/app/", prefix_end(b"/app/"))
        last = member.client.put(b"/app/new", b"v")
        wait_until("the delete is backed up", lambda: is_backed_up(last))
    member.client.compact(last)

    assert "pass --backup" in ctl(member, f"undo /app/ --to {revision} -y").err
    assert (
        ctl(member, f"undo /app/leased --exact --to {revision} -y --leased-keys {flag}").code == 0
    )
    assert contents(member) == {b"/app/leased": b"v", b"/app/new": b"v"}
    assert member.client.prefix(b"/app/leased").kvs[0].lease == 7
    (generation,) = Catalog.read(str(tmp_path / "backup")).generations
    done = ctl(member, f"undo --all --to {moment} {flag} --generation {generation.name} --dry-run")
    assert done.out.endswith(f"--to {revision} {flag} --generation {generation.name}\n")
    assert ctl(member, f"undo /app/ --to {moment} -y {flag}").code == 0
    assert contents(member) == old


def test_a_full_database(start: Start, ctl: Ctl) -> None:
    member = start()
    revision = fill_and_delete(member, 2)
    alarm = {"action": "ACTIVATE", "memberID": member.id, "alarm": "NOSPACE"}
    member.client.call("maintenance/alarm", alarm)
    done = ctl(member, f"undo /app/ --to {revision} -y")
    assert done.code == 1 and "database space exceeded" in done.err
    assert "0 of 2 keys" in done.out and "not complete" in done.out


def test_permissions(start: Start, ctl: Ctl) -> None:
    member = start(bcrypt_cost=4)
    revision = fill_and_delete(member, 2)
    for line in (
        *("user add root:root", "user grant-role root root", "user add ann:hunter2"),
        *("role add app", "user grant-role ann app"),
        *("role grant-permission app read /app/ --prefix", "auth enable"),
    ):
        ctl(member, line)
    undo = f"--user ann:hunter2 undo /app/ --to {revision} -y"
    done = ctl(member, undo)
    assert re.search("permission denied.*write", done.err)
    assert "--user=ann undo" in done.out and "hunter2" not in done.out
    ctl(member, "--user root:root role grant-permission app readwrite /app/ --prefix")
    assert "Put back 2 of 2 keys." in ctl(member, undo).out


def test_a_quota_or_ctrl_c_stops_it_and_the_printed_command_finishes(
    new_cluster: NewCluster, ctl: Ctl, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    member = new_cluster(1).start()[0]
    revision = fill_and_delete(member, 500)
    ctl(member, "quota set /app/ 1MB --keys 200")
    done = ctl(member, f"undo /app/ --to {revision} -y")
    assert done.code == 1 and re.search("/app/.*`eskerctl quota set`", done.err)
    assert "128 of 500 keys" in done.out
    ctl(member, "quota remove /app/")

    before_request(monkeypatch, "kv/txn", 2, interrupt_main)
    done = ctl(member, done.out.split("To finish it: eskerctl")[1] + " -y")
    assert (done.code, len(contents(member))) == (130, 256)

    # The history is gone by the time it is resumed.
    member.client.compact(member.client.put(b"/app/newer", b""))
    finish = done.out.split("To finish it: eskerctl")[1] + " -y"
    (saved,) = tmp_path.glob("esker-undo-*")
    assert saved.stat().st_mode & 0o777 == 0o600
    assert "saved for another cluster" in ctl(member, finish.replace("/app/", "/app/0")).err
    done = ctl(member, finish)
    assert (done.code, len(contents(member))) == (0, 501)
    assert "244 to restore, 0 to overwrite, 0 to delete" in done.out and not saved.exists()


def test_doctor_sees_a_compaction_at_the_current_revision(
    new_cluster: NewCluster, ctl: Ctl
) -> None:
    member = new_cluster(1).start()[0]
    revision = [member.client.put(b"key", b"value") for _ in range(3)][-1]
    assert ctl(member, f"compaction {revision} --physical").code == 0
    assert re.search(rf"History.*revision {revision}\b", ctl(member, "doctor --seconds 0.1").out)


@pytest.mark.timeout(180)
def test_a_delete_whose_tombstones_exceed_the_quota_is_undone(
    new_cluster: NewCluster, ctl: Ctl
) -> None:
    quota, count = 4 << 20, 750
    member = new_cluster(1, quota_backend_bytes=quota).start()[0]
    revision = fill_and_delete(member, count, batch=50, digits=2_100)
    wait_until("the tombstones", lambda: int(member.client.status()["dbSizeInUse"]) > quota)
    assert ctl(member, "space").out.startswith("Nothing needs doing")
    for _ in range(30):  # Longer than the history that is always kept.
        member.client.put(b"other", bytes(1000))
        time.sleep(0.5)
    assert "full" not in ctl(member, "doctor --seconds 0.1").out
    done = ctl(member, f"undo /app/ --to {revision} -y")
    assert (done.code, len(contents(member))) == (0, count + 1), done

    def fits_after_a_write() -> bool:
        member.client.put(b"other", bytes(10_000))
        return int(member.client.status()["dbSizeInUse"]) < quota

    wait_until("the tombstones have made way", fits_after_a_write, 60)
    assert "NOSPACE" not in member.log()


def test_a_time_is_resolved_once(new_cluster: NewCluster, ctl: Ctl) -> None:
    member = new_cluster(1).start()[0]
    revision = member.client.put(b"/app/color", b"green")
    preview = "undo /app/ --to 1s --dry-run"
    wait_until("the put has a time", lambda: "Nothing to undo" in ctl(member, preview).out)
    moment = datetime.now(UTC).isoformat()
    member.client.delete(b"/app/color")
    assert ctl(member, f"undo /app/ --to {moment} --dry-run").out.endswith(f" --to {revision}\n")
    assert ctl(member, f"undo /app/ --to {moment} --yes").code == 0
    assert contents(member) == {b"/app/color": b"green"}


def test_the_leader_is_killed(cluster: Cluster) -> None:
    leader, follower = cluster.wait_leader(), cluster.followers()[0]
    revision = fill_and_delete(leader, 1000)
    flags = ("--to", str(revision), "--yes", "--max-txn-ops=4")
    with Background("undo", "/app/", *flags, at=f"{leader.client_url},{all_of(cluster)}") as undo:
        wait_until("the undo has begun", lambda: follower.client.revision() > revision + 1)
        leader.kill()
        done = undo.wait(60)
    assert done.code == 0, done
    assert "Put back 1,000 of 1,000 keys." in done.out
    assert [pair.version for pair in follower.client.everything()] == [1] * 1000
