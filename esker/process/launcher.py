"""Runs a member as a child process, for `esker local`, `esker.testing` and `esker.serve`.

The child exits when its parent does, and says how far it has come (`node.runtime.lifeline`).
"""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from esker import node
from esker.node.runtime import interpreter, lifeline
from esker.node.runtime.lifeline import Progress

COMMAND = interpreter.command(node.__name__)
STOP_SECONDS = 20.0
POLL_SECONDS = 0.01
READ_BYTES = 1 << 16


class Lines:
    """Splits a stream into lines."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[str]:
        *lines, self._rest = (self._rest + data).split(b"\n")
        return [line.decode(errors="replace") for line in lines]


class MemberProcess:
    """A member's addresses and files, and the process that currently runs it.

    Changes to the attributes take effect at the next `launch`. `flags` override the flags that are
    derived from the other attributes. `lifeline` is readable when the process has made progress.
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
        self.lifeline: socket.socket | None = None
        self._progress, self._lines = Progress(), Lines()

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

    def launch(self, environment: Mapping[str, str] | None = None) -> None:
        """Start the process with extra environment variables, without waiting for it to serve."""
        self.spawn({**child_environment(), **(environment or {})})

    def spawn(
        self, environment: Mapping[str, str], *, errors: int = 0, cwd: str | None = None
    ) -> None:
        """Start the process. Its output goes to `log_path`, or its stderr to `errors`."""
        assert not self.running, f"{self.name} is already running"
        self._close_lifeline()
        self.lifeline, theirs = socket.socketpair()
        self.lifeline.setblocking(False)
        theirs.setblocking(True)  # The program may have set a default timeout.
        self._progress, self._lines = Progress(), Lines()
        with theirs, self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.arguments(),
                env={**environment, lifeline.VARIABLE: str(theirs.fileno())},
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=errors or log,
                pass_fds=[theirs.fileno()],
                # Ctrl-C should reach only the parent, which then stops its members. Another
                # command may ignore the lifeline, so it stays in the parent's process group.
                process_group=0 if self.command[1:] == COMMAND[1:] else None,
            )

    def progress(self) -> Progress:
        """Return the last that the process has said. This does not block."""
        with suppress(BlockingIOError, ConnectionResetError):
            while self.lifeline and (data := self.lifeline.recv(READ_BYTES)):
                for line in self._lines.feed(data):
                    self._progress = Progress(*json.loads(line)[: len(Progress._fields)])
        return self._progress

    def wait_until(self, has_come: Callable[[Progress], bool], seconds: float) -> bool:
        """Return whether the process has come that far in time, and has not exited."""
        deadline = time.monotonic() + seconds
        while self.running and not has_come(self.progress()) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return self.running and has_come(self.progress())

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
        if self.lifeline is not None:
            self.progress()
            self.lifeline.close()
            self.lifeline = None


def child_environment() -> dict[str, str]:
    """Return this process's environment without what is not meant for a member.

    `ETCD_*` variables and a secret would conflict with flags, a member needs its assertions, and it
    must not report its parent's service as ready.
    """
    return {
        name: value
        for name, value in interpreter.environment().items()
        if not name.startswith("ETCD_")
        and name not in ("PYTHONOPTIMIZE", "NOTIFY_SOCKET", "ESKER_SECRET")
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
