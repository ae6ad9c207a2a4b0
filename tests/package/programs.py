"""Programs that embed a member, each in a process of its own."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.cluster.harness import ROOT
from tests.scripts import script


def _evaluating() -> None:
    import sys

    import esker

    def serve(directory, flags):
        global member, kv
        member = esker.serve(directory, **flags).start()
        kv = member.connect_blocking(retry_timeout=60)
        return member.pid

    print(None, flush=True)
    for line in sys.stdin:
        try:
            print(repr(eval(line)), flush=True)
        except esker.ServeError as error:
            print(repr({"refused": str(error)}), flush=True)


class Refused(Exception):
    """The program got a ServeError."""


class Program:
    """It has imported esker once it is created, and then evaluates what it is asked."""

    def __init__(
        self, wrapper: Sequence[str] = (), python: str | Path = sys.executable, **variables: str
    ) -> None:
        self.process = subprocess.Popen(
            [*wrapper, python, "-P", "-c", script(_evaluating)],
            env={**os.environ, "PYTHONPATH": str(ROOT), **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.answer()

    def ask(self, expression: str) -> None:
        print(expression, file=self.process.stdin, flush=True)

    def answer(self) -> Any:
        value = ast.literal_eval(self.process.stdout.readline())
        if isinstance(value, dict):
            raise Refused(value["refused"])
        return value

    def evaluate(self, expression: str) -> Any:
        self.ask(expression)
        return self.answer()

    def serve(self, directory: Path, **flags: object) -> int:
        """Return the member's pid. The program then has `member`, and its client `kv`."""
        return self.evaluate(f"serve({str(directory)!r}, {flags!r})")

    def put(self, key: str) -> int:
        return self.evaluate(f"kv.put({key!r}, '').revision")

    def kill(self) -> None:
        with self.process:
            self.process.kill()


def status_of(pid: int) -> list[str]:
    """A process's state, its parent's pid, and so on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def is_running(pid: int) -> bool:
    try:
        return status_of(pid)[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def flags_of(pid: int) -> list[str]:
    """A member's command line, which is empty if it is down."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except (FileNotFoundError, ProcessLookupError):
        return []
