"""A member with bad settings explains the problem in one line and loses nothing."""

from __future__ import annotations

import socket
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Member
from tests.cluster.storage_faults import WRITES, fatal_error, read, write
from tests.waiting import wait_until

WRONG_FLAGS = [
    ({"initial-cluster": "other=http://127.0.0.1:1"}, ["--initial-cluster", "'n1'", "other"]),
    ({"frobnicate": "yes"}, ["--frobnicate"]),
    ({"cert-file": "/nowhere/cert.pem", "key-file": "/nowhere/key.pem"}, ["/nowhere/cert.pem"]),
    ({"config-file": "/nowhere/esker.toml"}, ["/nowhere/esker.toml"]),
]


def check_filled(member: Member) -> None:
    """Check that the member has every acknowledged write and accepts new ones."""
    assert read(member) == WRITES
    member.client.put(b"after", b"x")


# Settings


@pytest.mark.parametrize(("flags", "names"), WRONG_FLAGS)
def test_wrong_flags(flags: dict[str, str], names: list[str], tmp_path: Path) -> None:
    member = Member("n1", tmp_path / "n1")
    member.flags = {"initial-cluster": f"n1={member.peer_url}", **flags}
    member.start()
    assert member.wait_exit() == 2
    lines = member.log().splitlines()
    assert lines and all(line.startswith("esker: ") for line in lines)
    assert [name for name in names if name not in member.log()] == []
    assert not member.data_dir.exists(), "a failed start leaves nothing behind"


def test_files_that_are_not_certificates(tmp_path: Path) -> None:
    garbage = tmp_path / "garbage.pem"
    garbage.write_text("not a certificate\n")
    member = Member("n1", tmp_path / "n1")
    for prefix in ("", "peer-"):
        member.flags = {
            "initial-cluster": f"n1={member.peer_url}",
            f"{prefix}cert-file": str(garbage),
            f"{prefix}key-file": str(garbage),
        }
        error = fatal_error(member)
        assert str(garbage) in error
        assert f"--{prefix}cert-file" in error


def test_address_in_use(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    (member,) = cluster
    write(member, "")
    assert member.stop() == 0
    for url in map(urlsplit, (member.client_url, member.peer_url)):
        with socket.create_server((url.hostname, url.port)):
            error = fatal_error(member)
        assert url.netloc in error
        assert "in use" in error and "Errno" not in error
    cluster.start()
    check_filled(member)


# Two processes at the same time


def test_two_processes_on_one_data_directory(new_cluster: NewCluster, tmp_path: Path) -> None:
    (first,) = new_cluster(1).start()
    write(first, "")
    second = Member("n1", tmp_path / "second")
    second.data_dir = first.data_dir
    second.flags = dict(first.flags)
    error = fatal_error(second)
    assert str(first.data_dir) in error
    assert "another process" in error
    check_filled(first)


def test_two_processes_bootstrap_one_data_directory(tmp_path: Path) -> None:
    """Neither process finds a WAL. The first bootstraps, and the second reports the conflict."""
    first, second = Member("n1", tmp_path / "one"), Member("n1", tmp_path / "two")
    second.data_dir, second.peer_url = first.data_dir, first.peer_url
    first.flags = second.flags = {"initial-cluster": f"n1={first.peer_url}"}
    try:
        first.start()
        second.start()
        wait_until("one of them exits", lambda: not (first.running and second.running))
        loser, winner = (first, second) if second.running else (second, first)
        loser.wait_exit()
        winner.wait_healthy()
        write(winner, "")
        check_filled(winner)
        assert "Traceback" not in loser.log()
        assert "another process" in loser.log() or "already in use" in loser.log()
    finally:
        first.end()
        second.end()
