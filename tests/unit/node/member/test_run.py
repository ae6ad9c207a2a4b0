"""Member startup and shutdown."""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path

import pytest

from esker.node.config.load import load
from esker.node.files.bootstrap import BootstrapError
from esker.node.member.lifecycle import run_member
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown


@pytest.fixture(autouse=True)
def found_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("esker.node.identity.decide.LISTEN_SECONDS", 0.0)


def settings(path: Path, **flags: str) -> list[str]:
    """The flags for a one-member cluster."""
    return [
        f"--data-dir={path}",
        "--listen-peer-urls=http://127.0.0.2:0",
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        *(f"--{name.replace('_', '-')}={value}" for name, value in flags.items()),
    ]


async def start(flags: list[str], shutdown: Shutdown) -> tuple[RunningMember, asyncio.Task[None]]:
    """Run a member in a task, and return both once it is open."""
    opened: asyncio.Future[RunningMember] = asyncio.get_running_loop().create_future()
    seams = Seams(hit=lambda name: None)
    task = asyncio.create_task(
        run_member(load(flags, {}), seams, shutdown, opened=opened.set_result)
    )
    await asyncio.wait([task, opened], return_when=asyncio.FIRST_COMPLETED)
    if task.done():
        task.result()
    return opened.result(), task


async def test_failed_assertion_in_a_callback_stops_the_member(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(error: Exception) -> None:
        raise error

    loop, shutdown = asyncio.get_running_loop(), Shutdown()
    _, running = await start(settings(tmp_path), shutdown)
    loop.call_soon(fail, ConnectionResetError("the client has left"))
    await asyncio.sleep(0.01)
    assert not shutdown.begun.is_set()
    with caplog.at_level(logging.CRITICAL, "esker"):
        loop.call_soon(fail, AssertionError("two and two are five"))
        with pytest.raises(AssertionError, match="five"):
            await running
    assert "two and two are five" in caplog.text


@pytest.mark.parametrize("quota", ["-1", "1000000", str(2**63 - 2)])
async def test_replicated_writes_fit_despite_a_lower_quota(quota: str, tmp_path: Path) -> None:
    """Only the member that receives a write checks its quota. Every other member must have room
    for the write, even if its own quota is lower.
    """
    shutdown = Shutdown()
    member, running = await start(settings(tmp_path, quota_backend_bytes=quota), shutdown)
    map_size = member.parts.replica.backend._rows.generation.env.info()["map_size"]
    shutdown.stop()
    await running
    assert map_size >= 128 << 30


async def test_a_wrong_peer_address_leaves_no_data(tmp_path: Path) -> None:
    """The data directory would keep the wrong address even after the flag is fixed."""
    flags = [
        "--initial-advertise-peer-urls=http://203.0.113.1:1",
        "--initial-cluster=default=http://203.0.113.1:1",
    ]
    wrong = [*settings(tmp_path, listen_peer_urls="http://203.0.113.1:1"), *flags]
    with pytest.raises(OSError, match=r"peers.*203\.0\.113\.1:1"):
        await start(wrong, Shutdown())
    assert os.listdir(tmp_path) == []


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
