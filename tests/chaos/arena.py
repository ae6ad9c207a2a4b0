"""Three members whose peer traffic passes through relays, configured to hit rare paths often."""

from __future__ import annotations

import os
import random
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.chaos.links import Links, Pair
from tests.chaos.load import Addresses
from tests.chaos.namespaces import Namespaces, NoNamespaces
from tests.cluster.harness import ROOT, Cluster, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError
from tests.waiting import wait_until

CONFIG = ROOT / "cluster-configs" / "chaos.toml"
SMALL_DISK_BYTES = 224 << 20
"""Room for a full-sized WAL segment and reserve, of 64 MiB each."""
STATUS_TIMEOUT_SECONDS = 1.0
HEALTHY_SECONDS = 60.0


class Arena:
    """The cluster and its network.

    `watched_revision()` is the revision all watchers have reached; compactions must not pass it.
    `small_disk` is the first member's own file system, if it has one. `due` holds the fatal log
    lines that an injected fault explains.
    """

    def __init__(
        self, root: Path, *, seed: int, small_disk: bool = True, namespaces: bool = False
    ) -> None:
        self.chance = random.Random(f"{seed} faults")
        self.cluster = Cluster(root, 3, {"config-file": str(CONFIG)})
        self.links: Links | Namespaces
        if namespaces:
            self.links = self._in_namespaces(Namespaces(self.processes, seed))
        else:
            self.links = Links(self.processes, seed)
        self.watched_revision: Callable[[], int] = lambda: 0
        self.root = root
        self.clock_file = root / "clock"
        self.due: set[str] = set()
        urls = {each.name: self.links.add(each.name, each.peer_url) for each in self.cluster}
        initial = ",".join(f"{name}={url}" for name, url in urls.items())
        for member in self.cluster:
            member.flags |= {
                "initial-cluster": initial,
                "initial-advertise-peer-urls": urls[member.name],
                "watch-progress-notify-interval": "1s",
                # Members compare hashes continuously, and an unexplained CORRUPT alarm is an
                # anomaly too.
                "corrupt-check-time": "1s",
                "compact-hash-check-enabled": "true",
                "compact-hash-check-time": "500ms",
            }
        self.peer_urls = urls
        self.small_disk = self._mount() if small_disk else None

    def _in_namespaces(self, network: Namespaces) -> Namespaces:
        try:
            for member in self.cluster:
                member.client_url, member.peer_url = network.place(member.name)
                member.command = (*network.prefix(member.name), *Member.command)  # type: ignore[misc]
        except NoNamespaces:
            network.close()
            raise
        return network

    def _mount(self) -> Path | None:
        """Mount a small tmpfs for the first member. Return None if that is not permitted."""
        place = self.root / "small-disk"
        place.mkdir(parents=True)
        options = f"size={SMALL_DISK_BYTES}"
        mount = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(place)]
        if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
            return None
        self.cluster[0].data_dir = place / "data"
        return place

    def close(self) -> None:
        """Raises AssertionError if a member has crashed."""
        try:
            self.cluster.end()
        finally:
            self.links.close()
            if self.small_disk is not None:
                subprocess.run(["umount", "-l", str(self.small_disk)], check=True, timeout=10)

    @property
    def names(self) -> list[str]:
        return [member.name for member in self.cluster]

    def addresses(self) -> Addresses:
        return Addresses({member.name: member.client_url for member in self.cluster})

    def processes(self) -> dict[str, int]:
        return {
            member.name: member.process.pid
            for member in self.cluster
            if member.process is not None and member.process.poll() is None
        }

    def known_leader(self) -> Member | None:
        """The member that promptly reports itself as leader."""
        for member in self.cluster.running():
            with suppress(ApiError, *NO_RESPONSE):
                status = self.call(member, "maintenance/status", {}, STATUS_TIMEOUT_SECONDS)
                if status.get("leader", "0") == status["header"]["member_id"]:
                    return member
        return None

    def leader(self) -> Member:
        """The known leader, or else a random member, because a fault needs a victim."""
        return self.known_leader() or self.random_member()

    def random_member(self) -> Member:
        return self.chance.choice(self.cluster.members)

    def follower(self) -> Member:
        return self.chance.choice(self.others(self.leader()))

    def others(self, member: Member) -> list[Member]:
        return [each for each in self.cluster if each is not member]

    def pairs(self, one: Sequence[str], other: Sequence[str]) -> list[Pair]:
        """All links from a member of the first list to one of the second."""
        return [(a, b) for a in one for b in other if a != b]

    def both_ways(self, one: Sequence[str], other: Sequence[str]) -> list[Pair]:
        return [*self.pairs(one, other), *self.pairs(other, one)]

    def start(self) -> None:
        self.cluster.start()

    def wait_healthy(self) -> None:
        """Start the members that are down, and wait until all serve linearizable reads."""

        def are_healthy() -> bool:
            # A member may still be exiting because of the last fault. `close` reports any other.
            for member in self.cluster:
                if not member.running:
                    member.start()
            return all(member.client.healthy() for member in self.cluster)

        wait_until("all members are healthy", are_healthy, HEALTHY_SECONDS)

    def call(self, member: Member, path: str, body: dict[str, Any], seconds: float = 15.0) -> Any:
        client = member.connect(seconds)
        try:
            return client.call(path, body)
        finally:
            client.close()

    def call_with_retry(self, member: Member, path: str, body: dict[str, Any], what: str) -> Any:
        """Retry a request until the cluster responds."""
        responses: list[Any] = []

        def responded() -> bool:
            responses.append(self.call(member, path, body))
            return True

        wait_until(what, responded, HEALTHY_SECONDS)
        return responses[0]
