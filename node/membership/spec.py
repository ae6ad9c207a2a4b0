"""The cluster spec: the members that a cluster should have, and a recovery that it should undergo.

It is opt-in (`--cluster-spec`). Every member polls the same document, a YAML file or a ConfigMap:

    members: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
    survivor: n2            # or
    restore: /backups/snapshot.db

`scaling.py` makes the membership follow the list. `by_spec.py` decides what a starting member does.

A ConfigMap also has a fence: a second ConfigMap that names the last recovery. The members write it
themselves, so it outlives the request, a rollback and the release. Files that have not recorded
that name are not served. The fence also has the roster, the names of those who may have data: no
cluster is founded or restored without them. While it is missing, the pods that have a volume claim
stand in. And the fence counts the voters, so that files from before a scale-up form no quorum of
their own, and notes the log's progress, so that no old copies do. A file has no fence, since each
machine may have its own.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import string
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from esker.node.api.messages import Member
from esker.node.config import values
from esker.node.config.settings import NodeConfig
from esker.node.membership.peers import Description
from esker.node.net.kubernetes import CONFIG_MAP, ApiServer
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.spec")

FENCE_VARIABLES = {"recovery": "ESKER_FENCE", "roster": "ESKER_ROSTER", "voters": "ESKER_VOTERS"}
"""The fence as the kubelet saw it. After a reboot, a pod may start before it can reach the API."""
POLL_SECONDS = 2.0
PROGRESS_SECONDS = 10.0
"""How often the leader notes its progress in the fence, unless the cluster is idle."""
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


def _names(roster: str) -> set[str]:
    return set(roster.split(",")) - {""}


def _pods_with_claims(own_name: str, claims: Iterable[str]) -> set[str]:
    """Return the pods of this one's StatefulSet that have a claim from the template `data`.

    >>> _pods_with_claims("esker-0", ["data-esker-2", "data-esker-backup-0", "data-prod-esker-1"])
    {'esker-2'}
    """
    pattern = re.compile(rf"data-({re.escape(own_name.rstrip(string.digits))}\d+)")
    return {match[1] for claim in claims if (match := pattern.fullmatch(claim))}


class Voters(msgspec.Struct, frozen=True):
    """A cluster has had `count` voters since the log entry at `index` and `term`, at the latest.

    `origin` and `fence` say which cluster, as in a `Description`. `removed` counts its former
    members. `members` includes the learners, and so gives away older files before a promotion.
    `progress` is the term and index of a recently committed entry.
    """

    count: int = 0
    index: int = 0
    origin: int = 0
    fence: str = ""
    term: int = 0
    removed: int = 0
    members: int = 0
    progress: tuple[int, int] = (0, 0)

    @classmethod
    def of(cls, state: Description, *, removed: int) -> Voters:
        """Count the voters in the description of a running member."""
        return cls(
            count=len(state.voters),
            index=state.index,
            term=state.lineage.term,
            origin=state.origin,
            fence=state.fence,
            removed=removed,
            members=len(state.members),
            progress=(state.lineage.term, state.index),
        )

    def differs_from(self, other: Voters) -> bool:
        """Whether anything but the log entries differs."""
        return replace(self, index=other.index, term=other.term, progress=other.progress) != other

    def is_behind(self, other: Voters) -> bool:
        """Whether both are about the same log, and this has the earlier `progress`."""
        is_same_log = (self.origin, self.fence) == (other.origin, other.fence)
        return is_same_log and self.progress < other.progress

    def updated(self, latest: Voters) -> Voters:
        """Return `latest`, but keep the earlier `index` and `term` if only the log has changed."""
        return latest if latest.differs_from(self) else replace(self, progress=latest.progress)


class VotersFile:
    """The voters as this pod last saw them, in the file `ESKER_VOTERS_FILE`, if that is set.

    A node that is cut off from the API has an old fence. But it gets no new pods either, so a file
    in an emptyDir outlives whatever is done to the volume meanwhile. Failures are only logged.
    """

    def __init__(self, warnings: ThrottledWarnings) -> None:
        self.voters = Voters()
        self.path = os.environ.get("ESKER_VOTERS_FILE", "")
        self._warnings = warnings
        if os.path.exists(self.path):
            try:
                self.voters = msgspec.json.decode(Path(self.path).read_bytes(), type=Voters)
            except (OSError, ValueError) as error:
                warnings.warn(f"ignoring {self.path} until this member has replaced it: {error}")

    async def update(self, voters: Voters) -> None:
        """Write the file if anything has changed."""
        voters = self.voters.updated(voters)
        if voters == self.voters:
            return
        try:
            await asyncio.to_thread(self._write, voters)
        except OSError as error:
            self._warnings.warn(
                "cannot note the voters, so an old volume could serve while this node is cut off"
                f" from the API. Check that ESKER_VOTERS_FILE is in a writable directory: {error}"
            )
        else:
            self.voters = voters

    def _write(self, voters: Voters) -> None:
        """It needs no fsync: after a reboot, the kubelet starts no such pod without the API."""
        temporary = Path(f"{self.path}.new")
        temporary.write_bytes(msgspec.json.encode(voters))
        temporary.replace(self.path)


class SpecSource:
    """Reads the spec that `--cluster-spec` names.

    - `spec`: the version in force, or None until one has been read.
    - `_latest`: the version that was read last, or None if that has failed. It comes into force
      when it is read again, because a file may have been half written.
    - `addresses`: in Kubernetes, the current IP addresses of the members' host names.
    - `keys`: the fence's keys in force. A new value counts at once. A deletion counts only once a
      request that came before it is in force, or old members would serve in between.
    - `_latest_keys`: those that were read or written last.
    - `_claimants`: the pods that have a volume claim, if the fence was last read without a roster.
      Otherwise the claims do not count, because removed members keep theirs.
    - `is_fence_behind`: whether an update has failed since the fence was last read.

    The argument `keys` has those from before a restart.
    """

    def __init__(self, config: NodeConfig, keys: Mapping[str, str] | None = None) -> None:
        self.keys = {key: os.environ.get(name, "") for key, name in FENCE_VARIABLES.items()}
        self.keys.update(keys or {})
        self._latest_keys = dict(self.keys)
        self._claimants: set[str] = set()
        self.is_fence_behind = False
        self.spec: Spec | None = None
        self._latest: Spec | None = None
        self.addresses: Mapping[str, str] = {}
        self._place = config.cluster_spec
        self._own_name = config.name
        self._own_host = urlsplit(config.own_peer_urls[0]).hostname or ""
        self._now: Callable[[], float] = asyncio.get_running_loop().time
        self._warnings = ThrottledWarnings(log, self._now)
        self._due_at = 0.0
        self._progress_at = -math.inf
        self.voters_file = VotersFile(self._warnings)

    @property
    def current(self) -> Spec | None:
        """The version in force, unless the last attempt has read something else, or nothing."""
        return self.spec if self.spec == self._latest else None

    @property
    def is_cut_off(self) -> bool:
        """Whether there is a fence, and what is known of it or the spec may be out of date."""
        return bool(fence_name(self._place)) and self.current is None

    @property
    def fence(self) -> str:
        """The name of the last recovery, or ""."""
        return self.keys["recovery"]

    @property
    def roster(self) -> set[str]:
        """Those who may have data: the names in the fence or, failing that, on volume claims."""
        return _names(self.keys["roster"]) | self._claimants

    @property
    def voters(self) -> Voters:
        """As the leader last wrote them to the fence. The count is 0 if it has not."""
        try:
            return msgspec.json.decode(self.keys["voters"] or "{}", type=Voters)
        except msgspec.DecodeError as error:
            self._warnings.warn(
                f"ignoring the key `voters` of the ConfigMap {fence_name(self._place)} until the"
                f" leader has replaced it: {error}"
            )
            return Voters()

    def known_voters(self) -> list[Voters]:
        """Return the fence's, and the pod's own if the fence may have missed them, oldest first."""
        shared, own = self.voters, self.voters_file.voters
        if self.spec and (own.origin != shared.origin or own.index <= shared.index):
            return [shared]
        return sorted([shared, own], key=lambda voters: voters.index)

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
        before, keys_before = self._latest, self._latest_keys
        try:
            document, self.addresses = await asyncio.to_thread(self._read)
            self._latest = parse_spec(document)
            self.is_fence_behind = False
        except (OSError, ValueError) as error:
            self._latest, self.addresses = None, {}
            self._warnings.warn(
                f"cannot use --cluster-spec {self._place}, so the cluster is neither scaled nor"
                f" recovered: {error}"
            )
        if self._latest and (self.spec is None or self._latest == before):
            self.spec = self._latest
        for key, value in self._latest_keys.items():
            if value or (self.current and not keys_before[key]):
                self.keys[key] = value
        self._due_at = self._now() + POLL_SECONDS

    def roster_update(self) -> dict[str, str]:
        """Return the key that adds the spec's members and the claimants to the roster, or {}."""
        assert self.spec is not None
        written = _names(self._latest_keys["roster"])
        names = written.union(self.spec.members, self._claimants)
        return {} if names == written else {"roster": ",".join(sorted(names))}

    async def write_fence(self, keys: Mapping[str, str]) -> None:
        """Put these keys in the fence, in order. Raises OSError and ValueError."""
        for key, value in keys.items():
            await asyncio.to_thread(self._write, key, value)
            self.keys[key] = self._latest_keys[key] = value

    async def update_roster(self, names: set[str]) -> None:
        """Put the members' names in the fence, if any, unless they are there. Log a failure."""
        await self._update("roster", ",".join(sorted(names)))

    async def update_voters(self, voters: Voters) -> None:
        """Like `update_roster`. If only the log has changed, just note its progress, when due."""
        wanted, now = self.voters, self._now()
        if voters.differs_from(wanted) or now >= self._progress_at + PROGRESS_SECONDS:
            wanted, self._progress_at = wanted.updated(voters), now
        await self._update("voters", msgspec.json.encode(wanted).decode())

    async def _update(self, key: str, value: str) -> None:
        fence = fence_name(self._place)
        if not fence or value == self._latest_keys[key]:
            return
        self.keys[key] = self._latest_keys[key] = value  # After a failure, a poll resets them.
        try:
            await asyncio.to_thread(self._write, key, value)
        except (OSError, ValueError) as error:
            self.is_fence_behind = True
            self._warnings.warn(
                f"cannot write the {key} to the ConfigMap {fence}, so the cluster does not grow,"
                " and a member with an empty or old volume could serve without the others. Check"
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
                self._latest_keys = {key: fence.get(key, "") for key in FENCE_VARIABLES}
                if data is None:
                    raise OSError("there is no such ConfigMap")
                claims = [] if fence.get("roster") else api.claims()
                self._claimants = _pods_with_claims(self._own_name, claims)
                return data, api.pod_addresses(self._own_host.partition(".")[2])
        import yaml

        try:
            with open(self._place, encoding="utf-8") as file:
                return yaml.load(file, Loader=yaml.BaseLoader), {}
        except yaml.YAMLError as error:
            raise ValueError(" ".join(str(error).split())) from error
