"""Runs eskerctl as a process, either to completion or in the background."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, Self

from tests.cluster.harness import ROOT, Cluster
from tests.waiting import wait_until

SECONDS = 60


class Done(NamedTuple):
    code: int
    out: str
    err: str


def environment(**extra: str) -> dict[str, str]:
    inherited = {name: text for name, text in os.environ.items() if "CTL_" not in name}
    return {**inherited, **extra}


_FORKS = multiprocessing.get_context("forkserver")
"""Importing eskerctl takes ten times as long as most commands, so a server does that once."""
_FORKS.set_forkserver_preload(
    [__name__, "esker.ctl.cli"]
    + [f"esker.ctl.commands.{name}" for name in ("auth", "backup", "doctor", "snapshot", "space")]
)


def _forked(arguments: Sequence[str], variables: dict[str, str], cwd: Path, files: Path) -> None:
    from esker.ctl.__main__ import main

    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(variables)
    for number in range(3):
        os.dup2(os.open(files / str(number), os.O_RDWR | os.O_APPEND), number)
    sys.stdin, sys.argv[1:] = os.fdopen(0), arguments
    main()


def run(*arguments: str, at: str = "", stdin: str = "", program: tuple[str, ...] = ()) -> Done:
    """Run one command, with `at` as its endpoints."""
    variables = environment(ESKERCTL_ENDPOINTS=at) if at else environment()
    if program:
        options = {"input": stdin, "env": variables, "errors": "replace", "timeout": SECONDS}
        done = subprocess.run(
            [*program, *arguments], cwd=ROOT, capture_output=True, check=False, **options
        )
        return Done(done.returncode, done.stdout, done.stderr)
    with TemporaryDirectory() as directory:
        streams = [Path(directory, str(number)) for number in range(3)]
        for stream, text in zip(streams, (stdin, "", ""), strict=True):
            stream.write_text(text)
        process = _FORKS.Process(target=_forked, args=(arguments, variables, ROOT, Path(directory)))
        process.start()
        process.join(SECONDS)
        code = process.exitcode
        process.kill()
        assert code is not None, f"eskerctl {' '.join(arguments)} is still running"
        return Done(code, *(each.read_bytes().decode(errors="replace") for each in streams[1:]))


def ok(*arguments: str, at: str, stdin: str = "") -> str:
    """The output of a command, which must succeed."""
    done = run(*arguments, at=at, stdin=stdin)
    assert done.code == 0, f"eskerctl {' '.join(arguments)}: {done.err}"
    return done.out


def audit(key: str, *files: Path) -> dict[str, Any]:
    """The answer of `eskerctl audit`, whose exit code must agree with it."""
    done = run("audit", key, *map(str, files), "--write-out=json")
    assert done.out, done.err
    answer = json.loads(done.out)
    assert done.code == bool(answer["doubt"])
    return answer


def all_of(cluster: Cluster) -> str:
    return ",".join(member.client_url for member in cluster)


class Background:
    """A background command that is killed when the block exits. `lines` holds its output."""

    def __init__(self, *arguments: str, at: str) -> None:
        self.lines: list[str] = []
        self._process = subprocess.Popen(
            [sys.executable, "-m", "esker.ctl", *arguments],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment(ESKERCTL_ENDPOINTS=at),
            text=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.lines.append(line.rstrip("\n"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def type(self, line: str) -> None:
        """Write a line to its standard input."""
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def wait_lines(self, number: int, seconds: float = 20.0) -> list[str]:
        """Wait until the output has this many lines, and return it."""
        wait_until(
            f"{number} lines of {self._process.args}",
            lambda: len(self.lines) >= number or self._process.poll() is not None,
            seconds,
        )
        return self.lines

    def interrupt(self) -> Done:
        """Send Ctrl-C and return the command's result."""
        self._process.send_signal(signal.SIGINT)
        return self.wait()

    def wait(self, seconds: float = 20.0) -> Done:
        """Wait for the command to exit and return its result."""
        code = self._process.wait(seconds)
        self._reader.join()
        assert self._process.stderr is not None
        return Done(code, "\n".join(self.lines), self._process.stderr.read())

    def kill(self) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.wait()
        self._reader.join()
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert pipe is not None
            pipe.close()
