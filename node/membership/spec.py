"""The cluster spec: the members that a cluster should have, and a recovery that it should undergo.

It is opt-in (`--cluster-spec`). Every member polls the same document, a YAML file or a ConfigMap:

    members: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
    survivor: n2            # or
    restore: /backups/snapshot.db

`scaling.py` makes the membership follow the list. `by_spec.py` decides what a starting member does.

A ConfigMap also has a fence: a second ConfigMap that names the last recovery. The members write it
themselves, so it outlives the request, a rollback and the release. Files that have not recorded
that name are not served. The fence also has the roster, the names of those who may have data: no
new cluster is founded without them. A file has no fence, since each machine may have its own.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from esker.node.api.messages import Member
from esker.node.config import values
from esker.node.config.settings import NodeConfig
from esker.node.net.kubernetes import CONFIG_MAP, ApiServer
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.spec")

FENCE_VARIABLE, ROSTER_VARIABLE = "ESKER_FENCE", "ESKER_ROSTER"
"""The fence as the kubelet saw it. After a reboot, a pod may start before it can reach the API."""
POLL_SECONDS = 2.0
_CONFIRM_SECONDS = 0.5
_KEYS = ("members", "survivor", "restore", "restore-options")


class Recovery(NamedTuple):
    """A request to rebuild the cluster from one member.

    - `request`: what the spec says. Members record it, so that it is carried out only once. A
      suffix such as `#2` makes it a new request.
    - `by`: the name of the member that starts over alone.
    - `snapshot`: the path or URL that it restores. If empty, it keeps its own data.
    """

    request: str
    by: str
    snapshot: str = ""


def restore_request(recovery: Recovery | None) -> str:
    """Return its request if it is a restore, and otherwise ""."""
    return recovery.request if recovery and recovery.snapshot else ""


class Spec(NamedTuple):
    """`members` has the peer URLs by name, like `--initial-cluster`."""

    members: dict[str, tuple[str, ...]]
    recovery: Recovery | None = None

    def lists(self, member: Member) -> bool:
        """A member that is listed under its name stays, even at another URL."""
        listed = (url for urls in self.members.values() for url in urls)
        return member.name in self.members or any(url in member.peerURLs for url in listed)


def parse_spec(document: object) -> Spec:
    """Raises ValueError unless `document` is a valid spec.

    >>> parse_spec({"members": "a=http://a:2380", "survivor": "a#2"}).recovery
    Recovery(request='survivor: a#2', by='a', snapshot='')
    """
    if not isinstance(document, dict) or not all(isinstance(v, str) for v in document.values()):
        raise ValueError("expected lines of the form `key: value`, such as `members: a=URL,b=URL`")
    if unknown := document.keys() - _KEYS:
        raise ValueError(f"unknown key {min(unknown)!r}; the keys are {', '.join(_KEYS)}")
    listing, survivor, restore, options = (" ".join(document.get(k, "").split()) for k in _KEYS)
    members = values.cluster(listing)
    if not members:
        raise ValueError("it lists no members")
    for url in values.duplicates([url for urls in members.values() for url in urls]):
        raise ValueError(f"it lists {url} twice")
    if survivor and restore:
        raise ValueError("it has both a survivor and a restore; remove one")
    if restore:
        # The options are not part of the request, so tidying them up does not repeat it.
        snapshot = restore.partition("#")[0]
        if options:
            snapshot += f"&{options}" if "?" in snapshot else f"?{options}"
        return Spec(members, Recovery(f"restore: {restore}", next(iter(members)), snapshot))
    if survivor:
        if (name := survivor.partition("#")[0]) not in members:
            raise ValueError(f"the survivor {name!r} is not among its members")
        return Spec(members, Recovery(f"survivor: {survivor}", name))
    return Spec(members)


def fence_name(place: str) -> str:
    """Return the ConfigMap that has the fence of a `--cluster-spec`, or "" for a file.

    >>> fence_name("configmap:esker")
    'esker-fence'
    """
    return f"{place.removeprefix(CONFIG_MAP)}-fence" if place.startswith(CONFIG_MAP) else ""


def _parse_roster(text: str) -> set[str]:
    return set(text.split(",")) - {""}


class SpecSource:
    """Reads the spec that `--cluster-spec` names.

    - `spec`: the version in force, or None until one has been read.
    - `_latest`: the version that was read last, or None if that has failed. It comes into force
      when it is read again, because a file may have been half written.
    - `addresses`: in Kubernetes, the current IP addresses of the members' host names.
    - `fence`: the name in the fence, or "". The argument is the value from before a restart.
    - `_latest_fence`: the name that was read last. A new one counts at once. A deletion counts only
      once a request that came before it is in force, or old members would serve in between.
    - `roster`: the names in the cluster or in the spec, as the leader last wrote them to the fence.
    - `_latest_roster`: those that were read last. Their deletion is delayed like the fence's.
    """

    def __init__(self, config: NodeConfig, fence: str | None = None) -> None:
        self.fence = os.environ.get(FENCE_VARIABLE, "") if fence is None else fence
        self._latest_fence = self.fence
        self.roster = self._latest_roster = _parse_roster(os.environ.get(ROSTER_VARIABLE, ""))
        self.spec: Spec | None = None
        self._latest: Spec | None = None
        self.addresses: Mapping[str, str] = {}
        self._place = config.cluster_spec
        self._own_host = urlsplit(config.own_peer_urls[0]).hostname or ""
        self._now: Callable[[], float] = asyncio.get_running_loop().time
        self._warnings = ThrottledWarnings(log, self._now)
        self._due_at = 0.0

    @property
    def current(self) -> Spec | None:
        """The version in force, unless the last attempt has read something else, or nothing."""
        return self.spec if self.spec == self._latest else None

    async def poll(self) -> None:
        """Call `refresh` if that is due."""
        if self._now() >= self._due_at:
            await self.refresh()

    async def catch_up(self) -> None:
        """Read the spec now and, if it has changed, again after a moment."""
        await self.refresh()
        if self._latest not in (self.spec, None):
            await asyncio.sleep(_CONFIRM_SECONDS)
            await self.refresh()

    async def refresh(self) -> None:
        """Read the spec. If it is unreadable or invalid, log that and keep the one in force."""
        before, fence_before, roster_before = self._latest, self._latest_fence, self._latest_roster
        try:
            document, self.addresses = await asyncio.to_thread(self._read)
            self._latest = parse_spec(document)
        except (OSError, ValueError) as error:
            self._latest, self.addresses = None, {}
            self._warnings.warn(
                f"cannot use --cluster-spec {self._place}, so the cluster is neither scaled nor"
                f" recovered: {error}"
            )
        if self._latest and (self.spec is None or self._latest == before):
            self.spec = self._latest
        if self._latest_fence or (self.current and not fence_before):
            self.fence = self._latest_fence
        if self._latest_roster or (self.current and not roster_before):
            self.roster = self._latest_roster
        self._due_at = self._now() + POLL_SECONDS

    async def write_fence(self, recovery: str) -> None:
        """Put the name of a recovery in the fence. Raises OSError and ValueError."""
        await asyncio.to_thread(self._write, "recovery", recovery)
        self.fence = self._latest_fence = recovery

    async def update_roster(self, names: set[str]) -> None:
        """Put the members' names in the fence, if any, unless they are there. Log a failure."""
        fence = fence_name(self._place)
        if not fence or names == self._latest_roster:
            return
        self._latest_roster = names  # After a failure, the next poll resets it.
        try:
            await asyncio.to_thread(self._write, "roster", ",".join(sorted(names)))
        except (OSError, ValueError) as error:
            self._warnings.warn(
                f"cannot write the members' names to the ConfigMap {fence}, so a member with an"
                " empty volume could start a second cluster if the spec dropped the others. Check"
                f" that the pods' role and the namespace let them create and patch it: {error}"
            )

    def _write(self, key: str, value: str) -> None:
        with ApiServer() as api:
            api.set_config_map_key(fence_name(self._place), key, value)

    def _read(self) -> tuple[object, Mapping[str, str]]:
        """Return the spec and the addresses. Note the fence, even if one of those is missing.

        The fence is read after the spec, so a request that was carried out is in one of them.
        """
        if self._place.startswith(CONFIG_MAP):
            with ApiServer() as api:
                data = api.config_map(self._place.removeprefix(CONFIG_MAP))
                fence = api.config_map(fence_name(self._place)) or {}
                self._latest_fence = fence.get("recovery", "")
                self._latest_roster = _parse_roster(fence.get("roster", ""))
                if data is None:
                    raise OSError("there is no such ConfigMap")
                return data, api.pod_addresses(self._own_host.partition(".")[2])
        import yaml

        try:
            with open(self._place, encoding="utf-8") as file:
                return yaml.load(file, Loader=yaml.BaseLoader), {}
        except yaml.YAMLError as error:
            raise ValueError(" ".join(str(error).split())) from error
