"""How `eskerctl` leaves the files that it writes."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from esker.ctl.__main__ import run
from esker.snapshots.restored_member import RestoredMember
from tests.etcd_snapshots import unpack


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_restore_by_root_belongs_to_the_owner_of_the_directory(tmp_path: Path) -> None:
    def owners(directory: Path) -> set[tuple[int, int]]:
        return {(each.stat().st_uid, each.stat().st_gid) for each in directory.rglob("*")}

    state, logs, link = tmp_path / "state", tmp_path / "logs", tmp_path / "link"
    for directory, user in ((state, 61000), (logs, 62000)):
        directory.mkdir()
        os.chown(directory, user, user + 1)
    link.symlink_to(state)  # As systemd does for a DynamicUser.
    snapshot, data = str(unpack("lock-3.6", tmp_path)), f"{link}/new/data"
    assert run(["snapshot", "restore", snapshot, f"--data-dir={data}", f"--wal-dir={logs}"]) == 0
    assert (owners(state), owners(logs)) == ({(61000, 61001)}, {(62000, 62001)})
    member = RestoredMember(data, str(logs))
    member.advance(member.revision, [], [], 0)
    assert (owners(state), owners(logs)) == ({(61000, 61001)}, {(62000, 62001)})
