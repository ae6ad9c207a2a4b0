"""Runs unmodified Patroni, from the PATH, with its PostgreSQL servers."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path

import pytest
import yaml

from tests.cluster.harness import Cluster, free_port
from tests.cluster.json_client import Client
from tests.waiting import wait_until

PATRONI = shutil.which("patroni")
# Debian installs the PostgreSQL binaries outside PATH.
PATH = os.pathsep.join([*map(str, Path("/usr/lib/postgresql").glob("*/bin")), os.environ["PATH"]])
INITDB = shutil.which("initdb", path=PATH)
USER = "postgres" if os.getuid() == 0 else None
START_SECONDS = 60.0


class Node:
    """Patroni and its PostgreSQL server, both on loopback. `timing` is for a new cluster."""

    def __init__(self, name: str, root: Path, stores: list[str]) -> None:
        self.name = name
        self._root = root
        self._server = f"127.0.0.1:{free_port()}"
        self._api = Client(f"http://127.0.0.1:{free_port()}")
        self._log = root / f"{name}.log"
        self._log.touch()
        self._settings = root / f"{name}.yml"
        self._stores = stores
        self.timing = {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}  # That is the minimum `ttl`.
        self._process: subprocess.Popen[bytes] | None = None

    def _configuration(self) -> dict[str, object]:
        api = self._api.url.removeprefix("http://")
        postgres = {"username": "postgres"}
        return {
            "scope": "main",
            "name": self.name,
            "etcd3": {"hosts": [url.removeprefix("http://") for url in self._stores]},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {
                "dcs": self.timing,
                "initdb": [{"auth": "trust"}, "no-sync"],
            },
            "postgresql": {
                "listen": self._server,
                "connect_address": self._server,
                "data_dir": str(self._root / self.name),
                "pgpass": str(self._root / f"{self.name}.pgpass"),
                "authentication": {"superuser": postgres, "replication": postgres},
                "parameters": {"unix_socket_directories": str(self._root)},
            },
        }

    def start(self) -> None:
        self._settings.write_text(yaml.safe_dump(self._configuration()))
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [str(PATRONI), str(self._settings)],
                cwd=self._root,
                env={**os.environ, "PATH": PATH},
                user=USER,
                group=USER,
                extra_groups=USER and [],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def stop(self) -> None:
        """Shut both down gracefully. Patroni releases the leader lock."""
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(START_SECONDS)

    def crash(self) -> None:
        """Kill both. Patroni holds the leader lock until its lease expires."""
        if self._process is None:
            return
        self._process.kill()
        self._process.wait()
        running = self._root / self.name / "postmaster.pid"
        if running.exists():
            # The single-user server that initdb runs writes its PID as a negative number.
            os.kill(abs(int(running.read_text().split()[0])), signal.SIGQUIT)
            wait_until("PostgreSQL has ended", lambda: not running.exists())

    def wait(self, role: str) -> None:
        """Wait until Patroni reports its server as `primary` or `replica`."""

        def reached() -> bool:
            assert self._process is not None
            assert self._process.poll() is None, f"Patroni ended:\n{self.log()}"
            return self._api.send("GET", f"/{role}")[0] == HTTPStatus.OK

        wait_until(f"{self.name} is the {role}", reached, START_SECONDS)
        if role == "primary":
            # Patroni reports this slightly before PostgreSQL accepts writes.
            recovering = "select pg_is_in_recovery()"
            wait_until(f"{self.name} accepts writes", lambda: self.sql(recovering) == "f")

    def sql(self, statement: str) -> str:
        host, port = self._server.split(":")
        command = ["psql", f"host={host} port={port} user=postgres", "-XqtAc", statement]
        printed = subprocess.run(command, capture_output=True, text=True, check=True, timeout=30)
        return printed.stdout.strip()

    def wait_rows(self, count: int) -> None:
        def counted() -> bool:
            return self.sql("select count(*) from numbers") == str(count)

        wait_until(f"{self.name} has {count} rows", counted)

    def log(self) -> str:
        return self._log.read_text(errors="replace")


@pytest.fixture
def nodes(cluster: Cluster) -> Iterator[list[Node]]:
    """Two nodes that are not started. The user `postgres` cannot reach `tmp_path`."""
    stores = [member.client_url for member in cluster]
    with tempfile.TemporaryDirectory() as directory:
        nodes = [Node(name, Path(directory), stores) for name in ("pg1", "pg2")]
        if USER:
            shutil.chown(directory, USER, USER)
        yield nodes
        for node in nodes:
            print(node.log())
            node.crash()


def leadership(cluster: Cluster) -> tuple[bytes, int]:
    """The name of Patroni's leader, and the revision at which it became the leader."""
    row = cluster.running()[0].client.get(b"/service/main/leader")
    assert row is not None
    return row.value, row.create_revision
