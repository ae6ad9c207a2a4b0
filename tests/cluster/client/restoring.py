"""Restores a member from a snapshot while its clients keep running."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.cluster.eskerctl import ok
from tests.cluster.etcd_programs import Programs
from tests.cluster.harness import Member

Restore = Callable[[], None]


def saved(member: Member, server: Programs, directory: Path, *flags: str) -> Restore:
    """Take a snapshot, and return what restores it. etcd comes back with its old cluster ID."""
    path = str(directory / "snapshot.db")
    ok("snapshot", "save", path, at=member.endpoint)
    arguments = (
        *("snapshot", "restore", path, f"--name={member.name}", f"--data-dir={member.data_dir}"),
        *(f"--initial-cluster={member.name}={member.peer_url}", "--initial-cluster-token=test"),
        f"--initial-advertise-peer-urls={member.peer_url}",
    )

    def restore() -> None:
        member.kill()
        member.wipe()
        if server.etcd:
            subprocess.run([server.etcdutl, *arguments], check=True, capture_output=True)
        else:
            ok(*arguments, *flags, at="")
        member.start()
        member.wait_healthy()

    return restore
