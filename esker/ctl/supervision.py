"""Runs a user's command so that it cannot outlive a `with` block, even if eskerctl is killed.

    eskerctl ── orders ──► guardian ──► command ──► its descendants
             ◄── result ──

The command stays in our process group, or it would lose the terminal. On Linux, the guardian adopts
orphans and finds all descendants in /proc. Elsewhere, it can stop only the command itself.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from select import select
from typing import Self

GRACE_SECONDS = 0.5
"""Between SIGTERM and SIGKILL. A lock with the default TTL is given up a second before it ends."""
_POLL_SECONDS = 0.02
_PR_SET_CHILD_SUBREAPER = 36


class Supervised:
    """A running command. A byte on `_orders` asks it to stop, and closing that pipe stops it."""

    def __init__(self, command: Sequence[str], environment: Mapping[bytes, bytes]) -> None:
        (orders, self._orders), (self._result, result) = os.pipe(), os.pipe()
        self._guardian = os.fork()
        if not self._guardian:
            try:
                os.close(self._orders)
                os.write(result, b"%d" % _Guardian(command, environment).run(orders))
            except OSError as error:
                os.write(result, str(error.strerror).encode())
            finally:
                os._exit(0)
        os.close(orders)
        os.close(result)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._orders)
        os.waitpid(self._guardian, 0)
        os.close(self._result)

    def terminate(self) -> None:
        """Send SIGTERM to the command and, once it has exited, to what it has left behind."""
        with suppress(BrokenPipeError):
            os.write(self._orders, b".")

    def wait(self, check: Callable[[], None]) -> int:
        """Return the command's exit code. Meanwhile, call `check`, which may raise.

        Raises OSError if the command could not be started.
        """
        while not select([self._result], [], [], _POLL_SECONDS)[0]:
            check()
        result = os.read(self._result, 1000).decode()
        if not result.removeprefix("-").isdigit():
            raise OSError(result or "its parent process was killed")
        return int(result)


class _Guardian:
    """The command's parent. `_code` is the command's exit code, once it has one."""

    def __init__(self, command: Sequence[str], environment: Mapping[bytes, bytes]) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda *_: None)  # The command would inherit SIG_IGN.
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        self._process = subprocess.Popen(command, env=environment)
        self._code: int | None = None

    def run(self, orders: int) -> int:
        """What a command leaves behind when it ends by itself, such as a daemon, stays."""
        is_ending = has_signaled_rest = False
        while self._has_children() and (self._code is None or is_ending):
            if self._code is not None and not has_signaled_rest:
                has_signaled_rest = True
                self._signal_all(signal.SIGTERM)
            if select([orders], [], [], _POLL_SECONDS)[0]:
                is_ending = True
                if not os.read(orders, 1):
                    self._stop()
                elif self._code is None:
                    os.kill(self._process.pid, signal.SIGTERM)
        assert self._code is not None
        return self._code

    def _stop(self) -> None:
        self._signal_all(signal.SIGTERM)
        deadline = time.monotonic() + GRACE_SECONDS
        while self._has_children():
            if time.monotonic() > deadline:
                self._signal_all(signal.SIGKILL)
            time.sleep(_POLL_SECONDS)

    def _has_children(self) -> bool:
        """Reap those that have exited."""
        with suppress(ChildProcessError):
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == self._process.pid:
                    self._code = os.waitstatus_to_exitcode(exited[1])
            return True
        return False

    def _signal_all(self, number: signal.Signals) -> None:
        for pid in _descendants() or ([self._process.pid] if self._code is None else []):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)


def _descendants() -> list[int]:
    """Return those of this process, parents first."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # It has exited.
            parent = int(stat.read_bytes().rpartition(b")")[2].split()[1])
            children[parent].append(int(stat.parent.name))
    found = children[os.getpid()]
    for pid in found:
        found += children.pop(pid, [])
    return found
