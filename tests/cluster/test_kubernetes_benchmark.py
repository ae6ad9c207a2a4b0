"""The Kubernetes benchmarks run to the end at a tiny scale, and their own checks pass."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.harness import ROOT

pytestmark = pytest.mark.compat


def run(module: str, *arguments: str) -> str:
    command = [sys.executable, "-m", f"tests.bench.{module}", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_replay_reports_every_kind_of_traffic(tmp_path: Path) -> None:
    result = tmp_path / "result.json"
    run("bench_kubernetes", "--scale=0.02", "--seconds=2", f"--json={result}")
    figures = {row["name"]: row["esker"] for row in json.loads(result.read_text())["rows"]}
    assert figures["failures"] == figures["elections"] == 0
    writes = ("lease renewal", "pod update", "node status", "Event", "compaction request")
    reads = ("pod get", "page of pods", "keys-only scan", "watch lag", "watch progress")
    assert {f"{kind}, p50" for kind in writes + reads} <= figures.keys()


def test_sizing_ends_with_a_number_of_nodes() -> None:
    assert run("bench_kubernetes_sizing", "--scale=0.05", "--seconds=0.2").endswith(" nodes.\n")
