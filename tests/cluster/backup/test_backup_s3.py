"""`eskerctl backup` with real S3 servers, SeaweedFS and MinIO."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import pytest

from esker.backup.catalog import Catalog, Generation
from esker.backup.destination import open_destination
from esker.backup.errors import BackupError
from esker.backup.files import parse_name
from esker.backup.keeper import delete_expired
from tests.cluster.backup.s3 import KEY_ID, SECRET, serving_minio, serving_s3
from tests.cluster.backups import BackupProcess, keys_in, served
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.harness import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.compat, pytest.mark.timeout(300)]
boto3 = pytest.importorskip("boto3")

URL = "s3://backups/cluster/one"


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    """A server with the bucket `backups`, and its address and credentials in the environment."""
    if not shutil.which("weed"):
        pytest.skip("SeaweedFS is not installed")
    ports = {
        f"{part}.port{suffix}": free_port()
        for part in ("master", "volume", "filer", "s3")
        for suffix in ("", ".grpc")
    }
    credentials = [{"accessKey": KEY_ID, "secretKey": SECRET}]
    identity = {"name": "backup", "credentials": credentials, "actions": ["Admin"]}
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = ["weed", "server", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-dir=."]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.volumeSizeLimitMB=64"]
    command += ["-volume.max=30", *(f"-{name}={port}" for name, port in ports.items())]
    with serving_s3(command, f"127.0.0.1:{ports['s3.port']}", tmp_path, monkeypatch) as process:
        yield process


def test_backup_and_restore(
    server: subprocess.Popen[bytes], new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster, file = new_cluster(1).start(), tmp_path / "restored.db"
    client, at = cluster[0].client, all_of(cluster)
    for number in range(20):  # Enough for a multipart upload.
        client.put(b"large/%d" % number, os.urandom(1 << 20))
    with BackupProcess(URL, at, tmp_path / "backup.log") as backup:
        backup.wait_for(client.put(b"a", b"1"), 120)
        server.send_signal(signal.SIGSTOP)
        client.put(b"a", b"2")
        wait_until("a growing age", lambda: backup.metric("esker_backup_age_seconds") > 3)
        server.send_signal(signal.SIGCONT)
        backup.wait_for(client.put(b"a", b"3"))
    with BackupProcess(URL, at, tmp_path / "backup.log", "--snapshot-interval=3s") as backup:
        backup.wait_for(last := client.put(b"a", b"4"))
        wait_until(
            "a snapshot", lambda: Catalog.read(URL).generations[0].snapshots[-1].last == last
        )
    report = ok("backup", "verify", URL, at=at)
    assert [line.split(": ")[1] for line in report.splitlines()] == ["ok"] * 4
    ok("backup", "restore", URL, str(file), f"--to={last - 1}", at="")
    assert keys_in(file) == served(client, revision=last - 1)

    catalog = Catalog.read(URL)
    (generation,) = catalog.generations
    since = generation.changes[-1].time
    recent = Generation.read(catalog.destination, generation.name, since).changes
    assert recent == [file for file in generation.changes if file.time >= since]
    delete_expired(catalog.destination, generation.name, time.time())
    assert f"revisions {last} to {last}" in ok("backup", "list", URL, at="")
    with pytest.raises(BackupError, match="has no backup"):
        Catalog.read("s3://backups/cluster/on")
    (line,) = run("backup", "list", "s3://missing").err.splitlines()
    assert "NoSuchBucket" in line


@pytest.mark.parametrize("locked", [False, True], ids=["plain", "object lock"])
def test_minio(locked: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """MinIO of December 2024 rejects a bulk delete without Content-MD5."""
    address = f"127.0.0.1:{free_port()}"
    with serving_minio(address, tmp_path, monkeypatch, ObjectLockEnabledForBucket=locked):
        if locked:
            rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
            configuration = {"ObjectLockEnabled": "Enabled", "Rule": rule}
            boto3.client("s3").put_object_lock_configuration(
                Bucket="backups", ObjectLockConfiguration=configuration
            )
        bucket, large, copy = open_destination(URL), os.urandom(20 << 20), BytesIO()
        names = [f"changes/{number}" for number in range(50)]
        for name in names:
            bucket.write(name, BytesIO(b"small"))
        bucket.write("large", BytesIO(large))
        bucket.delete([*names, "missing"])
        bucket.delete_abandoned(time.time(), parse_name)
        assert list(bucket.names()) == ["large"]
        bucket.read("large", copy)
        assert copy.getvalue() == large
