"""Telling a deleted file from one that cannot be examined."""

from __future__ import annotations

import errno
import os
from types import SimpleNamespace
from typing import Any

import pytest

from esker.node.storage import file_guard
from esker.node.storage.bootstrap import DataLost


@pytest.mark.parametrize(
    ("code", "kind"),
    [(errno.ENOENT, DataLost), (errno.EACCES, PermissionError), (errno.ENOMEM, OSError)],
)
async def test_only_a_missing_file_counts_as_lost(
    code: int, kind: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    def stat(path: str) -> None:
        raise OSError(code, os.strerror(code), path)

    monkeypatch.setattr(file_guard, "os", SimpleNamespace(stat=stat))
    files = SimpleNamespace(segment_path="segment", info=lambda: SimpleNamespace(path="data"))
    opened: Any = SimpleNamespace(wal=files, backend=files)
    failures: list[Exception] = []
    await file_guard.guard_files(opened, failures.append)
    assert [type(failure) for failure in failures] == [kind]
