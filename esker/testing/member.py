"""One member of a test cluster, and the faults that it can be given."""

from __future__ import annotations

import os
import signal
import tempfile
import time
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from esker.client import BlockingClient, connect_blocking, messages, rpcs
from esker.node.net import partition
from esker.process.launcher import MemberProcess
from esker.snapshots.download import download
from esker.testing.awaitable import Fault, in_thread
from esker.testing.ports import HOST, free_port

START_SECONDS = 60.0
"""How long a member may take to start or to respond. Generous, because CI machines are busy."""


class StartFailed(Exception):
    """A member did not start. The message includes the tail of its log."""


class Restorable(Protocol):
    def restore(self, snapshot: str | Path, *, bump: bool = True) -> None: ...


class Member(MemberProcess):
    """One member. Point your client at `host` and `port`, which survive restarts."""

    host = HOST
    cluster: Restorable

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
    def is_cut_off(self) -> bool:
        """Whether it is paused or isolated."""
        return self._paused or self._partition_file.exists()

    @property
    def aio(self) -> AsyncMember:
        return AsyncMember(self)

    def start(self) -> None:
        """Start the member on its existing data and wait until it serves clients."""
        self.begin_start()
        self.finish_start()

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
        with self.admin_client() as client:
            for lease in ids or [each.ID for each in client.call(rpcs.LEASE_LEASES).leases]:
                client.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest(lease))

    def compact(self) -> int:
        """Discard all history before the current revision, and return that revision."""
        with self.admin_client() as client:
            return client.compact(physical=True)

    def snapshot(self) -> Path:
        """Save a snapshot with every acknowledged write. The file is deleted with the cluster."""
        path = Path(tempfile.mkdtemp(prefix="snapshot-", dir=self.directory), "snapshot.db")
        with self.admin_client() as client:
            client.get(b"\0")  # A follower may not have applied the last writes yet.
            download(client, str(path))
        return path

    def restore(self, snapshot: str | Path, *, bump: bool = True) -> None:
        """Restore this member's whole cluster; see `Cluster.restore`."""
        self.cluster.restore(snapshot, bump=bump)

    def isolate(self) -> None:
        self._partition_file.touch()
        deadline = time.monotonic() + START_SECONDS
        while self.running and not self._paused and not self._partition_file.stat().st_size:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.name} has not closed its peer connections")
            time.sleep(partition.POLL_SECONDS / 2)

    def reconnect(self) -> None:
        self._partition_file.unlink(missing_ok=True)

    def admin_client(self) -> BlockingClient:
        return connect_blocking(self.client_url, timeout=START_SECONDS)

    def begin_start(self) -> None:
        self.launch({partition.VARIABLE: str(self._partition_file)})

    def finish_start(self) -> None:
        if not self.wait_until(lambda progress: progress.is_serving, START_SECONDS):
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
