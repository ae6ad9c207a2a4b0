"""Fixtures for the tests of the durable backend."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.mvcc.backends import LmdbRig, quick_folder


@pytest.fixture
def folder() -> Iterator[Path]:
    with quick_folder() as path:
        yield path


@pytest.fixture
def rig(folder: Path) -> Iterator[LmdbRig]:
    rig = LmdbRig(folder)
    yield rig
    rig.close()
