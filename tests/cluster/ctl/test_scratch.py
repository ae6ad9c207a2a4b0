"""Temporary data does not outlive its process, however that ends."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from esker.scratch import scratch_directory
from tests.scripts import script
from tests.waiting import wait_until


def write_a_secret(kind: str) -> None:
    import sys
    from pathlib import Path

    from esker.scratch import scratch_directory, scratch_file
    from esker.snapshots.files import atomic_write

    blocks = {
        "directory": scratch_directory,
        "file": lambda: scratch_file("copy"),
        "part": lambda: atomic_write("restored.db"),
    }
    with blocks[kind]() as path:
        Path(path, "copy" if kind == "directory" else "").write_text("swordfish")
        print(flush=True)
        sys.stdin.read()


@contextmanager
def running(kind: str, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a process that has written a secret in `folder`."""
    with subprocess.Popen(
        [sys.executable, "-c", script(write_a_secret, kind)],
        cwd=folder,
        env=os.environ | {"TMPDIR": str(folder)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout and process.stdout.readline()
        assert secrets_in(folder)
        yield process


def secrets_in(folder: Path) -> list[Path]:
    return [each for each in folder.rglob("*") if each.is_file() and each.read_text()]


def kill_with_children(process: subprocess.Popen[bytes]) -> None:
    """As when a container is killed."""
    for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split():
        os.kill(int(child), signal.SIGKILL)
    process.kill()
    process.wait()


@pytest.mark.parametrize("kind", ["directory", "file", "part"])
def test_a_killed_process_leaves_nothing(tmp_path: Path, kind: str) -> None:
    with running(kind, tmp_path) as process:
        os.killpg(process.pid, signal.SIGKILL)
    wait_until("the folder is empty", lambda: not os.listdir(tmp_path))


def test_a_file_needs_nobody_to_delete_it(tmp_path: Path) -> None:
    with running("file", tmp_path) as process:
        kill_with_children(process)
    assert not secrets_in(tmp_path)


def test_the_next_process_deletes_only_what_was_abandoned(tmp_path: Path) -> None:
    with running("directory", tmp_path):
        in_use = secrets_in(tmp_path)
        with running("directory", tmp_path) as process:
            kill_with_children(process)
        assert len(secrets_in(tmp_path)) == 2
        with scratch_directory(str(tmp_path)):
            assert secrets_in(tmp_path) == in_use
    assert not os.listdir(tmp_path)
