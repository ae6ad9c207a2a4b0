"""Replays transcripts of etcdctl 3.7 with eskerctl and compares the results.

The transcripts were recorded against an esker member. The first test replays them with etcdctl
itself, from ETCD_BIN. With ESKER_REWRITE_TRACES=1, both tests record their results instead: run
them in one process, and review the diff before committing it.
"""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from esker.ctl.cli import run
from tests.cluster.etcd_programs import REFERENCE, REWRITE, needs_reference
from tests.cluster.harness import ROOT, Cluster
from tests.unit.ctl.transcripts import Invocation, Program, Result, Session, Step, parse

pytestmark = [pytest.mark.compat, pytest.mark.timeout(300)]

FILES = sorted(Path(__file__).with_name("transcripts").glob("*.txt"))
OURS = [sys.executable, "-m", "esker.ctl"]


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """The address of a one-member cluster. Its URLs are fixed, so its IDs are too."""
    flags = {
        "initial-advertise-peer-urls": "http://127.0.0.1:2380",
        "advertise-client-urls": "http://127.0.0.1:2379",
        "initial-cluster": "n1=http://127.0.0.1:2380",
        "bcrypt-cost": "4",
    }
    with Cluster(tmp_path, 1, flags).start() as cluster:
        yield cluster[0].client_url.removeprefix("http://")


def process(program: list[str], at: str) -> Program:
    """Return a Program that runs as a subprocess."""

    def execute(wanted: Invocation) -> Result:
        inherited = {name: text for name, text in os.environ.items() if "CTL" not in name}
        # etcdctl rejects a flag whose environment variable is also set.
        if "--endpoints" not in " ".join(wanted.words):
            inherited["ETCDCTL_ENDPOINTS"] = at
        running = subprocess.Popen(
            [*program, *wanted.words],
            cwd=ROOT,
            env={**inherited, **wanted.environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert running.stdin is not None
        assert running.stdout is not None
        if not wanted.lines:
            out, err = running.communicate(wanted.stdin, timeout=60)
            return Result(running.returncode, out, err)
        running.stdin.write(wanted.stdin)
        running.stdin.flush()
        out = b"".join(running.stdout.readline() for _ in range(wanted.lines))
        running.send_signal(signal.SIGINT)
        # `communicate` closes stdin, and the program might see EOF before the signal.
        running.wait(timeout=60)
        _, err = running.communicate(timeout=60)
        code = running.returncode
        # A shell reports death by a signal as 128 + the signal number.
        return Result(code if code >= 0 else 128 - code, out, err)

    return execute


@pytest.fixture
def eskerctl(
    address: str, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> Program:
    """Runs eskerctl in-process to save 0.25 s per command. `lock` needs a subprocess, whose exit
    also ends the keep-alive thread.
    """

    def execute(wanted: Invocation) -> Result:
        if wanted.lines or "lock" in wanted.words:
            return process(OURS, address)(wanted)
        with monkeypatch.context() as patch:
            for name, text in {"ETCDCTL_ENDPOINTS": address, **wanted.environment}.items():
                patch.setenv(name, text)
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(wanted.stdin)))
            capfdbinary.readouterr()
            return Result(run(wanted.words), *capfdbinary.readouterr())

    return execute


@needs_reference
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_transcripts_match_real_etcdctl(path: Path, address: str, tmp_path: Path) -> None:
    session = Session(process([REFERENCE.etcdctl], address), address, tmp_path)
    steps = parse(path.read_text(encoding="utf-8"))
    for step in steps:
        actual = session.run(step)
        if not REWRITE:
            assert actual == step.expected, f"{path}:{step.line}"
        step.expected = actual
    if REWRITE:
        write(path, steps)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_eskerctl_matches_etcdctl(
    path: Path, address: str, eskerctl: Program, tmp_path: Path
) -> None:
    session = Session(eskerctl, address, tmp_path)
    steps = parse(path.read_text(encoding="utf-8"))
    for step in steps:
        actual = session.run(step)
        if not REWRITE:
            assert actual == (step.ours if step.reason else step.expected), f"{path}:{step.line}"
        elif actual == step.expected:
            step.reason, step.ours = "", []
        else:
            step.reason, step.ours = step.reason or "NO REASON", actual
    if REWRITE:
        write(path, steps)


def write(path: Path, steps: list[Step]) -> None:
    lines = [line for step in steps for line in step.text()]
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
