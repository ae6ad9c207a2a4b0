"""A real Prometheus server with the configuration in docs/monitoring.md and the real rules."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from tests.cluster.harness import ROOT, free_port, serving
from tests.waiting import Overdue, wait_until

RULES = ROOT / "cluster-configs/monitoring/rules.yml"

Targets = Mapping[str, Sequence[str]]
"""Addresses by the name of their job."""


def program(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"{name} is not installed (Debian: prometheus)")


def write_configuration(directory: Path, targets: Targets, namespaces: Sequence[str]) -> None:
    """Each target is scraped once per namespace. An empty one means that there is no such label."""
    page = (ROOT / "docs/monitoring.md").read_text()
    (block,) = re.findall(r"```yaml\n(# prometheus.yml.*?)```", page, re.DOTALL)
    configuration = yaml.safe_load(block)
    configuration["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    for job in configuration["scrape_configs"]:
        job["static_configs"] = [
            {"targets": list(targets.get(job["job_name"], ())), "labels": {"namespace": namespace}}
            for namespace in namespaces
        ]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(configuration))


class Prometheus:
    def __init__(self, directory: Path, address: str, process: subprocess.Popen[bytes]) -> None:
        self._directory, self._address, self._process = directory, address, process

    def get(self, path: str, parameters: Mapping[str, str] | None = None) -> Any:
        url = f"http://{self._address}/api/v1/{path}?{urlencode(parameters or {})}"
        try:
            with urllib.request.urlopen(url, timeout=10) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(error.read().decode()) from None

    def query(self, expression: str) -> list[float]:
        result = self.get("query", {"query": expression})["result"]
        return [float(each["value"][1]) for each in result]

    def retarget(self, targets: Targets) -> None:
        """Replace the targets, as service discovery would."""
        write_configuration(self._directory, targets, [""])
        self._process.send_signal(signal.SIGHUP)

    def wait_scraped(self, count: int) -> None:
        """Wait until there are this many targets, and all have enough samples for a rate."""
        wait_until(
            f"{count} targets are up",
            lambda: self.query("up == 1 and sum_over_time(up[1m]) > 2") == [1] * count,
        )

    def alerts(self) -> set[str]:
        """The alerts that are pending or firing after the next evaluation of all rules."""

        def evaluations() -> set[str]:
            return {group["lastEvaluation"] for group in self.get("rules")["groups"]}

        earlier = evaluations()
        wait_until("the rules are evaluated", lambda: not evaluations() & earlier)
        rules = [rule for group in self.get("rules")["groups"] for rule in group["rules"]]
        assert {rule["health"] for rule in rules} == {"ok"}, rules
        return {rule["name"] for rule in rules if rule["alerts"]}

    def wait_alerts(self, *names: str, without: Sequence[str] = (), seconds: float = 30) -> None:
        """Wait until all `names`, and none of `without`, are pending or firing."""
        try:
            wait_until(
                f"{names} without {without}",
                lambda: self.alerts() & {*names, *without} == {*names},
                seconds,
            )
        except Overdue as error:
            error.add_note(f"active: {self.get('alerts')}")
            raise


@contextmanager
def scraping(
    root: Path, targets: Targets, namespaces: Sequence[str] = ("",)
) -> Iterator[Prometheus]:
    """Run Prometheus in a directory under `root`."""
    directory, address = root / "prometheus", f"127.0.0.1:{free_port()}"
    directory.mkdir()
    shutil.copy(RULES, directory)
    write_configuration(directory, targets, namespaces)
    # Debian changes the defaults of both paths.
    paths = "--config.file=prometheus.yml", "--storage.tsdb.path=data"
    command = [program("prometheus"), *paths, f"--web.listen-address={address}"]
    with serving(command, directory) as process:
        prometheus = Prometheus(directory, address, process)
        prometheus.wait_scraped(len(namespaces) * sum(map(len, targets.values())))
        yield prometheus
