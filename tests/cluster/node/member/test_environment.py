"""A member in the environments that systemd, containers and other operating systems give it."""

from __future__ import annotations

import re
import resource
import shutil
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from esker.raft.wal.wal import SEGMENT_BYTES
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import run
from tests.cluster.harness import Member
from tests.cluster.operating import says
from tests.scripts import script
from tests.waiting import wait_until


def without_linux() -> None:
    """Make the standard library look as it does on macOS."""
    import builtins
    import fcntl
    import os
    import socket

    del os.fdatasync, os.posix_fallocate, socket.TCP_USER_TIMEOUT
    socket.TCP_KEEPALIVE = socket.__dict__.pop("TCP_KEEPIDLE")
    fcntl.F_FULLFSYNC, real_fcntl = 51, fcntl.fcntl

    def full_fsync(descriptor, command, *rest):
        if command != fcntl.F_FULLFSYNC:
            return real_fcntl(descriptor, command, *rest)
        os.write(2, b"F_FULLFSYNC\n")
        return os.fsync(descriptor)

    fcntl.fcntl = full_fsync

    def without_proc(function):
        def call(path=".", *arguments, **options):
            if str(path).startswith("/proc"):
                raise FileNotFoundError(2, "No such file or directory", path)
            return function(path, *arguments, **options)

        return call

    builtins.open, os.listdir = without_proc(open), without_proc(os.listdir)


def after(setup: str, module: str = "esker") -> tuple[str, ...]:
    """The command that runs the Python code `setup`, and then `module`."""
    program = f"{setup}\nimport runpy\nrunpy.run_module({module!r}, run_name='__main__')"
    return sys.executable, "-c", program


def limited(new_cluster: NewCluster, option: str) -> Member:
    """A running member under a resource limit, given as an option of prlimit(1)."""
    cluster = new_cluster(1)
    cluster[0].command = ("prlimit", option, *Member.command)
    return cluster.start()[0]


def test_the_soft_limit_of_open_files_is_raised(new_cluster: NewCluster) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    member = limited(new_cluster, "--nofile=1024:4096")
    assert all(member.connect().healthy() for _ in range(1500))
    assert member.client.metrics()["process_max_fds"] == 4096


def test_connections_over_the_hard_limit_are_logged(new_cluster: NewCluster) -> None:
    member = limited(new_cluster, "--nofile=256")
    host, port = member.client_url.removeprefix("http://").split(":")
    with ExitStack() as connections:
        for _ in range(150):
            connections.enter_context(socket.create_connection((host, int(port))))
        wait_until("a warning", lambda: "LimitNOFILE" in member.log())
    assert member.log().count("LimitNOFILE") == 1


@pytest.mark.parametrize(
    "option", [f"--as={12 << 30}", f"--data={4 << 30}", f"--stack={128 << 10}:{1 << 20}"]
)
def test_other_resource_limits(new_cluster: NewCluster, option: str) -> None:
    member = limited(new_cluster, option)
    member.client.put(b"key", b"value")
    member.client.defragment()
    nested = b'{"success":[{"request_txn":' * 300 + b"{}" + b"}]}" * 300
    for body in (nested, b"[" * 5000):
        assert member.client.send("POST", "/v3/kv/txn", body)[0] == 400
    assert member.client.get(b"key") is not None
    assert member.stop() == 0


def test_space_works_after_a_restart_with_less_address_space(new_cluster: NewCluster) -> None:
    """The database records the size of the largest map that it has ever had."""
    member = new_cluster(1).start()[0]
    member.client.put(b"key", b"value")
    member.stop()
    member.command = ("prlimit", f"--as={4 << 30}", *Member.command)
    member.start()
    member.wait_healthy()
    done = run("space", at=member.client_url)
    assert done.code == 0, done.err


@pytest.mark.parametrize(
    ("option", "hint"), [(f"--stack={256 << 10}", "LimitSTACK="), ("--nofile=128", "LimitNOFILE=")]
)
def test_a_limit_that_is_too_low_is_rejected(
    new_cluster: NewCluster, option: str, hint: str
) -> None:
    member = new_cluster(1)[0]
    member.command = ("prlimit", option, *Member.command)
    member.start()
    assert member.wait_exit() == 1
    assert hint in member.log()


def test_the_wal_does_not_fill_its_volume(new_cluster: NewCluster) -> None:
    member = new_cluster(1, snapshot_count=20).start()[0]
    value, wal = bytes(1 << 20), member.data_dir / "member/wal"
    for _ in range(5 * SEGMENT_BYTES // len(value)):
        member.client.put(b"key", value)
    wait_until("old segments are deleted", lambda: 0 < len(list(wal.glob("*.wal"))) <= 3)


@pytest.mark.parametrize("pattern", ["member/wal/*.wal", "member/backend/*/data.mdb"])
def test_a_member_exits_when_its_data_is_deleted(new_cluster: NewCluster, pattern: str) -> None:
    member = new_cluster(1).start()[0]
    member.client.put(b"key", b"value")
    deleted = next(member.data_dir.glob(pattern))
    deleted.unlink()
    assert member.wait_exit(30) == 1
    assert re.search(f"{deleted.name}.*deleted", member.log())


def test_a_wiped_lone_member_founds_no_empty_cluster(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    with member.paused():  # Otherwise it may add a file meanwhile.
        shutil.rmtree(member.data_dir)
    says(member, "To start a new, EMPTY cluster")


def test_a_member_restarts_when_its_data_is_replaced(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    member.pause()
    moved = member.data_dir.rename(member.directory / "moved")
    shutil.copytree(moved, member.data_dir)
    member.resume()
    says(member, "restarting")
    member.wait_healthy()


def test_a_unix_socket_is_removed_on_shutdown(new_cluster: NewCluster, tmp_path: Path) -> None:
    cluster = new_cluster(1)
    member, path = cluster[0], tmp_path / "socket"
    member.flags["listen-client-urls"] = f"{member.client_url},unix://{path}"
    cluster.start()
    wait_until("the socket exists", path.is_socket)
    assert member.stop() == 0
    assert not path.exists()


def test_closed_standard_streams(new_cluster: NewCluster) -> None:
    """Otherwise a data file could get descriptor 2, and a C library would write into it."""
    cluster = new_cluster(1)
    member = cluster[0]
    member.command = ("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *Member.command)
    cluster.start()
    assert member.process is not None
    streams = [Path(f"/proc/{member.process.pid}/fd/{number}").resolve() for number in range(3)]
    assert streams == [Path("/dev/null")] * 3
    assert member.stop() == 0


def test_without_linux_specific_apis(new_cluster: NewCluster) -> None:
    cluster = new_cluster(2)
    for member in cluster:
        member.command = after(script(without_linux))
    member = cluster.start()[0]
    synced = member.log().count("F_FULLFSYNC")
    eskerctl = after(script(without_linux), "esker.ctl")
    for words in (("put", "a", "b"), ("defrag",), ("space",), ("doctor",)):
        done = run("--endpoints", member.client_url, *words, program=eskerctl)
        assert done.out, done.err
    assert member.log().count("F_FULLFSYNC") > synced
    assert member.client.metrics()["process_cpu_seconds_total"] > 0
    assert member.stop() == 0
