"""Limits the lifetime of the parsed files."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from tests.tidy import source


@pytest.fixture(scope="package", autouse=True)
def parsed_files() -> Iterator[None]:
    """Free the syntax trees afterwards: millions of objects would slow every later collection."""
    gc.disable()
    yield
    source.modules.cache_clear()
    source.module.cache_clear()
    gc.enable()
