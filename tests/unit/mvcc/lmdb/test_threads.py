"""A stress test on a real loop: entries, views and copies in pool threads, and defragmentation.

A bug here crashes the interpreter instead of failing an assertion, so the test runs in-process and
for a while.
"""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import SnapshotExpired
from esker.mvcc.lmdb.backend import BatchLimits, LmdbBackend
from tests.unit.mvcc.backends import END, TABLES, on_loop, row
from tests.unit.mvcc.backends import numbers as stored
from tests.waiting import until

SECONDS = 4.0
KEPT = 300


def read_view(backend: LmdbBackend, view: object) -> int:
    """Assert that a view has at most KEPT revisions without a gap, and return their number."""
    total = 0
    for _ in range(20):
        try:
            rows = view.range(KEY, b"", END, 0)  # type: ignore[attr-defined]
        except SnapshotExpired:
            return total
        numbers = [int.from_bytes(key, "big") for key, _ in rows]
        assert not numbers or numbers == list(range(numbers[0], numbers[0] + len(numbers)))
        assert len(numbers) <= KEPT + 1
        total += len(numbers)
    view.close()  # type: ignore[attr-defined]
    return total


def take_copy(backend: LmdbBackend) -> int:
    copy = backend.open_copy()
    copy.verify()
    copy.close()
    return copy.index


@pytest.mark.gate
async def test_everything_concurrently(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    fatal: list[Exception] = []
    choose = random.Random(7)
    backend = on_loop(
        tmp_path, tables=TABLES, limits=BatchLimits(seconds=0.002, ops=50), on_fatal=fatal.append
    )
    ends = loop.time() + SECONDS
    read = copied = rebuilt = 0

    async def apply() -> None:
        index = 0
        while loop.time() < ends or index == 0:
            if not backend.blocked(lambda: None):
                index += 1
                backend.put(KEY, row(index), b"x" * choose.randrange(3000))
                if index > KEPT:
                    backend.delete(KEY, row(index - KEPT))
                backend.put(META, b"last", row(index))
                backend.end_entries(index, 1)
                assert backend.get(META, b"last") == row(index)
                assert backend.get(KEY, row(max(1, index - KEPT + 1))) is not None
            backend.poll()
            await asyncio.sleep(0)

    async def view() -> None:
        nonlocal read
        while loop.time() < ends:
            frozen = backend.snapshot()
            reading = loop.run_in_executor(None, read_view, backend, frozen)
            if choose.random() < 0.5:
                await asyncio.sleep(0.002)
                frozen.cancel(61.0)
            read += await reading

    async def copy() -> None:
        nonlocal copied
        await until(lambda: backend.durable_index, pause=0.01)
        while loop.time() < ends:
            copied = await loop.run_in_executor(None, take_copy, backend)

    async def defragment() -> None:
        nonlocal rebuilt
        while loop.time() < ends:
            done = loop.create_future()
            backend.defragment(done.set_result)
            assert await done is None
            rebuilt += 1
            await asyncio.sleep(0.01)

    await asyncio.gather(apply(), view(), view(), copy(), defragment())
    index = backend.applied()[0]
    await loop.run_in_executor(None, backend.close)
    assert not fatal and read and copied and rebuilt > 3
    again = on_loop(tmp_path, tables=TABLES)
    assert again.applied() == (index, 1)
    assert stored(again) == list(range(max(1, index - KEPT + 1), index + 1))
    again.close()
