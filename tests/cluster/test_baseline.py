"""A member starts from everything that the baseline wrote."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests import baseline
from tests.cluster import eskerctl
from tests.cluster.conftest import NewCluster
from tests.cluster.operating import restore

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("source", ["data", "snapshot.db", "backup"])
def test_a_member_starts_from_the_files_of_the_baseline(
    new_cluster: NewCluster, tmp_path: Path, source: str
) -> None:
    baseline.unpack(tmp_path)
    (member,), path = new_cluster(1), tmp_path / source
    if source == "backup":
        path = tmp_path / "latest.db"
        eskerctl.ok(
            "backup", "restore", str(tmp_path / source), str(path), "--bump-revision=0", at=""
        )
    if source == "data":
        shutil.copytree(path, member.data_dir)
    else:
        restore(member, path, member, options=["--bump-revision=0"])
    member.start()
    member.wait_healthy()
    assert {kv.key: kv.value for kv in member.client.everything()} == baseline.VALUES
    assert baseline.HASH_KV in member.client.hash_kv()
    at = member.client_url
    assert "Roles: reader" in eskerctl.ok("user", "get", "ann", at=at)
    assert "leased" in eskerctl.ok("lease", "timetolive", "--keys", f"{baseline.LEASE_ID:x}", at=at)
