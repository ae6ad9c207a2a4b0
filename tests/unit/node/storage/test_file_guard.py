"""Telling a deleted file from one that was moved, or that cannot be examined."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from esker.node.config.settings import NodeConfig
from esker.node.storage import file_guard
from esker.node.storage.file_guard import FilesGone


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_guard, "CHECK_SECONDS", 0)


async def failure_after(root: Path, change: Callable[[], object]) -> Exception:
    for folder in ("wal", "backend"):
        (root / "member" / folder).mkdir(parents=True)
        (root / "member" / folder / "file").touch()
    wal = SimpleNamespace(segment_path=f"{root}/member/wal/file")
    backend = SimpleNamespace(info=lambda: SimpleNamespace(path=f"{root}/member/backend/file"))
    opened: Any = SimpleNamespace(wal=wal, backend=backend)
    failures: list[Exception] = []
    asyncio.get_running_loop().call_soon(change)
    await file_guard.guard_files(NodeConfig(data_dir=str(root)), opened, failures.append)
    return failures[0]


@pytest.mark.parametrize("was_moved", [False, True])
@pytest.mark.parametrize("folder", ["data", "data/member", "data/member/wal"])
async def test_a_folder_is_moved_or_deleted(tmp_path: Path, folder: str, was_moved: bool) -> None:
    path = tmp_path / folder

    def change() -> object:
        return path.rename(tmp_path / "elsewhere") if was_moved else shutil.rmtree(path)

    failure = await failure_after(tmp_path / "data", change)
    assert isinstance(failure, FilesGone) and failure.was_moved == was_moved
    assert failure.path == str(path if was_moved else tmp_path / "data/member")


@pytest.mark.parametrize("code", [errno.EACCES, errno.ENOMEM])
async def test_only_a_missing_file_counts_as_lost(
    code: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def stat(path: str) -> None:
        raise OSError(code, os.strerror(code), path)

    def change() -> None:
        monkeypatch.setattr(file_guard, "os", SimpleNamespace(stat=stat))

    failure = await failure_after(tmp_path, change)
    assert isinstance(failure, OSError) and failure.errno == code


async def test_a_folder_that_is_deleted_while_it_is_examined_was_not_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, identity = tmp_path / "data", file_guard._identity

    def delete_first(path: str) -> tuple[int, int] | None:
        if path == str(root):
            shutil.rmtree(root)
        return identity(path)

    monkeypatch.setattr(file_guard, "_identity", delete_first)
    error = await failure_after(root, (root / "member/wal/file").unlink)
    assert isinstance(error, FilesGone) and not error.was_moved
