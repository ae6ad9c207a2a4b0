"""Temporary files and directories that do not outlive their process, even after `kill -9`.

They hold copies of a database, often decrypted. Use `tempfile.TemporaryFile` for data that needs no
path, and these functions for the rest.

A path is deleted by a small child process, once the pipe from its parent closes. If both die at
once, as in a power failure, the next user of the same parent directory deletes what is left.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_PREFIX = "esker-scratch-"
# A service manager signals all processes of a unit. `rm` fails while an orphan is still writing.
_CLEANER = 'trap "" HUP INT TERM; read _; for _ in 1 2 3; do rm "$@" && exit; sleep 1; done'


@contextmanager
def deleted_afterwards(path: str | Path) -> Iterator[None]:
    """Delete a file, if it exists, when the block or the process ends."""
    with _cleaner("-f", path):
        try:
            yield
        finally:
            if os.path.isfile(path):
                os.unlink(path)


@contextmanager
def scratch_directory(parent: str | None = None) -> Iterator[str]:
    """Yield an empty, private directory in `parent`, or else in TMPDIR. Raises OSError."""
    parent = os.path.abspath(parent or tempfile.gettempdir())
    _delete_abandoned(parent)
    path = tempfile.mkdtemp(prefix=_PREFIX, dir=parent)
    with _locked(path, fcntl.LOCK_SH), _cleaner("-rf", path):
        try:
            yield path
        finally:
            shutil.rmtree(path, ignore_errors=True)


@contextmanager
def scratch_file(name: str) -> Iterator[str]:
    """Yield a private path to write a file to, which must not be renamed. Raises OSError.

    On Linux, the path is a link to an unlinked file, so the kernel frees the data in any case.
    """
    with scratch_directory() as directory, tempfile.TemporaryFile(dir=directory) as file:
        path = os.path.join(directory, name)
        if os.path.isdir("/proc/self/fd"):
            # Child processes open the path too, and their `self` is another.
            os.symlink(f"{os.path.realpath('/proc/self')}/fd/{file.fileno()}", path)
        yield path


@contextmanager
def _cleaner(option: str, path: str | Path) -> Iterator[None]:
    """Run `rm` if this process dies during the block."""
    with ExitStack() as stack:
        with suppress(FileNotFoundError):  # A minimal container has no shell.
            child = subprocess.Popen(
                ["/bin/sh", "-c", _CLEANER, "esker-cleaner", option, os.path.abspath(path)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={"PATH": os.environ.get("PATH", os.defpath)},
                start_new_session=True,  # It must survive a signal to the process group.
            )
            stack.enter_context(child)
            stack.callback(child.kill)
        yield


def _delete_abandoned(parent: str) -> None:
    for path in Path(parent).glob(f"{_PREFIX}*"):
        with suppress(OSError), _locked(path, fcntl.LOCK_EX | fcntl.LOCK_NB):
            # An empty one may be so new that its owner has yet to lock it.
            if path.stat().st_uid == os.geteuid() and os.listdir(path):
                shutil.rmtree(path)


@contextmanager
def _locked(directory: str | Path, operation: int) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, operation)
        yield
    finally:
        os.close(descriptor)
