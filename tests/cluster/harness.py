"""Extends `esker.testing` with what only esker's own tests need.

That is a full API client, failpoints, and control over bootstrap: a cluster here is created without
being started, so that a test can change flags, addresses or the command first. Every wait has a
timeout, and `Cluster.report` shows the members' logs when a test fails.

A cluster survives the crash of a member, and so might a test. So `end` fails if a member has logged
a traceback, or has failed without the test waiting for its exit.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

from esker import testing
from esker.node.runtime.failpoint import EXIT_CODE
from esker.process.launcher import STOP_SECONDS
from esker.testing import free_port
from tests.cluster.json_client import Client
from tests.waiting import Overdue, wait_until

__all__ = ["PATIENT", "ROOT", "STOP_SECONDS", "Cluster", "Member", "free_port", "serving"]

START_SECONDS = 30.0
PATIENT = {"election-timeout": "50000", "initial-election-tick-advance": "false"}
"""Flags for a member whose timeouts outlast any wait in a test: it campaigns after 50 s and times
requests out after 105 s. Some other member has to win the first election.
"""
ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def serving(
    command: list[str], directory: Path, **environment: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run another project's server in `directory`. Errors in the block get the end of its log."""
    log = directory / "server.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=directory,
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        yield process
    except Exception as error:
        error.add_note(log.read_text(errors="replace")[-4000:])
        raise
    finally:
        process.kill()
        process.wait()


class Member(testing.Member):
    """A member with API clients. `token` authenticates the clients that are created afterwards.

    It may exit with one of `allowed_exits` at any time. Any other exit needs `wait_exit`.
    `environment` has variables for every start.
    """

    def __init__(self, name: str, directory: Path) -> None:
        super().__init__(name, directory)
        self.token = ""
        self.environment: dict[str, str] = {}
        self.allowed_exits = {0, EXIT_CODE}
        self._is_awaited = True
        self._unnoticed_exits: list[int] = []
        self._client: Client | None = None
        self._connections: list[Client] = []

    @property
    def client(self) -> Client:
        """The default client. It is replaced whenever the member exits."""
        if self._client is None:
            self._client = self.connect()
        return self._client

    def connect(self, timeout_seconds: float = 15.0) -> Client:
        """Return a client with its own connection. `end` closes it if the caller does not."""
        self._connections.append(Client(self.client_url, timeout_seconds, self.token))
        return self._connections[-1]

    @property
    def id(self) -> int:
        return int(self.client.status()["header"]["member_id"])

    @property
    def leads(self) -> bool:
        status = self.client.status()
        return int(status.get("leader", 0)) == int(status["header"]["member_id"])

    def start(self, *, failpoints: str = "", environment: Mapping[str, str] | None = None) -> None:
        """Start the member without waiting for it, because many tests expect it to fail.

        `failpoints` has the format of ESKER_FAILPOINTS.
        """
        self._record_exit()
        self.launch({"ESKER_FAILPOINTS": failpoints, **self.environment, **(environment or {})})
        self._is_awaited = False

    def kill(self) -> None:
        self._record_exit()
        super().kill()

    def _record_exit(self) -> None:
        code = None if self._is_awaited or self.process is None else self.process.poll()
        if code is not None and code not in self.allowed_exits:
            self._unnoticed_exits.append(code)

    def wait_exit(self, seconds: float = START_SECONDS + STOP_SECONDS) -> int:
        """The default allows for a member that has only just been started."""
        self._is_awaited = True
        if self._client is not None:
            self._client.close()
            self._client = None
        try:
            return super().wait_exit(seconds)
        except subprocess.TimeoutExpired as error:
            raise Overdue(f"{self.name} is still running after {seconds:g} s") from error

    def end(self) -> None:
        """Close all clients and kill the process. Then check that it has never crashed."""
        for client in self._connections:
            client.close()
        self.kill()
        log = self.log()
        assert "Traceback" not in log, f"{self.name}: {log[log.find('Traceback') :][:4000]}"
        assert not self._unnoticed_exits, (
            f"{self.name} exited with {self._unnoticed_exits}:\n{self.log_tail(20)}"
        )

    def wipe(self) -> None:
        """Delete the member's data."""
        assert not self.running, f"{self.name} is running"
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def wait_healthy(self, seconds: float = START_SECONDS) -> None:
        what = f"{self.name} is healthy"
        wait_until(what, lambda: not self.running or self.client.healthy(), seconds)
        assert self.running, f"{self.name} exited with {self.process and self.process.returncode}"


class Cluster(testing.Cluster):
    """Members n1, n2, ... under `root`. A `with` block kills them but does not start them."""

    member_class = Member
    members: list[Member]

    def __init__(
        self,
        root: Path,
        size: int = 3,
        flags: Mapping[str, object] | None = None,
        token: str = "test",
    ) -> None:
        super().__init__(size, **(flags or {}))
        self._create_members(root, token)

    def __enter__(self) -> Self:
        return self

    def start(self) -> Self:
        """Start the members that are down and wait until all are healthy."""
        for member in self.members:
            if not member.running:
                member.start()
        self.wait_healthy()
        return self

    def wait_healthy(self, seconds: float = START_SECONDS) -> None:
        for member in self.members:
            member.wait_healthy(seconds)

    def running(self) -> list[Member]:
        return [member for member in self.members if member.running]

    def wait_leader(self, seconds: float = START_SECONDS) -> Member:
        """Wait until all running members agree on a leader, and return it."""
        found: list[Member] = []

        def agreed() -> bool:
            states = {member.name: member.client.status() for member in self.running()}
            leaders = {int(status.get("leader", 0)) for status in states.values()}
            found[:] = [
                member
                for member in self.running()
                if {int(states[member.name]["header"]["member_id"])} == leaders
            ]
            return bool(found)

        wait_until("one leader known to all", agreed, seconds)
        return found[0]

    def followers(self) -> list[Member]:
        leader = self.wait_leader()
        return [member for member in self.running() if member is not leader]

    def wait_same_history(self, seconds: float = START_SECONDS) -> tuple[int, int, int]:
        """Wait until all running members report the same HashKV and revision, and return it."""
        hashes: set[tuple[int, int, int]] = set()

        def equal() -> bool:
            hashes.clear()
            hashes.update(member.client.hash_kv() for member in self.running())
            return len(hashes) == 1

        wait_until("equal HashKV on all members", equal, seconds)
        return hashes.pop()

    def end(self) -> None:
        with ExitStack() as stack:
            for member in self.members:
                stack.callback(member.end)

    def report(self, lines: int = 40) -> str:
        """The last lines of each log."""
        parts = []
        for member in self.members:
            state = "running" if member.running else f"exited: {member.process}"
            parts.append(f"--- {member.name} ({state})\n{member.log_tail(lines)}")
        return "\n".join(parts)
