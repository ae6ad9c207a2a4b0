"""A member with a full disk acknowledges nothing it cannot persist, and loses no earlier write."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError
from tests.waiting import wait_until

NewCluster = Callable[..., Cluster]

DISK_BYTES = 200 << 20
VALUE = b"x" * 50_000


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A tmpfs of DISK_BYTES."""
    place = tmp_path / "disk"
    place.mkdir()
    if os.geteuid() != 0:
        pytest.skip("only root may mount a small file system")
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(place)]
    done = subprocess.run(mount, capture_output=True, text=True, timeout=10, check=False)
    if done.returncode != 0:
        pytest.skip(f"no small file system here: {done.stderr.strip()}")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True, timeout=10)


@pytest.fixture
def cramped(new_cluster: NewCluster, small_disk: Path) -> Iterator[Cluster]:
    """Three members, the first on the small disk. They are stopped before it is unmounted."""
    cluster = new_cluster()
    cluster[0].data_dir = small_disk / "data"
    yield cluster.start()
    cluster.end()


def fill(place: Path) -> Path:
    """Fill the file system to the last byte."""
    ballast = place / "ballast"
    with ballast.open("wb", buffering=0) as file:
        for size in (1 << 20, 4096):
            try:
                while True:
                    file.write(b"\xff" * size)
            except OSError:
                continue
    return ballast


def write_until_it_ends(member: Member, acknowledged: dict[bytes, bytes]) -> None:
    """Put keys through `member` until it exits, and record the acknowledged ones."""
    for number in range(3000):
        if not member.running:
            return
        key = b"key/%04d" % number
        try:
            member.client.put(key, VALUE)
        except (*NO_RESPONSE, ApiError):
            continue
        acknowledged[key] = VALUE
    raise AssertionError("it wrote more than its disk has room for")


def check_kept(member: Member, acknowledged: dict[bytes, bytes], *, serializable: bool) -> None:
    for key, value in acknowledged.items():
        row = member.client.get(key, serializable=serializable)
        assert row is not None and row.value == value, key


def test_full_disk(cramped: Cluster, small_disk: Path) -> None:
    first, second, third = cramped
    leader = cramped.wait_leader()
    if leader is not first:
        leader.client.move_leader(first.id)
        wait_until("it leads", lambda: cramped.wait_leader() is first)
    acknowledged = {b"before": b"x"}
    first.client.put(b"before", b"x")
    ballast = fill(small_disk)
    write_until_it_ends(first, acknowledged)
    assert first.wait_exit() == 1
    said = [line for line in first.log().splitlines() if "level=fatal" in line]
    assert said and all(str(first.data_dir) in line for line in said), said
    assert "No space left" in said[-1]
    assert "Traceback" not in first.log()

    # The other members keep serving, and have all acknowledged writes.
    wait_until("the others lead", lambda: cramped.wait_leader() in (second, third))
    third.client.put(b"meanwhile", b"y")
    acknowledged[b"meanwhile"] = b"y"
    check_kept(second, acknowledged, serializable=False)

    # The disk is still full, so the member fails to start or exits again, and says why.
    ballast.unlink()
    first.start()
    first.wait_healthy()
    cramped.wait_same_history()
    check_kept(first, acknowledged, serializable=True)
    first.client.put(b"after", b"z")
