"""A cluster for a test: starts it, empties it and restores it."""

from __future__ import annotations

import shutil
import tempfile
import time
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Self

from esker.client import Error, Unavailable, messages, rpcs
from esker.process.launcher import as_flags, initial_cluster
from esker.testing.awaitable import Fault, in_thread
from esker.testing.member import START_SECONDS, Member, StartFailed

ATTEMPTS_MAX = 4
"""Start attempts per cluster: another process can grab a free port before the member binds it."""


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
                if member.is_cut_off:
                    continue
                with suppress(Unavailable), member.admin_client() as client:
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
        return Fault(begin=member.isolate, end=member.reconnect)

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
                member.reconnect()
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
            member.reconnect()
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
        for member in self.members:
            member.begin_start()
        for member in self.members:
            member.finish_start()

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
        with member.admin_client() as client:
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
            with each.admin_client() as client:
                client.get(b"\0")  # A linearizable read waits until the deletions are applied.
        return True
