"""Each test runs on this environment's backport, and on Django 6 in `DJANGO_PYTHON`."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.cluster.conftest import alone, new_cluster
from tests.cluster.harness import free_port
from tests.waiting import wait_until

__all__ = ["alone", "new_cluster"]


class Project:
    def __init__(self, python: str, home: Path, stack: ExitStack) -> None:
        self.python, self.home, self._stack = python, home, stack
        self.options: dict[str, object] = {}
        self.variables: dict[str, str] = {}

    def environment(self, **extra: str) -> dict[str, str]:
        return os.environ | {
            "PYTHONPATH": str(Path(__file__).with_name("project")),
            "DJANGO_SETTINGS_MODULE": "settings",
            "PROJECT_HOME": str(self.home),
            "OPTIONS": json.dumps(self.options),
            **self.variables,
            **extra,
        }

    def run(self, *arguments: str, **extra: str) -> subprocess.CompletedProcess[str]:
        options = {"env": self.environment(**extra), "cwd": self.home, "timeout": 60}
        command = [self.python, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False, **options)

    def enqueue(self, task: str, *arguments: str) -> str:
        return self._drive("enqueue", task, *arguments)

    def reach(self, task_id: str, status: str) -> dict[str, Any]:
        return self._drive("reach", task_id, status)

    def call(self, function: str, *arguments: str, **extra: str) -> str:
        """Run a function of a module in `project/`, and return what it has printed."""
        done = self.run("-m", "drive", "call", function, *arguments, **extra)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def manage(self, *arguments: str, **extra: str) -> subprocess.CompletedProcess[str]:
        return self.run("-m", "django", *arguments, **extra)

    def migrate(self, **extra: str) -> None:
        for database in ("default", "other"):
            done = self.manage("migrate", "--skip-checks", f"--database={database}", **extra)
            assert done.returncode == 0, done.stderr

    def _drive(self, *arguments: str) -> Any:
        done = self.run("-m", "drive", *arguments)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def start(self, *arguments: str, **extra: str) -> subprocess.Popen[bytes]:
        command = [self.python, "-m", *arguments]
        process = subprocess.Popen(command, env=self.environment(**extra), cwd=self.home)
        self._stack.callback(self._stack.enter_context(process).terminate)
        return process

    def worker(self, *arguments: str, **extra: str) -> subprocess.Popen[bytes]:
        return self.start("django", "esker_worker", "--drain=1", *arguments, **extra)

    def notes(self) -> list[str]:
        file = self.home / "notes"
        return file.read_text().splitlines() if file.exists() else []

    def wait_for_note(self, note: str, times: int = 1) -> None:
        wait_until(note, lambda: self.notes().count(note) >= times)


@pytest.fixture(params=["backport", "django6"])
def new_project(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Project]:
    """The project before its first `migrate`."""
    python = sys.executable if request.param == "backport" else os.environ.get("DJANGO_PYTHON")
    if not python:
        pytest.skip("DJANGO_PYTHON does not name a Python with Django 6; see .ci/lib.sh")
    with ExitStack() as stack:
        yield Project(python, tmp_path, stack)


@pytest.fixture
def project(new_project: Project) -> Project:
    new_project.migrate()
    return new_project


@pytest.fixture
def postgresql() -> Iterator[dict[str, object]]:
    """The settings of a database on a new server."""
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("PostgreSQL is missing")
    user, port = None if os.geteuid() else "nobody", free_port()
    with TemporaryDirectory() as data:  # That user cannot enter pytest's directories.
        if user:
            shutil.chown(data, user)
        run = partial(subprocess.run, user=user, cwd=data, check=True, stdout=subprocess.DEVNULL)
        run([initdb, "--username=postgres", "--auth=trust", "--no-sync", data])
        control = [initdb.with_name("pg_ctl"), "--pgdata", data, "--log", f"{data}/log"]
        run([*control, "start", f"--options=-h 127.0.0.1 -p {port} -k {data}"])
        try:
            yield {
                "ENGINE": "django.db.backends.postgresql",
                **{"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": port},
            }
        finally:
            run([*control, "stop", "--mode=immediate"])
