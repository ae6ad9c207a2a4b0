"""A shell that runs commands as a reader of the documentation types them."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

SECONDS = 120.0
END_SECONDS = 20.0
ENDED, FAILED = "[ended]", "[failed]"
SERVES = re.compile(r"Ctrl-C stops the cluster|ready to serve client requests")
"""A server prints one of these once it has started, and then keeps running."""


class Terminal:
    """A shell whose commands start in `directory`. Confirmation prompts get a yes.

    `busy` is whether the last command is still running.
    """

    def __init__(self, directory: Path, environment: Mapping[str, str], files: Path) -> None:
        self._output = files.with_suffix(".output")
        self._script = files.with_suffix(".sh")
        self._input = files.with_suffix(".input")
        self._input.write_text("y\n" * 9)
        self._begin = 0
        self.busy = False
        with self._output.open("wb") as output:
            self._shell = subprocess.Popen(
                ["bash", "--norc", "--noprofile"],
                cwd=directory,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        # With a handler, Ctrl-C only interrupts the command, and the shell survives.
        self._type(f"set -E; trap : INT; trap 'echo \"{FAILED}\"' ERR")

    def _type(self, text: str) -> None:
        assert self._shell.stdin is not None
        self._shell.stdin.write(text.encode() + b"\n")
        self._shell.stdin.flush()

    def start(self, command: str) -> None:
        """Start a command without waiting for it."""
        assert not self.busy
        self._begin = self._output.stat().st_size
        self._script.write_text(command + "\n")
        self._type(f"source '{self._script}' <'{self._input}'; echo '{ENDED}'")
        self.busy = True

    def run(self, command: str) -> str:
        """Run a command until it exits or its server has started, and return the output."""
        self.start(command)
        self.wait(lambda output: ENDED in output or SERVES.search(output) is not None)
        self.busy = ENDED not in self.printed()
        return self.printed().replace(ENDED, "").strip()

    def printed(self) -> str:
        """Return the last command's output so far."""
        found = self._output.read_bytes()[self._begin :].decode("utf-8", "replace")
        return "\n".join(line.rstrip() for line in found.splitlines())

    def wait(self, enough: Callable[[str], bool]) -> None:
        """Wait until the last command's output satisfies the condition."""
        deadline = time.monotonic() + SECONDS
        while not enough(self.printed()):
            if time.monotonic() > deadline:
                raise AssertionError(f"{self._script.read_text()}\nhas printed:\n{self.printed()}")
            time.sleep(0.02)

    def end(self) -> None:
        """Press Ctrl-C, and close the shell."""
        assert self._shell.stdin is not None
        if self._shell.poll() is None:
            os.killpg(self._shell.pid, signal.SIGINT)
        self._shell.stdin.close()
        try:
            self._shell.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self._shell.kill()
            self._shell.wait()
        # Ctrl-C does not reach the shell's background jobs.
        with suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)
