"""A snapshot is converted while it is read, and releases the database however it ends."""

from __future__ import annotations

import asyncio
import hashlib
import shutil
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import pytest

from esker.bbolt.reader import BboltFile
from esker.mvcc.errors import CorruptionError
from esker.mvcc.revision import row_key
from esker.mvcc.store import Store
from esker.node.maintenance.snapshots import SNAPSHOTS_MAX, Snapshots
from esker.node.runtime.callbacks import wait_for_callback
from esker.protocol.errors import CopyFailed, TooManyRequests
from tests.unit.mvcc.backends import on_loop
from tests.unit.mvcc.stores import put
from tests.waiting import eventually, until

VALUE = b"a value that is easy to find"


class Rig:
    """A database with one uncommitted put. A copy waits for `may_copy`."""

    def __init__(self, path: Path) -> None:
        self.copying, self.may_copy = asyncio.Event(), threading.Event()
        self.may_copy.set()
        self.fatal: list[Exception] = []
        self._loop = asyncio.get_running_loop()
        self.backend = on_loop(path, on_fatal=self.fatal.append, hit=self._hit)
        self.store = Store(self.backend)
        put(self.store, b"key", value=VALUE)
        self.backend.end_entries(1, 1)
        self.snapshots = Snapshots(self.backend)

    def _hit(self, name: str) -> None:
        if name == "snapshot.before_copy":
            self._loop.call_soon_threadsafe(self.copying.set)
            assert self.may_copy.wait(10), "the test did not let the copy continue"

    async def download(self) -> bytes:
        return b"".join([piece async for piece, _ in self.snapshots.read()])

    def fill(self, count: int, size: int) -> None:
        for number in range(count):
            put(self.store, b"%d" % number, value=bytes(size))
        self.backend.end_entries(self.store.current_rev, 1)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    rig = Rig(tmp_path)
    yield rig
    assert not rig.backend.info().readers
    rig.backend.close()


async def test_a_snapshot_has_the_writes_that_were_not_committed_yet(rig: Rig) -> None:
    (leaf,) = BboltFile(BytesIO(await rig.download())).leaves(b"key")
    assert [value.endswith(VALUE) for _, value in leaf.rows] == [True]


async def test_an_abandoned_copy_is_closed_once_it_is_open(rig: Rig) -> None:
    rig.may_copy.clear()
    first, *others = (asyncio.create_task(rig.download()) for _ in range(SNAPSHOTS_MAX))
    await rig.copying.wait()
    with pytest.raises(TooManyRequests):
        await rig.download()
    for _ in range(2):
        first.cancel()
        await asyncio.sleep(0)
    rig.may_copy.set()
    assert all(VALUE in each for each in await asyncio.gather(*others))
    assert first.cancelled()


async def test_the_first_piece_comes_before_the_rows_are_read(rig: Rig) -> None:
    rig.fill(40, 100_000)
    async with aclosing(rig.snapshots.read()) as pieces:
        first, left = await anext(pieces)
        assert len(first) < 2 << 20 < left
        rig.fill(40, 1)
        await wait_for_callback(rig.backend.force_commit)
        rest = b"".join([piece async for piece, _ in pieces])
    assert len(rest) == left + 32
    assert hashlib.sha256(first + rest[:-32]).digest() == rest[-32:]
    assert len(list(BboltFile(BytesIO(first + rest)).rows(b"key"))) == 41


async def test_a_snapshot_has_hardly_any_free_pages(rig: Rig) -> None:
    """etcd counts them against its quota. Each of these values takes a page of its own in LMDB."""
    rig.fill(1000, 1970)
    file = BboltFile(BytesIO(await rig.download()))
    assert max(len(leaf.rows) for leaf in file.leaves(b"key")) <= 3
    assert file.page_count - file.pages_read < 20


async def test_a_stalled_download_may_not_fill_the_disk(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.fill(20, 100_000)
    pieces = rig.snapshots.read()
    await anext(pieces)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=100_000))
    for _ in range(20):
        rig.fill(1, 100_000)
        await wait_for_callback(rig.backend.force_commit)
    await eventually(lambda: not rig.backend.info().readers)
    with pytest.raises(CopyFailed, match="too little room"):
        [piece async for piece in pieces]
    assert not rig.fatal


async def test_a_download_needs_a_reserve(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each attempt of a slow client could take a little more of it."""
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20))
    with pytest.raises(CopyFailed, match="too little room"):
        await rig.download()


@pytest.mark.parametrize("key_bytes", [1041, 2065])
async def test_a_damaged_key_size_is_reported(rig: Rig, key_bytes: int) -> None:
    rig.fill(20, 1000)
    await rig.download()
    with open(rig.backend.info().path, "r+b") as file:  # noqa: ASYNC230
        file.seek(file.read().rindex(b"\x11\0" + row_key(10, 0)))
        file.write(key_bytes.to_bytes(2, "little"))
    with pytest.raises(CopyFailed, match="key"):
        await rig.download()
    await until(lambda: rig.fatal)


async def test_a_damaged_row_is_not_sent_and_stops_the_member(rig: Rig) -> None:
    with open(rig.backend.info().path, "r+b") as file:  # noqa: ASYNC230
        await rig.download()
        file.seek(file.read().index(VALUE))
        file.write(b"A")
    with pytest.raises(CopyFailed, match=r"row .*checksum"):
        await rig.download()
    await until(lambda: rig.fatal)
    assert [type(error) for error in rig.fatal] == [CorruptionError]
