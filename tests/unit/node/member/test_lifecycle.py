"""What a member does about damage that it finds."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.node.config.load import load
from esker.node.member.lifecycle import run_member
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.storage.bootstrap import BootstrapError
from tests.unit.node.member.test_run import settings


async def run(flags: list[str]) -> None:
    """Open a member, and stop it immediately."""
    shutdown = Shutdown()

    def opened(_member: RunningMember) -> None:
        shutdown.stop()

    await run_member(load(flags, {}), Seams(hit=lambda name: None), shutdown, opened=opened)


async def test_forcing_a_new_cluster_from_damaged_data_does_not_restart(tmp_path: Path) -> None:
    """The restart would have the same flags, and so would find the same damage, forever."""
    await run(settings(tmp_path))
    (tmp_path / "member/backend/00000001/data.mdb").write_bytes(b"")
    with pytest.raises(BootstrapError, match="from a backup"):
        await run(settings(tmp_path, force_new_cluster="true"))
