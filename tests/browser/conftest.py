"""Fixtures for the browser. A test fails if the page breaks its own Content-Security-Policy, or if
a script of it fails.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.browser.page import Page
from tests.cluster.conftest import cluster, new_cluster, pytest_runtest_makereport

__all__ = ["cluster", "new_cluster", "pytest_runtest_makereport"]


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Page]:
    """A browser without a page."""
    driver = shutil.which("chromedriver")
    if driver is None:
        pytest.skip("chromedriver is missing; Debian has it in the package chromium-driver")
    opened = Page(tmp_path / "profile", driver)
    try:
        yield opened
        assert opened.errors() == []
    finally:
        opened.close()
