"""Real members of esker for the tests of your program.

    with Cluster() as cluster:
        client = etcd3gw.client(host=cluster[0].host, port=cluster[0].port)

A member is a child process on free ports of the loopback interface, with its data in a temporary
directory. It starts in about 0.3 seconds, and it ends with your program, even if your program is
killed. pytest has the fixtures `esker_member` and `esker_cluster` for this (`esker.pytest_plugin`).
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

START_SECONDS = 60.0
"""On a busy machine, a member may take this long to start or to answer."""
ATTEMPTS_MAX = 4
"""A port is free when it is chosen, but another process can take it before the member starts."""
PORTS = range(20_000, 32_000)
"""Below the ports that systems give to outgoing connections, so a stopped member keeps its port."""
EVERYTHING = b64encode(b"\0").decode()
"""As the key and the end of a range, it means all keys."""


class StartFailed(Exception):
    """Raised when a member does not start. The text has the end of its log."""


class CallFailed(Exception):
    """Raised when a member refuses a request."""


class Member:
    """One member and its process.

    Give `host` and `port` to your client. They stay the same when the member starts again.
    """

    host = "127.0.0.1"

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.port = _free_port()
        self.peer_port = _free_port()
        self.flags: dict[str, str] = {}
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self._paused = False
        directory.mkdir()

    @property
    def endpoint(self) -> str:
        """The address as `host:port`."""
        return f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        return f"http://{self.endpoint}"

    @property
    def running(self) -> bool:
        """Whether the process exists. It does while the member is paused, too."""
        return self._process is not None and self._process.poll() is None

    def log(self) -> str:
        """Return the log of the member since its first start."""
        path = self._directory / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def start(self) -> None:
        """Start the member with its present data, and wait until it serves clients."""
        self._wait_ready(self._launch())

    def stop(self) -> None:
        """Stop the member in order, with SIGTERM. Its data stay."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the member, as a crash does. Its data stay."""
        self._end(signal.SIGKILL)

    def restart(self) -> None:
        """Kill the member, and start it again with its data. Its clients lose their connections."""
        self.kill()
        self.start()

    def pause(self) -> None:
        """Cut the member off: connections to it stay open, but it answers nothing. After some
        seconds, the other members of a cluster elect another leader.
        """
        self._signal(signal.SIGSTOP)
        self._paused = True
        # The signal takes effect a moment later, and until then the member could still answer.
        # macOS has `waitid` only from Python 3.13 on.
        if self._process is not None and self.running and hasattr(os, "waitid"):
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        """Let a paused member go on."""
        self._signal(signal.SIGCONT)
        self._paused = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Cut the member off until the end of the block."""
        self.pause()
        try:
            yield
        finally:
            self.resume()

    def expire_leases(self, *ids: int) -> None:
        """End the leases with these ids now, or all leases without an id.

        The effect is that of a lease whose time is over: its keys are deleted, watchers get the
        events, and a renewal finds no lease.
        """
        found = ids or [int(lease["ID"]) for lease in self.call("lease/leases").get("leases", [])]
        for lease in found:
            self.call("lease/revoke", ID=str(lease))

    def call(self, path: str, **fields: object) -> dict[str, Any]:
        """Send a request to a path of the JSON API, such as `kv/range`, and return the answer.

        Raises CallFailed if the member refuses the request, and OSError if it does not answer.
        """
        from http.client import HTTPConnection

        connection = HTTPConnection(self.host, self.port, timeout=START_SECONDS)
        try:
            connection.request("POST", f"/v3/{path}", json.dumps(fields))
            response = connection.getresponse()
            answer: dict[str, Any] = json.loads(response.read())
        finally:
            connection.close()
        if response.status != 200:
            raise CallFailed(answer.get("message", str(response.status)))
        return answer

    def _launch(self) -> socket.socket:
        """Start the process, and return the socket on which it will say that it is ready."""
        assert not self.running, f"{self.name} is already running"
        arguments = {
            "name": self.name,
            "data-dir": str(self._directory / "data"),
            "listen-client-urls": self.url,
            "advertise-client-urls": self.url,
            "listen-peer-urls": f"http://{self.host}:{self.peer_port}",
            "initial-advertise-peer-urls": f"http://{self.host}:{self.peer_port}",
            **self.flags,
        }
        ready = self._directory / "ready"
        ready.unlink(missing_ok=True)
        messages = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        messages.bind(str(ready))
        environment = {name: text for name, text in os.environ.items() if name[:5] != "ETCD_"}
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "esker.testing"]
                + [f"--{name}={text}" for name, text in arguments.items()],
                env={**environment, "NOTIFY_SOCKET": str(ready)},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                # Ctrl-C in the terminal is for the tests, which then end the member.
                process_group=0,
            )
        return messages

    def _wait_ready(self, messages: socket.socket) -> None:
        deadline = time.monotonic() + START_SECONDS
        with messages:
            messages.settimeout(0.1)
            while self.running and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    messages.recv(64)
                    return
        last = "\n".join(self.log().splitlines()[-10:])
        state = "does not become ready" if self.running else "ended"
        raise StartFailed(f"{self.name} {state}:\n{last}")

    def _signal(self, number: signal.Signals) -> None:
        assert self._process is not None, f"{self.name} was never started"
        if self.running:
            self._process.send_signal(number)

    def _end(self, number: signal.Signals) -> None:
        if self._process is None:
            return
        if self._paused:
            self.resume()
        self._signal(number)
        try:
            self._process.wait(START_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()


class Cluster:
    """A new cluster of one or more members. The `with` block starts and ends them.

    `flags` are flags for all members, with `_` for `-`: `Cluster(3, quota_backend_bytes=16 << 20)`.
    """

    def __init__(self, size: int = 1, **flags: object) -> None:
        self._size = size
        self._flags = {name.replace("_", "-"): str(value) for name, value in flags.items()}
        self._directory: Path | None = None
        self.members: list[Member] = []

    def __getitem__(self, number: int) -> Member:
        return self.members[number]

    def __iter__(self) -> Iterator[Member]:
        return iter(self.members)

    def __len__(self) -> int:
        return self._size

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @property
    def endpoints(self) -> str:
        """The addresses of all members, as `eskerctl --endpoints` takes them."""
        return ",".join(member.endpoint for member in self.members)

    def start(self) -> None:
        """Start a new cluster without data, and wait until all members serve clients."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            try:
                self._start()
            except StartFailed as error:
                self.end()
                if attempt == ATTEMPTS_MAX or "Address already in use" not in str(error):
                    raise
            except BaseException:
                self.end()
                raise
            else:
                return

    def end(self) -> None:
        """End all members, and delete their data."""
        for member in self.members:
            member.kill()
        self.members = []
        if self._directory is not None:
            shutil.rmtree(self._directory)
            self._directory = None

    def leader(self) -> Member:
        """Wait until the cluster has a leader, and return it. Paused members are not asked.

        Raises CallFailed while authentication is on.
        """
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            for member in self.members:
                if member._paused:
                    continue
                with suppress(OSError):
                    status = member.call("maintenance/status")
                    if status.get("leader") == status["header"]["member_id"]:
                        return member
            time.sleep(0.05)
        raise TimeoutError(f"no leader within {START_SECONDS:g} s")

    def clear(self) -> None:
        """Delete everything that a test has left, and start the members that do not run.

        This takes some milliseconds, and the revision goes on from its present number. If a test
        has enabled authentication, added or removed members, or raised an alarm, a new cluster
        starts instead, with other ports.
        """
        for member in self.members:
            if member.running:
                member.resume()
            else:
                member.start()
        try:
            empty = self._delete_all(self.leader())
        except (OSError, CallFailed):
            empty = False
        if not empty:
            self.end()
            self.start()

    def _start(self) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="esker-test-"))
        for number in range(1, self._size + 1):
            self.members.append(Member(f"n{number}", self._directory / f"n{number}"))
        initial = ",".join(
            f"{member.name}=http://{member.host}:{member.peer_port}" for member in self.members
        )
        for member in self.members:
            own = {"initial-cluster": initial, "initial-cluster-token": self._directory.name}
            member.flags = {**own, **self._flags}
        starting = [(member, member._launch()) for member in self.members]
        for member, messages in starting:
            member._wait_ready(messages)

    def _delete_all(self, member: Member) -> bool:
        """Delete keys, leases, users and roles, and reset the quota. Return whether this makes the
        cluster empty.
        """
        found = member.call("cluster/member/list")["members"]
        if sorted(each.get("name", "") for each in found) != [each.name for each in self.members]:
            return False
        if member.call("maintenance/alarm").get("alarms"):
            return False
        member.call("maintenance/quota", action="RESET")
        member.expire_leases()
        member.call("kv/deleterange", key=EVERYTHING, range_end=EVERYTHING)
        for user in member.call("auth/user/list").get("users", []):
            member.call("auth/user/delete", name=user)
        for role in member.call("auth/role/list").get("roles", []):
            member.call("auth/role/delete", role=role)
        for each in self.members:
            # This read waits until the member has applied the requests above.
            each.call("kv/range", key=EVERYTHING)
        return True


def _free_port() -> int:
    """Return a port of the loopback interface on which no process listens."""
    for port in random.SystemRandom().sample(PORTS, 1000):
        with socket.socket() as probe, suppress(OSError):
            probe.bind((Member.host, port))
            return port
    raise StartFailed("no free port on the loopback interface")


def _end_with_standard_input() -> None:
    """End this process as soon as the other end of its standard input is closed. This happens when
    the process that has started the member ends for any reason.
    """
    while os.read(0, 1):
        pass
    os._exit(1)


def _main() -> None:
    """Run a member that ends with its standard input."""
    from esker.node.__main__ import main

    threading.Thread(target=_end_with_standard_input, daemon=True).start()
    main()


if __name__ == "__main__":
    _main()
