"""The images, which are built once, and the report at the end of the run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kubeadm import images
from tests.kubeadm.load import REPORT


@pytest.fixture(scope="session")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return images.build(tmp_path_factory.mktemp("images"))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if REPORT[2:]:
        terminalreporter.section("what the clients saw")
        terminalreporter.write_line("\n".join(REPORT))
