"""What scripts and other projects' instructions expect of a program that is called etcd."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.adopting import identity
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok
from tests.cluster.etcd_programs import REFERENCE, needs_reference, started
from tests.cluster.harness import Member
from tests.cluster.json_client import b64
from tests.cluster.operating import save, says, use_settings
from tests.waiting import wait_until

CONNECTED = "established TCP streaming connection with remote peer"
NOT_A_MEMBER = (
    "the member has been permanently removed from the cluster"
    "|ignored streaming request; ID mismatch"
    '|"error":"cluster ID mismatch"|"level":"fatal"'
)


def bitnami_keeps_the_data(member: Member) -> bool:
    """`is_node_still_a_member` in bitnami's libetcd.sh: start it, and read its log."""
    member.log_path.write_text("")
    member.start()
    wait_until("a verdict", lambda: bool(re.search(f"{CONNECTED}|{NOT_A_MEMBER}", member.log())))
    member.stop()
    return not re.search(NOT_A_MEMBER, member.log())


@pytest.mark.parametrize("log_format", ["console", "json"])
def test_bitnamis_entry_point(new_cluster: NewCluster, log_format: str) -> None:
    member, peer, _ = cluster = new_cluster(log_format=log_format, strict_reconfig_check="false")
    link = member.directory / "etcd"
    link.symlink_to(Path(sys.executable).with_name("esker"))
    member.command = (str(link),)
    cluster.start()
    assert member.process is not None
    # The script finds the process to stop with `pgrep -f ^etcd`.
    assert Path(f"/proc/{member.process.pid}/cmdline").read_bytes().startswith(b"etcd\0")
    assert save(member).stat().st_size  # It can still start its child processes.
    member.stop()
    assert bitnami_keeps_the_data(member)

    ok("member", "remove", member.name, at=peer.client_url)
    assert not bitnami_keeps_the_data(member)
    member.wipe()
    add = ("member", "add", member.name, f"--peer-urls={member.peer_url}")
    use_settings(member, ok(*add, at=peer.client_url))
    cluster.start()


def test_the_limits_that_vitastor_and_lnd_prescribe(new_cluster: NewCluster) -> None:
    (member,) = new_cluster(1, max_request_bytes=104_857_600, max_txn_ops=100_000).start()
    assert "using 33554432" in says(member, "--max-request-bytes")
    keys = [b64(b"pg/%d" % number) for number in range(2048)]
    member.client.txn(
        [{"key": key, "target": "MOD", "result": "LESS", "mod_revision": 1} for key in keys],
        [{"request_put": {"key": key, "value": key}} for key in keys],
    )
    assert member.client.prefix(b"pg/").count == 2048


@pytest.mark.compat
@needs_reference
def test_ids_and_snapshots_are_as_with_etcd(new_cluster: NewCluster) -> None:
    cluster = new_cluster().start()
    ours, status = identity(cluster), ["snapshot", "status", str(save(cluster[0])), "-w=json"]
    theirs = json.loads(subprocess.check_output([REFERENCE.etcdutl, *status], timeout=60))
    assert theirs["version"] == "3.6.0" and json.loads(ok(*status, at="")) == theirs
    for member in cluster:
        member.kill()
        member.wipe()
    assert identity(started(cluster, REFERENCE)) == ours
