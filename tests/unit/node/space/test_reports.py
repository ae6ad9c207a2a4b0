"""The analysis of a member's database by a second process, while the member writes."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.store import Store
from esker.node.space import reports as space_reports
from esker.node.space.reports import WAITING_MAX, SpaceReports
from esker.protocol.errors import AnalysisFailed, TooManyRequests
from tests.unit.mvcc.backends import on_loop
from tests.unit.mvcc.stores import put

pytestmark = pytest.mark.gate


class Member:
    """The store of a member with a real database, and its reports."""

    def __init__(self, data_dir: Path) -> None:
        (data_dir / "member").mkdir()
        self.backend = on_loop(data_dir / "member" / "backend")
        self.store = Store(self.backend)
        self.now = 1000.0
        self.reports = SpaceReports(
            str(data_dir), self.backend, lambda: self.now, lambda: self.store
        )
        self.index = 0
        self._running = asyncio.create_task(self.reports.run())

    async def stop(self) -> None:
        self._running.cancel()
        await asyncio.wait([self._running])

    def put(self, key: bytes, times: int) -> None:
        for number in range(times):
            put(self.store, key, value=b"%d" % number)
            self.index += 1
            self.backend.end_entries(self.index, 1)

    async def report(self, prefix: bytes = b"") -> dict[str, object]:
        percent, report = await self.reports.report(prefix, progress=False)
        assert percent == 100
        found: dict[str, object] = json.loads(report)
        return found


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[Member]:
    member = Member(tmp_path)
    yield member
    await member.stop()
    member.backend.close()


async def test_the_report_has_the_newest_writes(member: Member) -> None:
    member.put(b"/config/a", 1)
    member.put(b"/stats/requests", 300)
    report = await member.report()
    assert (report["keys"], report["revisions"], report["last_revision"]) == (2, 301, 302)
    assert report["findings"][0]["cause"] == "rewritten-often"  # type: ignore[index]
    below = await member.report(b"/config/")
    assert [key["key"] for key in below["top_keys"]] == ["/config/a"]  # type: ignore[attr-defined]


async def test_report_is_cached_briefly(member: Member) -> None:
    member.put(b"a", 1)
    reports = await asyncio.gather(member.report(), member.report())
    member.put(b"a", 1)
    assert [*reports, await member.report()] == [reports[0]] * 3
    member.now += space_reports.CACHE_SECONDS + 1
    assert (await member.report())["revisions"] == 2


async def test_the_report_survives_a_defragmentation(member: Member) -> None:
    member.put(b"a", 100)
    done = asyncio.Event()
    member.backend.defragment(lambda error: done.set())
    assert (await member.report())["revisions"] == 100
    await done.wait()
    member.now += space_reports.CACHE_SECONDS + 1
    assert (await member.report())["revisions"] == 100


async def test_compaction_invalidates_cached_reports(member: Member) -> None:
    member.put(b"a", 100)
    compaction = member.store.compact(member.store.current_rev)
    assert (await member.report())["revisions"] == 100
    assert compaction.step(1000)
    assert (await member.report())["revisions"] == 1


async def test_error_names_an_unreadable_database(member: Member, tmp_path: Path) -> None:
    (tmp_path / "member" / "backend" / "CURRENT").write_text("00000077\n")
    with pytest.raises(AnalysisFailed, match=r"00000077/data\.mdb: No such file"):
        await member.report()


async def test_too_many_waiting_analyses_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space_reports, "PROGRESS_SECONDS", 0)
    backend: LmdbBackend = None  # type: ignore[assignment]
    reports = SpaceReports(str(tmp_path), backend, lambda: 0.0, lambda: Store(backend))
    for number in range(WAITING_MAX):
        assert await reports.report(b"%d" % number, progress=True) == (0, b"")
    assert await reports.report(b"0", progress=True) == (0, b"")
    with pytest.raises(TooManyRequests):
        await reports.report(b"one more", progress=True)


async def test_a_running_analysis_shows_its_progress_and_ends_with_the_member(
    member: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = tmp_path / "slow"
    slow.write_text(f"#!/bin/sh\necho $$ > {tmp_path}/pid\necho 7\necho 42\nexec sleep 600\n")
    slow.chmod(0o700)
    monkeypatch.setattr(space_reports.interpreter, "command", lambda _: (str(slow),))
    monkeypatch.setattr(space_reports, "PROGRESS_SECONDS", 0.01)
    response = 0, b""
    while response != (42, b""):
        response = await member.reports.report(b"", progress=True)
    await member.stop()
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


async def test_defragmentation_invalidates_cached_reports(member: Member) -> None:
    member.put(b"a", 1)
    await member.report()
    member.put(b"a", 1)
    done = asyncio.Event()
    member.backend.defragment(lambda error: done.set())
    await done.wait()
    assert (await member.report())["revisions"] == 2
