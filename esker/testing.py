"""Real esker members for your program's tests.

    with Cluster() as cluster, esker.connect_blocking(cluster.endpoints) as kv:
        kv.put("color", "red")

Each member is a child process on free loopback ports, with its data in a temporary directory. It
starts in about a second and exits with your program, even if your program is killed. Under pytest,
use the `esker_member` and `esker_cluster` fixtures (`esker.pytest_plugin`).

The methods block. In an async test, await their counterparts: `await member.aio.restart()`.
"""

from __future__ import annotations

import atexit
import itertools
import os
import random
import shutil
import signal
import socket
import tempfile
import time
import warnings
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from esker.awaitable import Fault, in_thread
from esker.client import BlockingClient, Error, Unavailable, connect_blocking, messages, rpcs
from esker.launcher import MemberProcess, as_flags, initial_cluster
from esker.node.net import partition
from esker.snapshots.download import download

HOST = "127.0.0.1"
START_SECONDS = 60.0
"""How long a member may take to start or to respond. Generous, because CI machines are busy."""
ATTEMPTS_MAX = 4
"""Start attempts per cluster: another process can grab a free port before the member binds it."""
PORTS = range(22_400, 32_000)
"""Below the ephemeral range, so that no outgoing connection takes the port of a stopped member, and
between the fixed ports of a local cluster's second and third members (22379 and 32379).
"""
RESERVED_MAX = 64
"""How many ports a process keeps reserved. Each takes a file descriptor."""

_reservations: deque[socket.socket] = deque()


class StartFailed(Exception):
    """A member did not start. The message includes the tail of its log."""


class Member(MemberProcess):
    """One member. Point your client at `host` and `port`, which survive restarts."""

    host = HOST
    cluster: Cluster

    def __init__(self, name: str, directory: Path) -> None:
        super().__init__(
            name,
            client_url=f"http://{HOST}:{free_port()}",
            peer_url=f"http://{HOST}:{free_port()}",
            data_dir=directory / "data",
            log_path=directory / "log",
        )
        self.directory = directory
        self._paused = False
        self._partition_file = directory / "isolated"
        directory.mkdir(parents=True, exist_ok=True)

    @property
    def port(self) -> int:
        return urlsplit(self.client_url).port or 0

    @property
    def peer_port(self) -> int:
        return urlsplit(self.peer_url).port or 0

    @property
    def endpoint(self) -> str:
        """The client address as `host:port`."""
        return f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        return self.client_url

    @property
    def aio(self) -> AsyncMember:
        return AsyncMember(self)

    def start(self) -> None:
        """Start the member on its existing data and wait until it serves clients."""
        self._wait_ready(self._launch_with_notify_socket())

    def stop(self) -> int:
        """Shut the member down gracefully and return its exit code. Its data is kept."""
        if self._paused:
            self.resume()
        return super().stop()

    def kill(self) -> None:
        """Kill the member, as a crash would. Its data is kept."""
        super().kill()
        self._paused = False

    def restart(self) -> None:
        """Kill the member and start it again. Its clients lose their connections."""
        self.kill()
        self.start()

    def pause(self) -> None:
        """Freeze the member with SIGSTOP: its connections stay open, but it does not respond.

        If it was the leader, the other members elect a new one within a few seconds.
        """
        self.send_signal(signal.SIGSTOP)
        self._paused = True
        # Signals are asynchronous, and the member could still respond until this one is delivered.
        # macOS has `waitid` only since Python 3.13.
        if self.process is not None and self.running and hasattr(os, "waitid"):
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        """Let a paused member continue."""
        self.send_signal(signal.SIGCONT)
        self._paused = False

    def paused(self) -> Fault:
        """Pause the member for the duration of a `with` or `async with` block."""
        return Fault(begin=self.pause, end=self.resume)

    def expire_leases(self, *ids: int) -> None:
        """Expire the given leases immediately, or all leases if no ID is given.

        As with a real expiry, their keys are deleted, watchers see the events, and keep-alives
        fail.
        """
        with self._connect() as client:
            for lease in ids or [each.ID for each in client.call(rpcs.LEASE_LEASES).leases]:
                client.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest(lease))

    def compact(self) -> int:
        """Discard all history before the current revision, and return that revision."""
        with self._connect() as client:
            return client.compact(physical=True)

    def snapshot(self) -> Path:
        """Save a snapshot with every acknowledged write. The file is deleted with the cluster."""
        path = Path(tempfile.mkdtemp(prefix="snapshot-", dir=self.directory), "snapshot.db")
        with self._connect() as client:
            client.get(b"\0")  # A follower may not have applied the last writes yet.
            download(client, str(path))
        return path

    def restore(self, snapshot: str | Path, *, bump: bool = True) -> None:
        """Restore this member's whole cluster; see `Cluster.restore`."""
        self.cluster.restore(snapshot, bump=bump)

    def _isolate(self) -> None:
        self._partition_file.touch()
        deadline = time.monotonic() + START_SECONDS
        while self.running and not self._paused and not self._partition_file.stat().st_size:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.name} has not closed its peer connections")
            time.sleep(partition.POLL_SECONDS / 2)

    def _reconnect(self) -> None:
        self._partition_file.unlink(missing_ok=True)

    def _connect(self) -> BlockingClient:
        return connect_blocking(self.client_url, timeout=START_SECONDS)

    def _launch_with_notify_socket(self) -> socket.socket:
        """Start the process and return the socket on which it reports readiness (sd_notify)."""
        path = self.directory / "ready"
        path.unlink(missing_ok=True)
        notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        notifications.bind(str(path))
        self.launch({"NOTIFY_SOCKET": str(path), partition.VARIABLE: str(self._partition_file)})
        return notifications

    def _wait_ready(self, notifications: socket.socket) -> None:
        deadline = time.monotonic() + START_SECONDS
        with notifications:
            notifications.settimeout(0.1)
            while self.running and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    notifications.recv(64)
                    return
        state = "did not become ready" if self.running else "exited"
        raise StartFailed(f"{self.name} {state}:\n{self.log_tail(10)}")


class AsyncMember:
    """The blocking methods of a `Member`, as coroutines."""

    def __init__(self, member: Member) -> None:
        self.start, self.stop = in_thread(member.start), in_thread(member.stop)
        self.kill, self.restart = in_thread(member.kill), in_thread(member.restart)
        self.pause, self.resume = in_thread(member.pause), in_thread(member.resume)
        self.snapshot, self.restore = in_thread(member.snapshot), in_thread(member.restore)
        self.expire_leases = in_thread(member.expire_leases)
        self.compact = in_thread(member.compact)


class AsyncCluster:
    """The blocking methods of a `Cluster`, as coroutines."""

    def __init__(self, cluster: Cluster) -> None:
        self.start, self.end = in_thread(cluster.start), in_thread(cluster.end)
        self.leader, self.clear = in_thread(cluster.leader), in_thread(cluster.clear)
        self.snapshot, self.restore = in_thread(cluster.snapshot), in_thread(cluster.restore)
        self.compact = in_thread(cluster.compact)


class Cluster:
    """A new cluster of one or more members, started and torn down by `with` or `async with`.

    Keyword arguments become flags of every member, with `_` for `-`:
    `Cluster(3, quota_backend_bytes=16 << 20)`.
    """

    member_class = Member

    def __init__(self, size: int = 1, **flags: object) -> None:
        self._size = size
        self._flags = as_flags(flags)
        self._temporary: Path | None = None
        self._bumped_revision = 0
        self.members: list[Member] = []

    def __getitem__(self, number: int) -> Member:
        return self.members[number]

    def __iter__(self) -> Iterator[Member]:
        return iter(self.members)

    def __len__(self) -> int:
        return len(self.members) or self._size

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.end()

    async def __aenter__(self) -> Self:
        await Fault(begin=self.start, end=self.end).__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aio.end()

    @property
    def aio(self) -> AsyncCluster:
        return AsyncCluster(self)

    @property
    def endpoints(self) -> str:
        """All client addresses, in the format of `eskerctl --endpoints`."""
        return ",".join(member.endpoint for member in self.members)

    def start(self) -> Self:
        """Start an empty cluster and wait until all members serve clients."""
        attempt = 1
        while True:
            try:
                self._start()
            except BaseException as error:
                self.end()
                port_taken = isinstance(error, StartFailed) and "already in use" in str(error)
                if not port_taken or attempt == ATTEMPTS_MAX:
                    raise
                attempt += 1
                warnings.warn("a port was taken; starting the cluster again", stacklevel=2)
            else:
                return self

    def end(self) -> None:
        """Kill all members and delete their temporary directory."""
        for member in self.members:
            member.kill()
        if self._temporary is not None:
            shutil.rmtree(self._temporary)
            self._temporary = None
            self.members = []

    def leader(self) -> Member:
        """Wait until the cluster has a leader that is neither paused nor isolated, and return it.

        Raises LoginRequired while authentication is enabled.
        """
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            for member in self.members:
                if member._paused or member._partition_file.exists():
                    continue
                with suppress(Unavailable), member._connect() as client:
                    status = client.with_options(retry_timeout=0).call(rpcs.STATUS)
                    if status.leader == status.header.member_id:
                        return member
            time.sleep(0.05)
        raise TimeoutError(f"no leader within {START_SECONDS:g} s")

    def isolated(self, member: Member) -> Fault:
        """Cut a member off from its peers for the duration of a `with` or `async with` block.

        Its clients still reach it. If it was the leader, the others elect a new one.
        """
        if member not in self.members:
            raise ValueError(f"{member!r} is not a member of this cluster")
        return Fault(begin=member._isolate, end=member._reconnect)

    def compact(self) -> int:
        """See `Member.compact`."""
        return self.leader().compact()

    def snapshot(self) -> Path:
        """See `Member.snapshot`."""
        return self.leader().snapshot()

    def restore(self, snapshot: str | Path, *, bump: bool = True) -> None:
        """Kill all members, and start a new cluster from a snapshot at the same endpoints.

        With `bump`, as in `eskerctl snapshot restore`, revisions continue above all earlier ones
        and the history is compacted. Without it, they continue from the snapshot's. A file that
        cannot be restored leaves the cluster as it is.
        """
        assert self._temporary is not None, "the cluster has not been started"
        with tempfile.TemporaryDirectory(dir=self._temporary) as staging:
            token = Path(staging).name
            with ThreadPoolExecutor(1) as thread:  # This one may already run an event loop.
                thread.submit(self._restore_into, Path(staging), str(snapshot), bump).result()
            for member in self.members:
                member.kill()
                member._reconnect()
                member.flags["initial-cluster-token"] = token
                shutil.rmtree(member.data_dir)
                Path(staging, member.name).rename(member.data_dir)
        self._start_members()

    def clear(self) -> None:
        """Delete everything that a test left behind, and restart any member that is down.

        This takes a few milliseconds and does not reset the revision. If the test enabled
        authentication, changed the membership or raised an alarm, a new cluster is started
        instead, on different ports.
        """
        for member in self.members:
            member._reconnect()
            if member.running:
                member.resume()
            else:
                member.start()
        try:
            empty = self._delete_all(self.leader())
        except (TimeoutError, Error):
            empty = False
        if not empty:
            self.end()
            self.start()

    def _create_members(self, root: Path, token: str) -> None:
        """Create members n1, n2, ... under `root`, without starting them."""
        names = (f"n{number}" for number in range(1, self._size + 1))
        self.members = [self.member_class(name, root / name) for name in names]
        bootstrap = {"initial-cluster": initial_cluster(self), "initial-cluster-token": token}
        for member in self.members:
            member.cluster, member.flags = self, bootstrap | self._flags

    def _start(self) -> None:
        self._temporary = Path(tempfile.mkdtemp(prefix="esker-test-"))
        self._create_members(self._temporary, token=self._temporary.name)
        if self._size == 1 and "initial-cluster" not in self._flags:
            # With this flag, a lone member would first listen for former peers.
            del self.members[0].flags["initial-cluster"]
        self._start_members()

    def _start_members(self) -> None:
        with ExitStack() as sockets:
            starting = [
                (member, sockets.enter_context(member._launch_with_notify_socket()))
                for member in self.members
            ]
            for member, notifications in starting:
                member._wait_ready(notifications)

    def _restore_into(self, root: Path, snapshot: str, bump: bool) -> None:
        """Create each member's data directory under `root`, whose name is the new token."""
        # Most test runs never restore, and these load the storage engine.
        from esker.node.files.restore import SAFE_BUMP, restore_snapshot
        from esker.snapshots.files import check_digest

        check_digest(snapshot, required=True)
        seen = self._bumped_revision
        for member in self.members:
            revision = restore_snapshot(
                snapshot,
                name=member.name,
                data_dir=str(root / member.name),
                wal_dir="",
                initial_cluster=initial_cluster(self),
                initial_cluster_token=root.name,
                initial_advertise_peer_urls=member.peer_url,
                bump_revision=SAFE_BUMP if bump else 0,
                seen_revision=seen,
            )
            self._bumped_revision = max(seen, revision)

    def _delete_all(self, member: Member) -> bool:
        """Delete keys, leases, users and roles, and reset the quota.

        Returns False if that is not enough to make the cluster as good as new.
        """
        with member._connect() as client:
            names = sorted(each.name for each in client.call(rpcs.MEMBER_LIST).members)
            if names != [each.name for each in self.members] or client.call(rpcs.ALARM).alarms:
                return False
            client.call(rpcs.QUOTA, messages.QuotaRequest(messages.QuotaAction.RESET))
            member.expire_leases()
            client.delete("", prefix=True)
            for user in client.call(rpcs.USER_LIST).users:
                client.call(rpcs.USER_DELETE, messages.AuthUserDeleteRequest(user))
            for role in client.call(rpcs.ROLE_LIST).roles:
                client.call(rpcs.ROLE_DELETE, messages.AuthRoleDeleteRequest(role))
        for each in self.members:
            with each._connect() as client:
                client.get(b"\0")  # A linearizable read waits until the deletions are applied.
        return True


def free_port() -> int:
    """Return an unused loopback port. A port is reused only after all others have been.

    Other processes that call this function skip the last RESERVED_MAX ports that it has returned.
    """
    for port in itertools.islice(_candidate_ports(), len(PORTS)):
        with socket.socket() as probe, suppress(OSError):
            probe.bind((HOST, port))
            _reserve(port)
            return port
    raise StartFailed("no free port on the loopback interface")


def _reserve(port: int) -> None:
    """Hold the UDP port of the same number as a lock, or raise OSError if another process does.

    Otherwise a second test run could take the port of a member that is stopped or still starting.
    """
    _release_ports(keep=RESERVED_MAX - 1)
    with ExitStack() as stack:
        lock = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        lock.bind((HOST, port))
        stack.pop_all()
    _reservations.append(lock)


@atexit.register
def _release_ports(keep: int = 0) -> None:
    while len(_reservations) > keep:
        _reservations.popleft().close()


@cache
def _candidate_ports() -> Iterator[int]:
    """Cycle through this process's share of PORTS. Workers of pytest-xdist get disjoint shares."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    share = PORTS[worker % workers :: workers]
    return itertools.cycle(random.SystemRandom().sample(share, len(share)))
