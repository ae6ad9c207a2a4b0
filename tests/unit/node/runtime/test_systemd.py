"""The message that systemd waits for."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path

import pytest

from esker.node.runtime import systemd
from esker.node.runtime.systemd import notify_ready


@pytest.mark.parametrize("abstract", [False, True])
def test_ready(abstract: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"@esker-test-{os.getpid()}" if abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("\0" + name[1:] if abstract else name)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        notify_ready()
        assert manager.recv(100) == b"READY=1"


async def test_a_manager_that_does_not_read_cannot_block_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd, "EXTEND_EVERY_SECONDS", 0)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        extending = asyncio.create_task(systemd.extend_start_timeout())
        for _ in range(1000):
            await asyncio.sleep(0)
        assert extending.cancel() and manager.recv(100).startswith(b"EXTEND_TIMEOUT_USEC=")


def test_a_missing_service_manager_does_no_harm(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    notify_ready()
    assert caplog.text == ""
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere/notify")
    notify_ready()
    assert "cannot notify" in caplog.text
