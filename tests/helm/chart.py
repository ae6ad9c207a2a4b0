"""Renders the Helm chart."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.cluster.harness import ROOT

CHART = ROOT / "cluster-configs/helm"
needs_helm = pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")


def output(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def render(*values: str, chart: Path = CHART) -> dict[tuple[str, str], Any]:
    """The objects of the release `esker` by kind and name. Each value is `name=value`."""
    settings = (f"--set={value}" for value in values)
    text = output("helm", "template", "esker", chart, "--namespace=default", *settings)
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text)}
