"""Runs a user's command so that it cannot outlive a `with` block, even if eskerctl is killed.

The command stays in our process group, or it would lose the terminal. So its descendants are found
in /proc; without that, only the command itself is stopped.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn, Self

GRACE_SECONDS = 0.5
"""Between SIGTERM and SIGKILL. A lock with the default TTL is given up a second before it ends."""
_POLL_SECONDS = 0.05


class Supervised:
    """A running command, and a forked guardian that stops it when a pipe from us is closed."""

    def __init__(self, command: Sequence[str], environment: Mapping[bytes, bytes]) -> None:
        self._process = subprocess.Popen(command, env=environment)
        read_end, self._lifeline = os.pipe()
        self._guardian = os.fork()
        if not self._guardian:
            os.close(self._lifeline)
            _guard(read_end, self._process.pid)
        os.close(read_end)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.kill(self._guardian, signal.SIGKILL)
        os.waitpid(self._guardian, 0)
        os.close(self._lifeline)
        if self._process.poll() is None:
            _stop(self._process.pid)
            self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM to the command and its descendants."""
        if self._process.poll() is None:
            _signal(_family([self._process.pid]), signal.SIGTERM)

    def wait(self, check: Callable[[], None]) -> int:
        """Return the command's exit code. Meanwhile, call `check`, which may raise."""
        while True:
            with suppress(subprocess.TimeoutExpired):
                return self._process.wait(_POLL_SECONDS)
            check()


def _guard(lifeline: int, pid: int) -> NoReturn:
    try:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            signal.signal(number, signal.SIG_IGN)
        os.read(lifeline, 1)  # Nobody writes, so this returns only at end of file.
        _stop(pid)
    finally:
        os._exit(0)


def _stop(pid: int) -> None:
    family = _family([pid])
    _signal(family, signal.SIGTERM)
    time.sleep(GRACE_SECONDS)
    _signal(_family(family), signal.SIGKILL)


def _signal(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _family(roots: Iterable[int]) -> list[int]:
    """Return these processes and their descendants, parents first."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # It has exited.
            parent = int(stat.read_bytes().rpartition(b")")[2].split()[1])
            children[parent].append(int(stat.parent.name))
    family = list(roots)
    for pid in family:
        family += children.pop(pid, [])
    return family
