"""Preparing a snapshot leaves no file and no process behind, however it ends."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from esker.bbolt.reader import BboltFile
from esker.mvcc.errors import CorruptionError
from esker.mvcc.store import Store
from esker.node.maintenance import snapshots
from esker.node.maintenance.snapshots import SNAPSHOTS_MAX, Snapshots
from esker.protocol.errors import CopyFailed, TooManyRequests
from tests.cluster.processes import children, unnamed_files
from tests.unit.mvcc.backends import on_loop
from tests.unit.mvcc.stores import put

pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

VALUE = b"a value that is easy to find"


class Rig:
    """A database with one uncommitted put. A copy waits for `may_copy`."""

    def __init__(self, path: Path) -> None:
        self.copying, self.may_copy = asyncio.Event(), threading.Event()
        self.may_copy.set()
        self.fatal: list[Exception] = []
        self._loop = asyncio.get_running_loop()
        self.backend = on_loop(path, on_fatal=self.fatal.append, hit=self._hit)
        put(Store(self.backend), b"key", value=VALUE)
        self.backend.end_entries(1, 1)
        self.snapshots = Snapshots(self.backend)

    def _hit(self, name: str) -> None:
        if name == "snapshot.before_copy":
            self._loop.call_soon_threadsafe(self.copying.set)
            assert self.may_copy.wait(10), "the test did not let the copy continue"

    async def download(self) -> bytes:
        async with self.snapshots.open() as file:
            return file.read()


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    rig, others = Rig(tmp_path), children(os.getpid())
    yield rig
    rig.backend.close()
    assert sorted(os.listdir(tmp_path)) == ["00000001", "CURRENT"]
    assert not unnamed_files(os.getpid(), tmp_path)
    assert children(os.getpid()) <= others


async def test_a_snapshot_has_the_writes_that_were_not_committed_yet(rig: Rig) -> None:
    (leaf,) = BboltFile(await rig.download()).leaves(b"key")
    assert [value.endswith(VALUE) for _, value in leaf.rows] == [True]


async def test_an_abandoned_copy_counts_until_its_thread_ends(rig: Rig) -> None:
    rig.may_copy.clear()
    first, *queued = (asyncio.create_task(rig.download()) for _ in range(SNAPSHOTS_MAX))
    await rig.copying.wait()
    for _ in range(2):
        first.cancel()
        await asyncio.sleep(0)
    with pytest.raises(TooManyRequests):
        await rig.download()
    for task in queued:
        task.cancel()
    await asyncio.wait(queued)
    assert not first.done()
    rig.may_copy.set()
    await asyncio.wait([first])
    assert first.cancelled()
    assert VALUE in await rig.download()


async def test_a_disconnect_ends_the_converter(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "_CONVERTER", ("sh", "-c", "exec sleep 600"))
    others = children(os.getpid())
    download = asyncio.create_task(rig.download())
    while children(os.getpid()) <= others:  # noqa: ASYNC110 - nothing announces the process
        await asyncio.sleep(0.01)
    download.cancel()
    await asyncio.wait([download])
    assert download.cancelled()


async def test_a_snapshot_may_not_fill_the_disk(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
    with pytest.raises(CopyFailed, match=r"a snapshot needs 134 MB of free space"):
        await rig.download()


async def test_a_write_error_reaches_the_client(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    limited = ("sh", "-c", 'ulimit -f 8; exec "$@"', "sh", *snapshots._CONVERTER)
    monkeypatch.setattr(snapshots, "_CONVERTER", limited)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    with pytest.raises(CopyFailed, match="cannot convert the snapshot: File too large"):
        await rig.download()
    assert not rig.fatal


async def test_a_damaged_row_is_not_sent_and_stops_the_member(rig: Rig) -> None:
    with open(rig.backend.info().path, "r+b") as file:  # noqa: ASYNC230
        await rig.download()
        file.seek(file.read().index(VALUE))
        file.write(b"A")
    with pytest.raises(CopyFailed, match="does not match its checksum"):
        await rig.download()
    assert [type(error) for error in rig.fatal] == [CorruptionError]
