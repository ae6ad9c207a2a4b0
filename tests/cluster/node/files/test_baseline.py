"""Members start from everything that earlier builds wrote."""

from __future__ import annotations

import shutil
from contextlib import suppress
from functools import partial
from io import BytesIO
from pathlib import Path

import pytest

import esker
from esker.backup.catalog import Catalog
from esker.bbolt.reader import BboltFile
from esker.client import BlockingClient, LockBusy, QueueEmpty, Rejected
from esker.process.launcher import initial_cluster
from tests import baseline
from tests.cluster import eskerctl
from tests.cluster.backups import new_backup
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Member
from tests.cluster.json_client import ApiError, Client, b64
from tests.cluster.operating import restore
from tests.waiting import wait_until

SOURCES = pytest.mark.parametrize(
    "source", [pytest.param("data", marks=pytest.mark.gate), "snapshot.db", "backup"]
)


def start_from(member: Member, path: Path, *key: str) -> None:
    if path.name == "backup":
        backup, path = path, path.with_name("latest.db")
        eskerctl.ok("backup", "restore", str(backup), str(path), "--bump-revision=0", *key, at="")
    if path.is_dir():
        shutil.copytree(path, member.data_dir)
    else:
        restore(member, path, member, options=["--bump-revision=0", *key])
    member.start()


@SOURCES
def test_the_files_of_550c9a85(new_cluster: NewCluster, tmp_path: Path, source: str) -> None:
    baseline.unpack("550c9a85", tmp_path)
    (member,), expected = new_cluster(1), baseline.OF_550C9A85
    start_from(member, tmp_path / source)
    member.wait_healthy()
    client = member.client
    assert {kv.key: kv.value for kv in client.everything()} == expected["values"]
    assert client.hash_kv()[0] == expected["hash"]
    assert client.call("auth/user/get", {"name": "ann"})["roles"] == ["reader"]
    lease = client.call("lease/timetolive", {"ID": expected["lease"], "keys": True})
    assert lease["keys"] == [b64(b"leased")]


def log_in(client: Client, name: str) -> None:
    client.token = ""
    login = {"name": name, "password": f"secret-of-{name}"}
    client.token = client.call("auth/authenticate", login)["token"]


def has_finished_compacting(client: Client) -> bool:
    leaves = BboltFile(BytesIO(b"".join(client.snapshot()))).leaves(b"meta")
    meta = dict(row for leaf in leaves for row in leaf.rows)
    return meta.get(b"finishedCompactRev") == meta[b"scheduledCompactRev"]


def check_e7bb3e32(member: Member, *, is_restored: bool = False) -> None:
    member.wait_healthy()
    client, expected = member.client, baseline.OF_E7BB3E32
    log_in(client, "ann")
    assert client.get(b"color")
    with pytest.raises(ApiError, match="permission denied"):
        client.get(b"big")

    log_in(client, "root")
    wait_until("the compaction has finished", lambda: has_finished_compacting(client))
    assert list(client.everything()) == expected["keys"]
    for revision, values in expected["history"].items():
        assert [kv.value for kv in client.range(b"color", b"e", revision=revision).kvs] == values
    with pytest.raises(ApiError, match="compacted"):
        client.get(b"color", revision=min(expected["history"]) - 1)
    assert client.hash_kv() == expected["hash"]
    for number, (ttl, key) in expected["leases"].items():
        lease = client.call("lease/timetolive", {"ID": number, "keys": True})
        assert (int(lease["grantedTTL"]), lease["keys"]) == (ttl, [b64(key)])
    assert client.call("auth/role/get", {"role": "reader"})["perm"] == expected["reader"]
    quota = client.call("maintenance/quota", {})
    replicated = int(quota["quota"]) if quota.get("replicated") else None
    assert replicated == (None if is_restored else expected["quota"])
    wait_until(
        "the prefix has been counted",
        lambda: (
            client.call("maintenance/quota/prefix", {})["prefixes"] == [expected["prefix quota"]]
        ),
    )


@SOURCES
def test_the_files_of_e7bb3e32(new_cluster: NewCluster, tmp_path: Path, source: str) -> None:
    baseline.unpack("e7bb3e32", tmp_path)
    (member,) = new_cluster(1)
    start_from(member, tmp_path / source)
    check_e7bb3e32(member, is_restored=source != "data")


@pytest.mark.xdist_group("stored peer ports")
def test_the_cluster_of_e7bb3e32(
    peer_ports: tuple[int, ...], new_cluster: NewCluster, tmp_path: Path
) -> None:
    baseline.unpack("e7bb3e32", tmp_path)
    cluster = new_cluster(3)
    for member, port in zip(cluster, peer_ports, strict=True):
        member.peer_url = f"http://127.0.0.1:{port}"
    for member in cluster:
        member.flags["initial-cluster"] = initial_cluster(cluster)
        start_from(member, tmp_path / "cluster" / member.name)
    for member in cluster:
        check_e7bb3e32(member)
    # A member that had rejected its files would have been repaired, and have a new ID.
    assert [member.id for member in cluster] == baseline.OF_E7BB3E32["member IDs"]
    cluster[0].client.put(b"color", b"blue")
    assert cluster.wait_same_history()[2] == 22


@SOURCES
def test_the_files_of_7ac66e31(new_cluster: NewCluster, tmp_path: Path, source: str) -> None:
    baseline.unpack("7ac66e31", tmp_path)
    (member,), expected = new_cluster(1), baseline.OF_7AC66E31
    start_from(member, tmp_path / source)
    member.wait_healthy()
    client = member.client
    log_in(client, "ann")
    with pytest.raises(ApiError, match="permission denied"):
        client.get(b"calls")
    log_in(client, "root")
    assert (len(list(client.everything())), client.hash_kv()) == (
        expected["keys"],
        expected["hash"],
    )
    assert source != "data" or int(client.status()["dbSizeQuota"]) == expected["quota"]
    (limit,) = client.call("maintenance/quota/prefix", {})["prefixes"]
    assert limit["prefix"] == b64(b"mail/job:")

    with esker.connect_blocking(member.client_url, user="root", password="secret-of-root") as kv:
        assert kv.add("calls", 1) == 8
        check_claims(kv, client)
        check_queue(kv, client)
        check_schedule(kv)


def revoke_first(client: Client, prefix: bytes) -> None:
    """End the oldest claim under `prefix`, as its lease would in a day."""
    first = min(client.prefix(prefix).kvs, key=lambda each: each.create_revision)
    client.call("lease/revoke", {"ID": first.lease})


def check_claims(kv: BlockingClient, client: Client) -> None:
    for _ in ("the holder", "the waiter"):
        with pytest.raises(LockBusy), kv.lock("held", wait=0):
            pass
        revoke_first(client, b"held/")
    with kv.lock("held", wait=0):
        pass

    with pytest.raises(Rejected), kv.lock("partner", limit=3, wait=0):
        pass
    place = partial(kv.lock, "partner", limit=2, wait=0)
    with place(), pytest.raises(LockBusy), place():
        pass

    leader = kv.leader("election")
    assert leader is not None and leader.value == b"web-1"


def take_all(kv: BlockingClient, queue: str) -> list[tuple[str, bytes, int]]:
    taken = []
    with suppress(QueueEmpty):
        while True:
            with kv.queue(queue).take(wait=0) as job:
                taken.append((job.id, job.value, job.attempt))
    return taken


def check_queue(kv: BlockingClient, client: Client) -> None:
    drain, jobs = partial(take_all, kv), kv.queue("mail")
    assert not jobs.put("a duplicate", id="fresh")
    jobs.put("new", id="new")
    assert (jobs.count(), jobs.dead.count()) == (5, 1)
    assert drain("mail") == [("retried", b"retried", 3), ("fresh", b"fresh", 1), ("new", b"new", 1)]
    for name in ("claimed", "delayed"):
        revoke_first(client, b"mail/lock:")
        assert drain("mail") == [(name, name.encode(), 2)]
    with jobs.dead.take(wait=0) as job:
        assert (job.id, job.value) == ("dead", b"poison")
    wait_until("the consumers have left", lambda: not client.prefix(b"mail/").kvs)
    assert drain("exports") == [("nightly@2023-11-14T03:00:00+00:00", b"everything", 1)]


def check_schedule(kv: BlockingClient) -> None:
    with kv.lock("cron") as lock:
        tick = next(iter(lock.ticks("nightly", every=86400, offset=3 * 3600, missed="all")))
        assert tick.id == "nightly@2023-11-15T03:00:00+00:00"
        tick.commit()


@pytest.mark.parametrize(
    "source",
    [pytest.param("data", marks=pytest.mark.gate), "snapshot.db", "encrypted.db", "backup"],
)
def test_the_files_of_40906767(new_cluster: NewCluster, tmp_path: Path, source: str) -> None:
    baseline.unpack("40906767", tmp_path)
    (member,), expected = new_cluster(1), baseline.OF_40906767
    start_from(member, tmp_path / source, f"--key-file={tmp_path / 'backup.key'}")
    member.wait_healthy()
    client = member.client
    log_in(client, "ann")
    with pytest.raises(ApiError, match="permission denied"):
        client.get(b"calls")
    log_in(client, "root")
    assert len(list(client.everything())) == expected["keys"]
    assert client.hash_kv() == expected["hash"]
    assert int(client.status()["dbSizeQuota"]) == expected["quota"]
    (limit,) = client.call("maintenance/quota/prefix", {})["prefixes"]
    assert (limit["prefix"], limit["max_keys"]) == (b64(b"mail/ready:"), "100")

    with esker.connect_blocking(member.client_url, user="root", password="secret-of-root") as kv:
        assert kv.add("calls", 1) == 8
        for key in (b"session", b"web/1"):
            revoke_first(client, key)
            assert kv.get(key) is None
        check_claims(kv, client)
        check_waiting_jobs(kv)
        check_running_jobs(kv, client)
        check_schedule(kv)
        with kv.lock("cron") as lock:
            ticks = lock.ticks("weekly", cron="30 4 * * 1", tz="Europe/Berlin", missed="all")
            assert next(iter(ticks)).id == "weekly@2023-11-20T03:30:00+00:00"


def check_waiting_jobs(kv: BlockingClient) -> None:
    mail = kv.queue("mail")
    assert {job.value: (job.state, job.attempts) for job in mail.list()} == {
        b"urgent": ("ready", 0),
        b"fresh": ("ready", 0),
        b"unnamed": ("ready", 0),
        b"retried": ("ready", 2),
        b"failed": ("delayed", 1),
        b"delayed": ("delayed", 0),
        b"dead": ("dead", 1),
    }
    assert all("no such address" in job.error for job in mail.list() if job.attempts)
    assert (mail.get("failed").state, mail.stats()[:4]) == ("delayed", (4, 2, 0, 1))
    assert not kv.count("mail/payload:", prefix=True), "looking has converted a job"
    assert not mail.put("a duplicate", id="fresh")
    first, *others = (job[1:] for job in take_all(kv, "mail"))
    assert first == (b"urgent", 1)
    assert sorted(others) == [(b"fresh", 1), (b"retried", 3), (b"unnamed", 1)]
    assert (mail.get("dead").time.year, mail.remove_dead(older_than=600)) == (2023, 0)
    for name, attempt in (("failed", 2), ("delayed", 1), ("dead", 1)):
        assert mail.retry(name)
        assert take_all(kv, "mail") == [(name, name.encode(), attempt)]
    assert take_all(kv, "exports") == [("nightly@2023-11-14T03:00:00+00:00", b"everything", 1)]


def check_running_jobs(kv: BlockingClient, client: Client) -> None:
    assert {job.value: job.state for job in kv.queue("batch").list()} == {
        b"running": "running",
        b"follower": "delayed",
        b"stopped": "delayed",
    }
    for queue, expected in (
        ("batch", [("running", b"running", 2), ("running", b"follower", 1)]),
        ("video", [("crashed", b"crashed", 3)]),
    ):
        assert not take_all(kv, queue)
        revoke_first(client, f"{queue}/live:".encode())
        for each in expected:
            with kv.queue(queue).take(wait=30) as job:
                assert (job.id, job.value, job.attempt) == each
    kv.queue("quiet").put("new", id="new")
    assert take_all(kv, "quiet") == [("new", b"new", 1)]


def test_the_backup_of_40906767_is_continued(new_cluster: NewCluster, tmp_path: Path) -> None:
    baseline.unpack("40906767", tmp_path)
    (member,) = cluster = new_cluster(1)
    start_from(member, tmp_path / "data")
    member.wait_healthy()
    log_in(member.client, "root")
    flags = f"--key-file={tmp_path / 'backup.key'}", "--user=root:secret-of-root"
    with new_backup(tmp_path, cluster, *flags) as backup:
        backup.wait_for(member.client.put(b"color", b"blue"))
        eskerctl.ok("backup", "verify", backup.destination, *flags, at=member.client_url)
    assert len(Catalog.read(backup.destination).generations) == 1


def test_the_embedded_member_of_40906767(tmp_path: Path) -> None:
    baseline.unpack("40906767", tmp_path, only="embedded")
    with esker.serve(tmp_path / "embedded") as member, member.connect_blocking() as kv:
        wait_until("the short lease has expired", lambda: kv.get("short") is None, 60)
        assert [pair.key for pair in kv.range("a", "m")] == [b"color", b"long"]
        assert take_all(kv, "mail") == [("fresh", b"fresh", 1)]


def test_the_audit_log_of_40906767_is_continued(new_cluster: NewCluster, tmp_path: Path) -> None:
    baseline.unpack("40906767", tmp_path, only="audit.log")
    (member,) = new_cluster(1, audit_log=tmp_path / "audit.log").start()
    member.client.put(b"deleted", b"again")
    assert member.stop() == 0
    old, new = eskerctl.audit("deleted", tmp_path / "audit.log")["histories"]
    changes = [(each["revision"], each["action"]) for each in old + new if "action" in each]
    assert changes == [(4, "put"), (5, "delete"), (2, "put")]
