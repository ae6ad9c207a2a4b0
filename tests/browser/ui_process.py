"""Runs `eskerctl ui` as a process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ESKERCTL = (sys.executable, "-m", "esker.ctl")
KUBERNETES = "kubernetes-controllers-3.6"


@contextmanager
def eskerctl_ui(directory: Path, *flags: str) -> Iterator[str]:
    """Yield the console's URL. The command must stop cleanly and leave no copy of the data."""
    scratch = directory / "scratch"
    scratch.mkdir()
    environment = os.environ | {"TMPDIR": str(scratch)}
    with subprocess.Popen(
        [*ESKERCTL, "ui", *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment
    ) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().decode().split()[-1]
        finally:
            process.terminate()
            assert process.communicate(timeout=30)[1] == b""
    assert (process.returncode, list(scratch.iterdir())) == (0, [])
