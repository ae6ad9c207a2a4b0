"""Runs a member as a child process, for `esker local`, `esker.testing` and `esker.serve`.

The child exits when its parent does, even if the parent is killed: it holds the read end of a pipe
(the lifeline) whose write end only the parent has.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import BinaryIO

from esker.node.runtime import interpreter

# -P keeps the working directory off sys.path, where it could shadow our imports.
COMMAND = (sys.executable, "-P", "-m", __name__)
LIFELINE_VARIABLE = "ESKER_LIFELINE_FD"
STOP_SECONDS = 20.0
BACKOFF_INITIAL_SECONDS, BACKOFF_MAX_SECONDS = 0.5, 15.0
BACKOFF_RESET_SECONDS = 30.0
"""A member that has run this long gets the initial backoff again."""


class MemberProcess:
    """A member's addresses and files, and the process that currently runs it.

    Changes to the attributes take effect at the next `launch`. `flags` override the flags that are
    derived from the other attributes.
    """

    command: tuple[str, ...] = COMMAND

    def __init__(
        self, name: str, *, client_url: str, peer_url: str, data_dir: Path, log_path: Path
    ) -> None:
        self.name = name
        self.client_url = client_url
        self.peer_url = peer_url
        self.data_dir = data_dir
        self.log_path = log_path
        self.flags: dict[str, str] = {}
        self.process: subprocess.Popen[bytes] | None = None
        self._lifeline: BinaryIO | None = None

    @property
    def running(self) -> bool:
        """Whether the process is alive. A paused member counts as running."""
        return self.process is not None and self.process.poll() is None

    def identity_flags(self) -> dict[str, str]:
        """Return the flags that differ from member to member."""
        return {
            "name": self.name,
            "data-dir": str(self.data_dir),
            "listen-client-urls": self.client_url,
            "advertise-client-urls": self.client_url,
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
        }

    def options(self) -> list[str]:
        """Return all flags in command-line form."""
        return [f"--{name}={value}" for name, value in (self.identity_flags() | self.flags).items()]

    def arguments(self) -> list[str]:
        """Return the complete command line."""
        return [*self.command, *self.options()]

    def launch(self, environment: Mapping[str, str] | None = None, *, output: int = 0) -> None:
        """Start the process with extra environment variables, without waiting for it to serve.

        Its stdout and stderr go to `log_path`, unless `output` is given, such as `subprocess.PIPE`.
        """
        assert not self.running, f"{self.name} is already running"
        self._close_lifeline()
        read_end, write_end = os.pipe()
        self._lifeline = os.fdopen(write_end, "wb")
        with os.fdopen(read_end, "rb"), self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.arguments(),
                env={
                    **child_environment(),
                    LIFELINE_VARIABLE: str(read_end),
                    **(environment or {}),
                },
                stdin=subprocess.DEVNULL,
                stdout=output or log,
                stderr=output or log,
                pass_fds=[read_end],
                # Ctrl-C should reach only the parent, which then stops its members. Another
                # command may ignore the lifeline, so it stays in the parent's process group.
                process_group=0 if self.command == COMMAND else None,
            )

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the process, unless it has exited."""
        assert self.process is not None, f"{self.name} was never started"
        self.process.send_signal(number)

    def wait_exit(self, seconds: float = STOP_SECONDS) -> int:
        """Wait for the process to exit and return its exit code. Raises TimeoutExpired."""
        assert self.process is not None, f"{self.name} was never started"
        code = self.process.wait(seconds)
        self._close_lifeline()
        return code

    def stop(self) -> int:
        """Shut the member down gracefully with SIGTERM and return its exit code.

        Raises TimeoutExpired if it is still running after STOP_SECONDS.
        """
        self.send_signal(signal.SIGTERM)
        return self.wait_exit(STOP_SECONDS)

    def kill(self) -> None:
        """Kill the member with SIGKILL, if it was ever started. Its data is kept."""
        if self.process is not None:
            self.send_signal(signal.SIGKILL)
            self.wait_exit()

    def log(self) -> str:
        """Return the member's output across all its runs."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def log_tail(self, lines: int) -> str:
        return "\n".join(self.log().splitlines()[-lines:])

    def _close_lifeline(self) -> None:
        if self._lifeline is not None:
            self._lifeline.close()


class Backoff:
    """The exponentially growing delays between the restarts of one member."""

    def __init__(self) -> None:
        self._delay, self._started_at = BACKOFF_INITIAL_SECONDS, 0.0

    def started(self) -> None:
        self._started_at = time.monotonic()

    def next_delay(self) -> float:
        if time.monotonic() - self._started_at > BACKOFF_RESET_SECONDS:
            self._delay = BACKOFF_INITIAL_SECONDS
        delay, self._delay = self._delay, min(2 * self._delay, BACKOFF_MAX_SECONDS)
        return delay


def exit_reason(code: int) -> str:
    return f"exit code {code}" if code >= 0 else f"killed by {signal.Signals(-code).name}"


def child_environment() -> dict[str, str]:
    """Return this process's environment without what is not meant for a member.

    `ETCD_*` variables would conflict with flags, a member needs its assertions, and it must not
    report its parent's service as ready.
    """
    return {
        name: value
        for name, value in interpreter.environment().items()
        if not name.startswith("ETCD_") and name not in ("PYTHONOPTIMIZE", "NOTIFY_SOCKET")
    }


def as_flags(keywords: Mapping[str, object]) -> dict[str, str]:
    """Convert keyword arguments to flags. A list is joined with commas, and None is left out."""
    return {
        name.replace("_", "-"): ",".join(map(str, value))
        if isinstance(value, list | tuple)
        else str(value)
        for name, value in keywords.items()
        if value is not None
    }


def initial_cluster(members: Iterable[MemberProcess]) -> str:
    """Return the value of `--initial-cluster` for these members."""
    return ",".join(f"{member.name}={member.peer_url}" for member in members)


def _exit_with_parent(lifeline: int) -> None:
    os.read(lifeline, 1)  # The parent never writes, so this returns only at end of file.
    os._exit(1)


def _main() -> None:
    from esker.node.__main__ import main

    # The variable stays set, because a member that repairs itself executes this again.
    if lifeline := os.environ.get(LIFELINE_VARIABLE):
        threading.Thread(target=_exit_with_parent, args=(int(lifeline),), daemon=True).start()
    main()


if __name__ == "__main__":
    _main()
