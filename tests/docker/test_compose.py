"""The image and the compose file. `run.sh` does the work, and can be run directly."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest


@pytest.mark.timeout(1800)
def test_containers_survive_restarts_and_faults() -> None:
    script = Path(__file__).with_name("run.sh")
    done = subprocess.run(
        [script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    assert done.returncode == 0, done.stdout
    last_line = done.stdout.splitlines()[-1]
    if last_line.startswith("skipped: "):
        pytest.skip(last_line.removeprefix("skipped: "))
